"""Seeded random programs around synchronize(), judged by what the model has learned.

A fixed job must make the exchanges of reference.py, and end with its model. The reference knows
no lossy codec, no change of members and no third method. Such runs have a constant gradient, and
must move the model as far as the reference does. Elastic runs of bsp that clip must end with the
model of one process that has the samples of each step's workers.
TUTTI_TEST_SEEDS=17 or 17-99 selects other seeds.
"""

import contextlib
import copy
import dataclasses
import functools
import itertools
import math
import os
import random
import warnings

import pytest
import torch
import torch.distributed.checkpoint as dcp
from membership_test import die, processes  # noqa: F401
from programs import is_long
from ranks import ON_FAKE_DEVICE, PATIENCE, PROCESSES, run_ranks, tensor_device, wait_until
from reference import Reference, Settings
from sites_test import start_site
from torch import distributed, nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils._pytree import tree_map_only

from tutti_torch import Local, Membership, Synchronizer, synchronize

torch.optim.SGD([torch.zeros(1)])  # the first optimizer imports much, which each rank would repeat
LAYERS = 3
DECAY = 0.98  # of the learning rate in each step
LOSSLESS = (None, None, "topk:density=1")
SPARSE = "topk:density=0.7"  # a sparser codec would hold back several steps of these short runs
LOSSY = ("int4", "int8", "bf16", SPARSE, "powersgd")
NEUTRAL_EVENTS = ("evaluate", "swap", "resume", "roll_back")  # they change no bit of the result


@dataclasses.dataclass
class Trial:
    method: str
    settings: Settings
    codec: str | None
    wrapper: str
    ranks_per_replica: int
    replicas: int
    steps: int
    accumulation: int
    has_constant_gradient: bool = True
    optimizer: str = "sgd"
    on_device: bool = False
    is_elastic: bool = False
    end_of_data: float = math.inf  # the step at which replica 1 runs out, before any "resize"
    events: dict = dataclasses.field(default_factory=dict)  # by step
    later_replicas: int = 0  # after the event "resize"
    max_norm: float | None = None
    uses_no_sync: bool = True
    has_scaler: bool = False
    kills_in: str = "loop"  # or "backward", or "clipping"

    @property
    def rate(self):
        return 0.003 if self.optimizer == "adam" else 0.03


def draw_local(pick, is_elastic):
    period = pick([3, 4, 6, 7])
    fragments = pick([1, LAYERS])
    settings = Settings(pick([0, 0, 3]), period, fragments, pick(range(period // fragments + 1)))
    if is_elastic:  # the distance must not depend on who is a member, or on when exchanges happen
        return settings
    diloco = {"outer_lr": 0.7, "outer_momentum": 0.9, "nesterov": True}
    return dataclasses.replace(
        settings,
        pace=pick([(1,), (1,), (1, 0.5), (0.3, 1)]),
        **pick([{}, {}, {"outer_momentum": 0.5}, diloco]),
    )


def draw(seed):
    generator = random.Random(seed)
    pick = generator.choice
    is_elastic = seed % 4 == 0
    method = pick(["local"] * 7 + ["bsp"] * 2 + ["gossip:wait=on"] * (not is_elastic))
    wrapper, ranks = pick([("plain", 1)] * 3 + [("ddp", 1), ("ddp", 2), ("fsdp", 2), ("hsdp", 2)])
    trial = Trial(
        method,
        draw_local(pick, is_elastic) if method == "local" else Settings(),
        None,
        wrapper,
        ranks,
        replicas=pick([2, 3]) if ranks == 1 else 2,
        steps=pick(range(18, 26)),
        accumulation=pick([1, 1, 2]),
        is_elastic=is_elastic,
    )
    moments = sorted(generator.sample(range(4, 15), 3))
    if is_elastic:
        trial.steps += 20
        trial.codec = pick([*LOSSLESS, "int4", "int8"])
        trial.events = dict(zip(moments, generator.sample(["kill", "join", "evaluate", "swap"], 3)))
        return trial
    trial.on_device = pick([False, False, True])
    events = [*NEUTRAL_EVENTS]
    if method in ("bsp", "local"):
        trial.has_constant_gradient = pick([False, False, True])
        trial.codec = pick(LOSSY if trial.has_constant_gradient else LOSSLESS)
        trial.end_of_data = pick([math.inf, pick(range(4, 18))])
    if trial.codec == SPARSE:  # what the codec sends late would get less of an outer momentum
        trial.settings = dataclasses.replace(trial.settings, outer_lr=1, outer_momentum=0, nesterov=False)
    if not trial.has_constant_gradient:
        trial.optimizer = pick(["sgd", "momentum", "adam"])
        trial.later_replicas = pick([count for count in (2, 3, 4) if count != trial.replicas])
        events += ["restart", "resize"]
    trial.events = dict(zip(moments, generator.sample(events, 3)))
    return trial


def draw_with_clipping(seed):
    pick = random.Random(-seed).choice
    trial = dataclasses.replace(
        draw(4 * seed),
        method="bsp",
        settings=Settings(),
        codec=pick(LOSSLESS),
        steps=24,
        has_constant_gradient=False,
        optimizer=pick(["sgd", "momentum", "adam"]),
        max_norm=0.05,
        uses_no_sync=pick([True, False]),
        has_scaler=pick([False, False, True]),
        kills_in=pick(["loop", "backward", "clipping"]),
    )
    if "kill" not in trial.events.values():
        trial.events[pick(range(15, 18))] = "kill"
    return trial


class Model(nn.Sequential):
    """Returns the loss. The sizes are odd, so that shards differ."""

    def __init__(self, trial, seed=0):
        torch.manual_seed(seed)
        super().__init__(*(nn.Linear(9, 9) for _ in range(LAYERS)))
        self.has_constant_gradient = trial.has_constant_gradient

    def forward(self, x):
        if self.has_constant_gradient:
            ramp = torch.linspace(0.5, 1, 9).to(x.device)
            return sum((layer(ramp) * ramp).sum() for layer in self)
        y = x
        for layer in self:
            y = layer(y).tanh()
        return (y - x).square().mean()


def optimizer_for(trial, model):
    if trial.optimizer == "adam":  # a tiny eps would magnify the rounding of tiny gradients
        return torch.optim.AdamW(model.parameters(), trial.rate, eps=1e-4, foreach=False)
    momentum = 0.8 if trial.optimizer == "momentum" else 0
    return torch.optim.SGD(model.parameters(), trial.rate, momentum, foreach=False)


def samples_of(replica, step):
    return torch.randn(8, 9, generator=torch.Generator().manual_seed(100 * step + replica))


def values_of(model):
    tensors = [getattr(each, "full_tensor", each.detach)() for each in model.parameters()]
    return torch.cat([each.detach().cpu().flatten() for each in tensors])


def copy_of_state(part):
    if isinstance(part, Synchronizer):  # its state is a copy already
        return part.state_dict()
    return tree_map_only(torch.Tensor, torch.clone, part.state_dict())  # the device has no deepcopy


def scale(model, factor):
    model.load_state_dict({name: factor * values for name, values in model.state_dict().items()})


@dataclasses.dataclass
class Record:
    """What one rank has done."""

    computed: set = dataclasses.field(default_factory=set)  # steps
    present: set = dataclasses.field(default_factory=set)  # steps with data, also skipped ones
    exchanges: int = 0
    evaluated: float = None  # the loss of the averaged model
    values: list = None
    replicas: dict = dataclasses.field(default_factory=dict)  # their number, by step
    norms: dict = dataclasses.field(default_factory=dict)  # by step, as clipping has seen them


class Program:
    """One rank. Each event of a trial is a method."""

    def __init__(self, trial, membership=None, seed=0):
        self.trial = trial
        self.membership = membership
        self.record = Record()
        self.mesh = None
        self.dies_in = None
        if distributed.is_initialized():
            size = trial.ranks_per_replica
            self.mesh = init_device_mesh(
                tensor_device().type,
                (distributed.get_world_size() // size, size),
                mesh_dim_names=("across", "inside"),
            )
        self.create(seed)

    def create(self, seed):
        trial = self.trial
        self.model = layers = Model(trial, seed).to(tensor_device())
        if self.mesh and trial.wrapper == "ddp":
            self.model = nn.parallel.DistributedDataParallel(layers)
        elif self.mesh and trial.wrapper != "plain":
            fully_shard(layers, mesh=self.mesh if trial.wrapper == "hsdp" else self.mesh["inside"])
        method = trial.method
        if method == "local":
            fragments = list(layers) if trial.settings.fragments > 1 else 1
            method = Local(**vars(trial.settings) | {"fragments": fragments})
        self.optimizer = optimizer_for(trial, self.model)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, DECAY)
        # A worker that joins has another scale until it gets that of the run.
        self.scaler = torch.amp.GradScaler(
            "cpu", 2.0 ** (4 + seed), growth_interval=3, enabled=trial.has_scaler
        )
        self.sync = synchronize(
            self.model,
            self.optimizer,
            method,
            trial.codec,
            scheduler=scheduler,
            scaler=self.scaler if trial.has_scaler else None,
            batch_size=8 if trial.max_norm else None,
            across=self.membership or self.mesh["across"],
        )

    def take_step(self):
        samples = samples_of(self.sync.replica, self.sync.step)
        if self.mesh:
            samples = samples.chunk(self.trial.ranks_per_replica)[self.mesh.get_local_rank(1)]
        *early, last = samples.to(tensor_device()).chunk(self.trial.accumulation)
        self.record.computed.add(self.sync.step)
        self.record.replicas[self.sync.step] = self.sync.replicas
        self.optimizer.zero_grad()
        for part in early:
            with self.accumulating() if self.trial.uses_no_sync else contextlib.nullcontext():
                self.backward(part)
        if self.dies_in == "backward":
            last.requires_grad_().register_hook(lambda _: die())
        self.backward(last)
        if self.trial.max_norm:
            self.clip()
        self.scaler.step(self.optimizer)
        self.scaler.update()

    def backward(self, samples):
        self.scaler.scale(self.model(samples) / self.trial.accumulation).backward()

    def clip(self):
        if self.dies_in == "clipping":
            die()
        self.scaler.unscale_(self.optimizer)
        norm = nn.utils.clip_grad_norm_(self.model.parameters(), self.trial.max_norm)
        self.record.norms[self.sync.step] = getattr(norm, "full_tensor", norm.detach)().item()

    @contextlib.contextmanager
    def accumulating(self):
        set_sync = getattr(self.model, "set_requires_gradient_sync", lambda _: None)
        set_sync(False)
        with getattr(self.model, "no_sync", contextlib.nullcontext)():
            yield
        set_sync(True)

    def train(self, until):
        def loader():
            while self.sync.replica != 1 or self.sync.step < self.trial.end_of_data:
                yield
            self.record.present -= set(range(self.sync.step, until))

        self.record.present |= set(range(self.sync.step, until))
        list(self.sync.batches([], self.sync.step))  # a loaded state takes effect here
        before = self.sync.statistics()["exchanges"]
        for _ in self.sync.batches(loader(), until):
            self.take_step()
        self.record.exchanges += self.sync.statistics()["exchanges"] - before

    def finish(self):
        self.sync.finish()
        counts = self.sync.statistics()
        assert counts["exchanges"] == counts["exchanges_due"]
        self.record.values = values_of(self.model).tolist()
        return self.record

    def save(self):
        names = ["model", "optimizer", "sync"]
        random.Random(self.sync.step).shuffle(names)  # the order of loading
        return {name: copy_of_state(getattr(self, name)) for name in names}

    def load(self, saved):
        for name, state in saved.items():
            getattr(self, name).load_state_dict(state)

    def state_for_dcp(self):
        model, optimizer = get_state_dict(self.model, self.optimizer)
        return {"model": model, "optimizer": optimizer, "sync": self.sync}

    # ---- Events

    def evaluate(self):
        with self.sync.averaged_model(), torch.no_grad():
            self.record.evaluated = self.model(samples_of(0, 0).to(tensor_device())).item()

    def swap(self):
        own = copy_of_state(self.model)
        scale(self.model, 0.5)
        self.model.load_state_dict(own)

    def resume(self):
        saved = self.save()
        self.sync.finish()
        self.create(seed=1)
        self.load(saved)

    def roll_back(self):
        saved = self.save()
        record = copy.deepcopy(self.record)
        self.train(self.sync.step + 4)
        self.load(saved)
        self.record = record

    def restart(self):
        scale(self.model, 0.9)
        self.sync.restart()


def run_fixed(trial, folder):
    """Returns the records of all ranks, for the job before the event "resize" and the one after."""

    def job(resumes, _):
        program = Program(trial, seed=int(resumes))
        if resumes:
            trial.end_of_data = math.inf
            dcp.load(state := program.state_for_dcp(), checkpoint_id=folder)
            set_state_dict(
                program.model,
                program.optimizer,
                model_state_dict=state["model"],
                optim_state_dict=state["optimizer"],
            )
        for step in [each for each in trial.events if each > program.sync.step]:
            program.train(step)
            if trial.events[step] == "resize":
                dcp.save(program.state_for_dcp(), checkpoint_id=folder)
                return program.finish()
            if trial.events[step]:
                getattr(program, trial.events[step])()
        program.train(trial.steps)
        return program.finish()

    sizes = [trial.replicas] + [trial.later_replicas] * ("resize" in trial.events.values())
    environment = ON_FAKE_DEVICE if trial.on_device else {}
    return [
        run_ranks(size * trial.ranks_per_replica, functools.partial(job, number), environment)
        for number, size in enumerate(sizes)
    ]


def run_elastic(trial, folder, started):
    """Returns the records of the survivors. Member 0 is a single process, and member 1 may die."""
    is_due = PROCESSES.Event()
    has_joined = PROCESSES.Event()
    are_ready = PROCESSES.Barrier(1 + (trial.replicas - 1) * trial.ranks_per_replica)

    def member(number):
        is_newcomer = number == trial.replicas
        if trial.max_norm:
            warnings.filterwarnings("ignore", ".*(each backward pass exchanges|the optimizer has momentum)")
        membership = Membership(folder / "store", expected_ranks=trial.replicas)
        program = Program(trial, membership, seed=int(is_newcomer))
        events = dict(trial.events)
        if not is_newcomer:
            are_ready.wait(PATIENCE)
        for _ in program.sync.batches(itertools.count(), trial.steps):
            if is_newcomer:
                has_joined.set()
            elif number == 0 and is_due.is_set():  # the run must not end without the newcomer
                wait_until(lambda: has_joined.is_set() or membership._engine.someone_waits())
            program.take_step()
            for event in [events.pop(step) for step in list(events) if step <= program.sync.step]:
                if event in NEUTRAL_EVENTS:
                    getattr(program, event)()
                elif (event, number) == ("kill", 1):
                    program.dies_in = trial.kills_in
                    if trial.kills_in == "loop":
                        die()
                elif (event, number) == ("join", 0):
                    is_due.set()
        program.record.exchanges = program.sync.statistics()["exchanges"]
        return program.finish()

    for number in range(trial.replicas + ("join" in trial.events.values())):
        assert number < trial.replicas or is_due.wait(3 * PATIENCE)
        size = trial.ranks_per_replica if number > 0 else 1
        start_site(started, folder, size, functools.partial(member, number))
    return started.results()


def replay(trial, jobs):
    """Returns the reference's count of exchanges, its first model and its last."""

    def loss_of(model, replicas):
        return model(torch.cat([samples_of(replica, reference.step) for replica in replicas]))

    model = Model(trial)
    records = jobs[0][:: trial.ranks_per_replica]
    reference = Reference(trial.settings, model, optimizer_for(trial, model), len(records))
    for step in range(trial.steps):
        if trial.events.get(step) == "restart":
            scale(reference.replicas[0][0], 0.9)
            reference.restart()
        elif trial.events.get(step) == "resize":
            records = jobs[1][:: trial.ranks_per_replica]
            reference.resize(len(records), from_mean=trial.codec is not None)
        computing = [replica for replica, each in enumerate(records) if step in each.computed]
        present = [replica for replica, each in enumerate(records) if step in each.present]
        reference.take_step(loss_of, trial.rate * DECAY**step, computing, present)
    return reference.exchanges, values_of(model).tolist(), reference.result().tolist()


def seeds(quick, with_past_faults=()):
    """Returns the seeds of a random test, which has `quick` of them outside the long tier."""
    if text := os.environ.get("TUTTI_TEST_SEEDS", "1-300" if is_long() else ""):
        first, _, last = text.partition("-")
        return range(int(first), int(last or first) + 1)
    return [*range(1, quick + 1), *with_past_faults]


@pytest.mark.scales("torch-random")
@pytest.mark.parametrize("seed", seeds(quick=12, with_past_faults=[97, 198]))
def test_random_run(seed, tmp_path, processes):  # noqa: F811
    trial = draw(seed)
    print(f"TUTTI_TEST_SEEDS={seed}: {trial}")
    if trial.is_elastic:
        jobs = [run_elastic(trial, tmp_path, processes)]
        every_step = set(range(trial.steps))
        replayed = [[Record(every_step, every_step)]]
    else:
        jobs = replayed = run_fixed(trial, tmp_path)
    # A process that has run backward could not fork ranks with a device any more.
    [(due, first, last)] = run_ranks(1, lambda _: replay(trial, replayed))
    result = jobs[-1][0].values
    moved = torch.tensor(result) - torch.tensor(first)
    expected = torch.tensor(last) - torch.tensor(first)
    distance = float(moved @ expected / expected.square().sum())
    error = float((moved - expected).norm() / expected.norm())
    print(f"the distance is {distance:.4f} of the reference's, and the error {error:.2g}")

    assert all(record.values == result for record in jobs[-1])
    assert trial.is_elastic or all(len({each.evaluated for each in job}) == 1 for job in jobs)
    assert sum(records[0].exchanges for records in jobs) == due
    if trial.is_elastic or trial.codec in LOSSY:
        # If a fast replica runs out of data, what its codec has not sent outweighs a period of a slow one.
        has_diluted_period = min(trial.settings.pace) < 1 and trial.end_of_data < trial.steps
        assert distance == pytest.approx(1, abs=0.1 if has_diluted_period else 0.05)
    elif trial.settings.warmup and trial.codec == "topk:density=1":
        assert error < 1 / 254  # the flushing steps of the warm-up round to int8
    else:
        assert error < 1e-4
    if trial.codec in LOSSY and not trial.is_elastic:  # the distance would hide a lost residual
        straight = dataclasses.replace(trial, events=dict.fromkeys(trial.events))
        assert run_fixed(straight, tmp_path)[0][0].values == result


def replay_with_clipping(trial, replicas):
    """Returns the last model, and the norm of each step's gradient."""
    model = Model(trial)
    optimizer = optimizer_for(trial, model)
    norms = {}
    for step in range(trial.steps):
        optimizer.param_groups[0]["lr"] = trial.rate * DECAY**step
        optimizer.zero_grad()
        model(torch.cat([samples_of(replica, step) for replica in range(replicas[step])])).backward()
        norms[step] = nn.utils.clip_grad_norm_(model.parameters(), trial.max_norm).item()
        optimizer.step()
    return values_of(model).tolist(), norms


@pytest.mark.scales("torch-random")
@pytest.mark.parametrize("seed", seeds(quick=4)[:60])
def test_random_elastic_run_with_clipping(seed, tmp_path, processes):  # noqa: F811
    trial = draw_with_clipping(seed)
    print(f"TUTTI_TEST_SEEDS={seed}: {trial}")
    records = run_elastic(trial, tmp_path, processes)
    [(values, norms)] = run_ranks(1, lambda _: replay_with_clipping(trial, records[0].replicas))
    assert min(norms.values()) > trial.max_norm
    assert all(record.values == records[0].values for record in records)
    assert records[0].values == pytest.approx(values, abs=1e-5)
    assert records[0].norms == pytest.approx(norms, rel=1e-4)
