"""Jobs of several ranks as members of an elastic run."""

import contextlib
import copy
import ctypes
import itertools
import os
import random
import re
import resource
import signal
import tempfile
import time
import warnings
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed.checkpoint as dcp
from local_test import start_with_plan
from membership_test import die, processes  # noqa: F401 (a fixture)
from programs import is_long
from ranks import PATIENCE, PROCESSES, join, run_ranks, wait_until
from torch import distributed, nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

from tutti_torch import Membership, synchronize

PLAIN = "local:period=3:outer-momentum=0"
STREAMING = "local:period=4:fragments=2:delay=1:outer-momentum=0.2+int4"


class Job:
    """One rank's part of a site.

    All sites draw the same batch of 12 samples in a step, and divide it among their ranks.
    """

    def __init__(self, kind, seed=0, width=18):
        self.rank, self.size = (
            (distributed.get_rank(), distributed.get_world_size()) if distributed.is_initialized() else (0, 1)
        )
        torch.manual_seed(seed + (self.rank if kind == "plain" else 0))
        self.model = self.module = nn.Sequential(nn.Linear(8, width), nn.Tanh(), nn.Linear(width, 2))
        self.module.register_buffer("scale", torch.ones(3))
        self.divides_batch = kind != "tensor"
        if kind == "ddp":
            self.model = nn.parallel.DistributedDataParallel(self.module)
        elif kind == "fsdp":
            for part in (self.module[0], self.module):
                fully_shard(part, mesh=init_device_mesh("cpu", (self.size,)))
        elif kind == "tensor":
            parallelize_module(
                self.module,
                init_device_mesh("cpu", (self.size,)),
                {"0": ColwiseParallel(), "2": RowwiseParallel()},
            )
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.03 * min(1, 18 / width) ** 0.75)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.995)
        self.members = self.sync = None

    def join(self, store, method, **options):
        self.members = Membership(store, **options)
        self.sync = synchronize(
            self.model, self.optimizer, method, scheduler=self.scheduler, across=self.members
        )
        return self

    def loss(self, batch, is_divided=False):
        x = torch.randn(12, 8, generator=torch.Generator().manual_seed(batch))
        x = x.chunk(self.size)[self.rank] if is_divided else x
        return (self.model(x) - x[:, :2]).square().mean()

    def take_step(self, batch):
        self.optimizer.zero_grad()
        self.loss(batch, self.divides_batch).backward()
        self.optimizer.step()

    def train(self, steps, hook=lambda _: None):
        while self.sync.step < self.agreed(steps):
            hook(self)
            self.take_step(self.sync.step)
        return self

    def agreed(self, steps):
        """A limit that another process sets must be the same on all ranks of the site."""
        limit = torch.tensor(getattr(steps, "value", steps))
        if self.size > 1:
            distributed.broadcast(limit, 0)
        return limit

    def values(self):
        return torch.cat(
            [
                (each.full_tensor() if hasattr(each, "full_tensor") else each).detach().flatten()
                for each in self.module.parameters()
            ]
        )

    def finish(self):
        self.sync.finish()
        with torch.no_grad():
            loss = self.loss(-1).item()
        if hasattr(self.module, "reshard"):
            self.module.reshard()
        return {
            "values": self.values().tolist(),
            "loss": round(loss, 3),
            "step": self.sync.step,
            "rate": round(self.scheduler.get_last_lr()[0], 9),
        }


def start_site(started, folder, size, body):
    """Starts the ranks of a job, and returns them. As under torchrun, none outlives an error of its site."""
    rendezvous = tempfile.mkdtemp(dir=folder)

    def run(rank):
        warnings.filterwarnings("error", "synchronize")
        warnings.filterwarnings("ignore", ".*sync.step skips values")  # these loops only end by it
        try:
            if size > 1:
                join(rendezvous, rank, size)
            result = body()
            if size > 1:
                distributed.destroy_process_group()
            return result
        except RuntimeError as error:
            if any(text in str(error) for text in (") has ended", "aborted", "connection reset")):
                die()
            raise

    return [started.start(lambda rank=rank: run(rank)) for rank in range(size)]


def undisturbed(steps):
    job = Job("plain")
    for step in range(steps):
        job.take_step(step)
        job.scheduler.step()
    return job.values()


def replayed(sizes, steps, period):
    """Returns the model of local SGD on sites that have taken these sets of steps.

    The last site begins as a copy of the one before. The sites that have taken a step share it by
    their ranks.
    """
    jobs = [Job("plain") for _ in sizes]
    center = jobs[0].values()
    arrival, end = min(steps[-1]), max(steps[-1]) + 1
    steps = [*steps[:-1], steps[-1] | set(range(arrival - arrival % period, arrival))]
    for first in range(0, end, period):
        shares = [[] for _ in sizes]
        for step in range(first, min(first + period, end)):
            if step == arrival:
                jobs[-1].module.load_state_dict(jobs[-2].module.state_dict())
                jobs[-1].optimizer.load_state_dict(copy.deepcopy(jobs[-2].optimizer.state_dict()))
            present = [site for site in range(len(sizes)) if step in steps[site]]
            for site in present:
                jobs[site].optimizer.param_groups[0]["lr"] = 0.03 * 0.995**step
                jobs[site].take_step(step)
                shares[site].append(sizes[site] / sum(sizes[each] for each in present))
        changes = [sum(own) / len(own) * (job.values() - center) for job, own in zip(jobs, shares) if own]
        center = center + sum(changes)
        for job in jobs:
            nn.utils.vector_to_parameters(center.clone(), job.module.parameters())
    return center


@pytest.mark.parametrize(
    ("method", "kinds"),
    [
        (STREAMING.replace("+", ":second-moment=2+"), ("fsdp", "ddp", "plain", "fsdp")),
        pytest.param("bsp", ("ddp", "fsdp", "plain", "fsdp"), marks=pytest.mark.long("torch")),
        (PLAIN, ("plain", "plain", "plain", "tensor")),
        pytest.param("auto:pace=on", ("fsdp", "ddp", "plain", "ddp"), marks=pytest.mark.long("torch")),
    ],
)
def test_unequal_sites_lose_a_rank_and_return(processes, tmp_path, method, kinds):  # noqa: F811
    """Sites of 2, 3 and 1 ranks begin.

    The last rank of the second dies, and the site returns with 2 ranks and another seed.
    """
    has_died, last_step = PROCESSES.Event(), PROCESSES.RawValue("q", 2**62)
    # For the replay, both changes find the site of 2 ranks behind that of 1, at these steps.
    at_death, at_arrival = ({2: 6, 1: 8}, {2: 12, 1: 13}) if method == PLAIN else ({}, {})
    positions = PROCESSES.RawArray("q", 4)  # by the size of the site

    def wait_for_sites(steps):
        wait_until(lambda: all(positions[size] == step for size, step in steps.items()))

    def disturb(job):
        if job.rank == 0:
            positions[job.size] = job.sync.step
        if job.size == 3 and job.rank == 2 and job.sync.step >= 6:
            wait_for_sites(at_death)
            has_died.set()
            die()
        is_held = (job.size, job.sync.step) in [(2, at_death.get(2)), *at_arrival.items()]
        if job.rank == 0 and is_held:
            wait_until(job.members._engine.someone_waits)
        # The others wait for this site.
        if job.size == 1 and job.sync.step >= 14 and last_step.value == 2**62:
            wait_until(lambda: job.members.size == 3 or job.members._engine.someone_waits())

    def arrive():
        job = Job(kinds[3], seed=5).join(tmp_path / "store", method)
        assert job.sync.step >= 6 and job.sync.replicas == 3 and job.members.generation > 1
        if job.rank == 0:
            last_step.value = job.sync.step + 60
        return job.train(last_step).finish()

    for kind, size in zip(kinds, (2, 3, 1)):
        start_site(
            processes,
            tmp_path,
            size,
            lambda kind=kind: (
                Job(kind)
                .join(tmp_path / "store", method, expected_ranks=3, host_timeout=60)
                .train(last_step, disturb)
                .finish()
            ),
        )
    assert has_died.wait(3 * PATIENCE)
    wait_for_sites(at_arrival)
    start_site(processes, tmp_path, 2, arrive)
    first, *others = processes.results(lambda: positions[1] if last_step.value < 2**62 else 0)
    assert (
        len(others) == 4
        and all(each["values"] == first["values"] and each["rate"] == first["rate"] for each in others)
        and first["loss"] < 0.1
    )
    if method == "bsp":
        assert torch.allclose(torch.tensor(first["values"]), undisturbed(first["step"]), atol=2e-3)
    if at_death:
        steps = set(range(first["step"]))
        taken = [steps - {7, 8, 13}, set(range(6)), steps, steps - set(range(14))]
        assert (torch.tensor(first["values"]) - replayed([2, 3, 1, 2], taken, 3)).abs().max() < 1e-4


class Ramp(nn.Module):
    """With SGD at a rate of 1, a step adds 1 to the first weight, and `slope` to the second."""

    def __init__(self, slope, size=2):
        super().__init__()
        self.slope = slope
        self.weight = nn.Parameter(torch.zeros(size))
        self.optimizer = torch.optim.SGD(self.parameters(), lr=1)

    def forward(self):
        return -self.weight[0] - self.slope * self.weight[1]

    def train_until(self, sync, step):
        while sync.step < step:
            self.optimizer.zero_grad()
            self().backward()
            self.optimizer.step()


def test_replicas_count_by_their_samples(processes, tmp_path):  # noqa: F811
    """The slopes of four ranks are 0 to 3, and the first three are a site."""

    def train():
        is_site = distributed.is_initialized()
        rank = distributed.get_rank() if is_site else 3
        for number, method in enumerate(["bsp", PLAIN, "local:period=2:delay=1:outer-momentum=0+bf16"]):
            settings = [
                (1.5, {"across": Membership(tmp_path / f"ranks{number}", min_ranks=2)}),
                (
                    2.5,
                    {
                        "across": Membership(tmp_path / f"samples{number}", min_ranks=2),
                        "batch_size": 6 if is_site else 18,
                    },
                ),
            ]
            if is_site:  # as a fixed job
                settings.append((1.25, {"batch_size": (1, 1, 2)[rank]}))
            for slope, options in settings:
                model = Ramp(rank)
                with synchronize(model, model.optimizer, method, **options) as sync:
                    model.train_until(sync, 4)
                assert model.weight.tolist() == pytest.approx([4, 4 * slope]), (method, options)
                counts = sync.statistics()
                assert counts["exchanges_due"] == counts["exchanges"] > counts["exchanges_dropped"] == 0
        return True

    for size in 3, 1:
        start_site(processes, tmp_path, size, train)
    assert processes.results() == [True] * 4


@pytest.mark.parametrize(
    "method", ["local:period=10:outer-momentum=0", "local:period=8:delay=2:outer-momentum=0"]
)
def test_sites_resume_with_the_steps_of_their_period(processes, tmp_path, method):  # noqa: F811
    """Two sites save after 9 steps, and resume together with a newcomer."""
    have_saved = PROCESSES.Barrier(4)

    def train(slope):
        saved = ()
        if slope != 2:
            model = Ramp(slope, 140_000)
            members = Membership(tmp_path / "first", min_ranks=2)
            sync = synchronize(model, model.optimizer, method, across=members)
            model.train_until(sync, 9)
            saved = copy.deepcopy([model.state_dict(), sync.state_dict()])
            have_saved.wait(3 * PATIENCE)
            sync.finish()
        model = Ramp(slope, 140_000)
        members = Membership(tmp_path / "second", min_ranks=3)
        with synchronize(model, model.optimizer, method, across=members) as sync:
            for part, state in zip((model, sync), saved):
                part.load_state_dict(state)
            model.train_until(sync, 12)
        return model.weight[:2].tolist()

    for slope, size in (1, 2), (3, 2), (2, 1):
        start_site(processes, tmp_path, size, lambda slope=slope: train(slope))
    assert processes.results() == [pytest.approx([12, 24])] * 5


def test_a_merge_takes_one_broadcast_for_each_bucket(tmp_path, monkeypatch):
    monkeypatch.setattr("tutti_torch._sync.site._BUCKET_BYTES", 4 * 170)

    def body(*_):
        job = Job("ddp").join(tmp_path / "store", "local:period=4:outer-lr=0.5").train(7)
        with mock.patch.object(distributed, "broadcast", wraps=distributed.broadcast) as broadcast:
            job.train(9)
        sent = [call.args[0] for call in broadcast.call_args_list]
        sizes = [each.numel() for each in sent if each.dtype == torch.float32]
        assert [size for size in sizes if size != len(job.module.scale)] == [8 * 18 + 18, 18 * 2 + 2]
        of_leader = job.values()
        distributed.broadcast(of_leader, 0)
        assert torch.equal(job.values(), of_leader)
        job.finish()

    run_ranks(2, body)


def test_a_site_downloads_a_large_model_and_sends_each_value_once(processes, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setenv("TUTTI_SHM", "off")  # so that bytes are counted
    width, has_begun, last_step = 16000, PROCESSES.Event(), PROCESSES.RawValue("q", 2**62)

    def begin():
        job = Job("ddp", width=width).join(tmp_path / "store", STREAMING)
        return job.train(last_step, lambda job: job.sync.step > 8 and has_begun.set()).finish()

    def arrive():
        job = Job("fsdp", seed=1, width=width).join(tmp_path / "store", STREAMING)
        first = job.sync.step
        assert (
            first > 8
            and not job.optimizer.state
            and job.optimizer.param_groups[0]["lr"] == pytest.approx(job.scheduler.base_lrs[0] * 0.995**first)
        )
        if job.rank == 0:
            last_step.value = first + 20
        # After an even step, an exchange is in flight, and an arbitrary part of its bytes has been counted.
        odd_step = (first + 4) | 1
        before = job.train(odd_step).sync.statistics()["sent_bytes"]
        per_value = (
            (job.train(odd_step + 12).sync.statistics()["sent_bytes"] - before) / 3 / len(job.values())
        )
        assert per_value == pytest.approx(0.5 + 4 / 64, rel=0.01)  # int4, and a scale for each block
        return job.train(last_step).finish()

    start_site(processes, tmp_path, 2, begin)
    assert has_begun.wait(3 * PATIENCE)
    start_site(processes, tmp_path, 3, arrive)
    first, *others = processes.results()
    assert len(others) == 4 and all(each["values"] == first["values"] for each in others)


@pytest.mark.parametrize(("kind", "size"), [("fsdp", 3), ("ddp", 2)])
def test_a_site_resumes_with_another_size_and_any_rank_saves_alone(tmp_path, kind, size):
    def state_of(job):
        model, optimizer = get_state_dict(job.model, job.optimizer)
        return {"model": model, "optimizer": optimizer, "sync": job.sync.state_dict()}

    def save(rank):
        job = Job("fsdp").join(tmp_path / "store", "diloco:period=4").train(6)
        if rank == 1:
            with job.sync.averaged_model():
                assert job.sync.state_dict()["step"] == 6
        if rank == 0:
            assert job.sync.state_dict()["outer optimizer"]["momentum"]["0.weight"].shape == (18, 8)
        dcp.save(state_of(job.train(10)), checkpoint_id=tmp_path / "saved")
        return job.train(20).finish()

    def resume(_):
        job = Job(kind, seed=3).join(tmp_path / "second store", "diloco:period=4")
        dcp.load(state := state_of(job), checkpoint_id=tmp_path / "saved")
        set_state_dict(
            job.model, job.optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"]
        )
        job.sync.load_state_dict(state["sync"])
        assert job.sync.step == 10
        return job.train(20).finish()

    expected, resumed = run_ranks(2, save)[0], run_ranks(size, resume)[0]
    assert (
        torch.allclose(torch.tensor(resumed["values"]), torch.tensor(expected["values"]), atol=1e-4)
        and resumed["rate"] == expected["rate"]
    )


def test_drift_within_a_site_is_reported_as_in_cpp(tmp_path):
    """The first case is that of test_drift_within_a_site_is_reported in tests/c_api/trainer_test.py."""

    def reports_of(train):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            train()
        pattern = r"after step (\d+), the replicas differ.* ranks 0 and 1 of this site .* about (\S+), so"
        found = re.findall(pattern, "\n".join(str(each.message) for each in caught))
        return [(int(step), float(distance)) for step, distance in found]

    def body(rank):
        stores = (tmp_path / str(number) for number in itertools.count())

        def ramp(method, rate, first_step=0):
            model = Ramp(0)
            with synchronize(model, model.optimizer, method, across=Membership(next(stores))) as sync:
                while sync.step < 9:
                    model.optimizer.zero_grad()
                    model().backward()
                    model.weight.grad *= rate if sync.step >= first_step else 1
                    model.optimizer.step()

        def job(kind, shifted):
            """Rank 1 shifts its part of a parameter."""
            job = Job(kind).join(next(stores), "local:period=16")
            job.train(1).module.get_parameter(shifted).detach().to_local().add_(rank)
            job.train(6).sync.finish()

        cases = [
            (lambda: ramp("bsp", 1 + rank), [(4, 0.5), (9, 0.5)]),
            (lambda: ramp("local:period=16", 1 + rank), [(4, 0.5), (9, 0.5)]),
            (lambda: ramp("bsp", 1 + rank, first_step=8), [(9, 0.1)]),
            (lambda: ramp("bsp", 1 + rank * 3e-7), []),  # rounding can explain this
        ]
        for train, expected in cases:
            assert reports_of(train) == (expected if rank == 0 else [])
        # Tensor parallelism shards the first bias, and replicates the second.
        assert reports_of(lambda: job("tensor", "0.bias")) == []
        assert [step for step, _ in reports_of(lambda: job("tensor", "2.bias"))] == ([] if rank else [4, 6])

    run_ranks(2, body)


def test_all_ranks_of_a_site_get_every_statistic_of_its_leader(processes, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setenv("TUTTI_SHM", "off")  # so that bytes are counted

    def train():
        job = Job("plain").join(tmp_path / "store", "local:period=4", min_ranks=2).train(8)
        before = job.sync.statistics()
        job.sync.finish()
        return job.size, [{**each, "seconds": 0} for each in (before, job.sync.statistics())]

    for size in 2, 1:
        start_site(processes, tmp_path, size, train)
    of_leader, of_follower = [figures for size, figures in processes.results() if size == 2]
    assert of_leader == of_follower
    assert of_leader[0]["exchanges"] == of_leader[0]["exchanges_due"] == 2
    assert of_leader[0]["sent_bytes"] >= 2 * 4 * len(Job("plain").values())


def test_errors_reach_all_ranks_of_a_site(tmp_path):
    def body(rank):
        job = Job("plain", width=4 + rank)
        with pytest.raises(ValueError, match="rank 1 has other parameters"):
            job.join(tmp_path / "0", "local")
        alone = [distributed.new_group([each]) for each in range(2)][rank]
        with pytest.raises(ValueError, match="the model spans only 1 of its 2 ranks"):
            synchronize(
                nn.parallel.DistributedDataParallel(job.module, process_group=alone),
                job.optimizer,
                across=Membership(tmp_path / "1"),
            )
        with pytest.raises(
            ValueError, match="state of ZeroRedundancyOptimizer cannot be sent to a joining worker"
        ):
            synchronize(
                job.model,
                ZeroRedundancyOptimizer(job.model.parameters(), torch.optim.AdamW),
                across=Membership(tmp_path / "1"),
            )
        job = Job("fsdp").join(tmp_path / "2", "local", min_ranks=2, host_timeout=0.05)
        with pytest.raises(distributed.DistBackendError, match="fewer than 2 processes"):
            job.train(1)
        assert job.sync.state_dict()["step"] == 0
        job = Job("ddp").join(tmp_path / "3", "local").train(2)
        with pytest.raises(
            RuntimeError,
            match="rank 0 of this site is in next_without_data.., but rank 1 is in next..|aborted",
        ):
            job.optimizer.step() if rank else job.sync.finish()

    run_ranks(2, body)


def bytes_in(file, key):
    return 1024 * int(re.search(rf"{key}:\s*(\d+)", Path(file).read_text())[1])


def test_a_model_that_would_not_fit_the_leader_is_refused_on_all_ranks(tmp_path):
    """The method needs twice the machine's memory. The weights are never written, so they take none."""
    rows = bytes_in("/proc/meminfo", "MemTotal") // 8192 * 2  # FSDP2 would copy a shard to pad it

    def body(_):
        model = nn.Embedding(rows, 1024, device="meta", dtype=torch.bfloat16)
        fully_shard(model, mesh=init_device_mesh("cpu", (2,))).to_empty(device="cpu")
        sync = synchronize(model, torch.optim.SGD(model.parameters()), "local", across=Membership(tmp_path))
        # Protects the machine if the check is broken.
        resource.setrlimit(resource.RLIMIT_AS, (bytes_in("/proc/self/status", "VmSize") + 2**30,) * 2)
        with pytest.raises(
            torch.OutOfMemoryError, match=f"of host memory for {rows * 1024} parameters, .* available"
        ):
            _ = sync.step

    run_ranks(2, body)
    assert not list(tmp_path.iterdir())  # other members would not have noticed it


def test_only_leaders_hold_the_whole_optimizer_for_a_newcomer(processes, tmp_path):  # noqa: F811
    layers, width, has_begun = 16, 384, PROCESSES.Event()
    whole_state = 8 * layers * width**2  # bytes of Adam's moments

    def train(is_newcomer):
        mmap_threshold = -3  # so that a freed tensor leaves the process
        ctypes.CDLL(None).mallopt(mmap_threshold, 2**16)
        model = nn.Sequential(*(nn.Linear(width, width, bias=False) for _ in range(layers)))
        fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
        optimizer = torch.optim.Adam(model.parameters())
        members = Membership(tmp_path / "store")

        def train_until(step):
            while sync.step < step:
                for each in model.parameters():
                    each.grad = torch.ones_like(each)
                optimizer.step()

        with synchronize(model, optimizer, "bsp", across=members) as sync:
            if not is_newcomer:
                train_until(1)
                has_begun.set()
                wait_until(lambda: distributed.get_rank() > 0 or members._engine.someone_waits())
            Path("/proc/self/clear_refs").write_text("5")  # resets the peak
            train_until(4)
            transient = bytes_in("/proc/self/status", "VmHWM") - bytes_in("/proc/self/status", "VmRSS")
            assert members.size == 2 and (distributed.get_rank() == 0 or transient < whole_state / 2)
        for state in optimizer.state.values():
            shard = state["exp_avg"].to_local()
            assert shard.untyped_storage().nbytes() == shard.nbytes
            assert torch.allclose(shard, torch.tensor(1 - 0.9**4))
        return len(optimizer.state)

    start_site(processes, tmp_path, 2, lambda: train(False))
    assert has_begun.wait(3 * PATIENCE)
    start_site(processes, tmp_path, 2, lambda: train(True))
    assert processes.results() == [layers] * 4


@pytest.mark.parametrize(("kind", "method"), [("plain", "local"), ("ddp", "bsp"), ("fsdp", "local")])
def test_batches_end_with_the_shortest_rank_of_a_site(tmp_path, kind, method):
    def body(rank):
        job = Job(kind).join(tmp_path / "store", method)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            for _ in range(2):
                for batch in job.sync.batches(range(5 - rank)):
                    job.take_step(batch)
        assert any("rank 1 of this site has run out of data" in str(each.message) for each in caught) == (
            rank == 0
        )
        return job.finish()

    first, second = run_ranks(2, body)
    assert first == second and first["step"] == 8


def test_a_rank_that_leaves_its_site_behind_is_told(tmp_path, monkeypatch):
    monkeypatch.setattr("tutti_torch._sync.site._PATIENCE", 0)
    is_warned = PROCESSES.Event()

    def body(rank):
        job = Job("plain").join(tmp_path, "local")
        warnings.simplefilter("always")
        warnings.showwarning = lambda message, *_: (
            "the first read of sync.step joins it" in str(message) and is_warned.set()
        )
        assert (rank == 0 or is_warned.wait(PATIENCE)) and job.sync.step == 0
        with pytest.raises(
            RuntimeError,
            match="rank 0 of this site is in next_without_data.., but rank 1 is in backward..|aborted",
        ):
            job.take_step(0) if rank else job.sync.finish()

    run_ranks(2, body)


def test_sparse_gradients_stay_sparse_in_a_site(tmp_path):
    def train(rows, store=None):
        torch.manual_seed(0)
        model = nn.Embedding(9, 2, sparse=True)
        optimizer = torch.optim.SparseAdam(model.parameters(), lr=0.1)
        with (
            synchronize(model, optimizer, "local", across=Membership(store))
            if store
            else contextlib.nullcontext()
        ):
            for step in range(3):
                optimizer.zero_grad()
                model(torch.tensor(rows) + step).square().mean().backward()
                optimizer.step()
        return model.weight.flatten().tolist()

    assert run_ranks(2, lambda rank: train([3 * rank], tmp_path)) == [pytest.approx(train([0, 3]))] * 2


@pytest.mark.parametrize("schedule", ["own counter", "own counter, after the step", "sync.step"])
def test_a_newcomer_with_a_schedule_of_its_own_is_warned(processes, tmp_path, schedule):  # noqa: F811
    has_begun = PROCESSES.Event()

    def train(is_newcomer):
        job = Job("plain")
        del job.optimizer.param_groups[0]["initial_lr"]
        members = Membership(tmp_path)
        sync, rates = synchronize(job.model, job.optimizer, "local", across=members), []
        with warnings.catch_warnings(record=True) as caught:
            while sync.step < 40:
                if sync.step == 19 and not is_newcomer:
                    has_begun.set()
                    wait_until(members._engine.someone_waits)
                rates.append(job.optimizer.param_groups[0]["lr"])
                if schedule in ("own counter", "sync.step"):
                    job.optimizer.param_groups[0]["lr"] = 0.03 * 0.995 ** (
                        sync.step + 1 if schedule == "sync.step" else len(rates)
                    )
                job.take_step(sync.step)
                if schedule == "own counter, after the step":
                    job.optimizer.param_groups[0]["lr"] = 0.03 * 0.995 ** len(rates)
        sync.finish()
        return rates[0], [str(each.message) for each in caught if "synchronize" in str(each.message)]

    processes.start(lambda: train(False))
    assert has_begun.wait(PATIENCE)
    processes.start(lambda: train(True))
    (_, none), (rate, found) = processes.results()
    assert none == [] and rate == pytest.approx(0.03 * 0.995**20, rel=0.01)
    assert ["pass it as scheduler=" in each for each in found] == ([] if schedule == "sync.step" else [True])


@pytest.mark.scales("torch")
def test_kills_of_any_rank_of_three_sites(processes, tmp_path):  # noqa: F811
    """FSDP2 on 2 ranks, DDP on 3, and one process. Prints how long the other sites pause."""
    chance, last_step = random.Random(0), PROCESSES.RawValue("q", 2**62)
    shapes = [("fsdp", 2), ("ddp", 3), ("plain", 1)]
    steps, pauses = (PROCESSES.RawArray(kind, len(shapes)) for kind in "qd")

    def train(site):
        job, times = (
            Job(shapes[site][0], seed=os.getppid() + site).join(tmp_path / "store", STREAMING),
            [None],
        )

        def note(job):
            now = time.monotonic()
            if job.rank == 0:
                steps[site], pauses[site], times[0] = (
                    job.sync.step + 1,
                    max(pauses[site], now - (times[0] or now)),
                    now,
                )
            time.sleep(0.01)  # stands for computing, and leaves the processors to sites that start

        return job.train(last_step, note).finish()

    def start(site):
        steps[site] = 0
        ranks = start_site(processes, tmp_path, shapes[site][1], lambda: train(site))
        wait_until(lambda: steps[site])
        return ranks

    def await_steps(sites):
        goal = max(steps) + 9
        wait_until(lambda: all(steps[each] >= goal for each in sites))

    running, measured = [start(site) for site in range(3)], []
    for _, site in zip(range(30 if is_long() else 2), itertools.cycle(range(3))):
        others = [each for each in range(3) if each != site]
        await_steps(range(3))
        time.sleep(chance.uniform(0, 0.05))  # only selects the moment
        pauses[:] = [0] * 3
        os.kill(chance.choice(running[site]).pid, signal.SIGKILL)
        await_steps(others)
        at_kill, pauses[:] = max(pauses[each] for each in others), [0] * 3
        running[site] = start(site)
        await_steps(range(3))
        measured.append((at_kill, max(pauses[each] for each in others)))
    last_step.value = max(steps) + 100
    first, *others = processes.results(lambda: min(steps))
    assert (
        len(others) == 5 and all(each["values"] == first["values"] for each in others) and first["loss"] < 0.1
    )
    print("longest pauses at a kill and at a join: {:.2f} s, {:.2f} s".format(*map(max, zip(*measured))))


def test_auto_merges_the_sharded_optimizer_of_a_site_and_returns_to_bsp(processes, tmp_path):  # noqa: F811
    def body(kind):
        job = Job(kind).join(tmp_path / "store", "auto:overhead=1e12", min_ranks=2)
        start_with_plan(job.sync, "local:period=1+int4", step=1)
        plans = set()
        while job.sync.step < 16:
            plans.add(job.sync.plan.partition(":")[0])
            job.take_step(job.sync.step + 100 * job.size)
        assert plans == {"local", "bsp"}
        before_finish = job.values().tolist()
        job.sync.finish()
        return before_finish

    start_site(processes, tmp_path, 2, lambda: body("fsdp"))
    start_site(processes, tmp_path, 1, lambda: body("plain"))
    first, *others = processes.results()
    assert others == [first, first]
