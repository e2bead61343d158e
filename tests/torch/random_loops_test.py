"""Seeded random training loops, compared with the same loop under DistributedDataParallel on Gloo.

A loop does what real programs do between one forward pass and the next. Wherever tutti averages the gradients
of all ranks, the model and the logged numbers must equal those of DDP, with and without the wrapper. With
local steps, the loop must finish, or end with an error that says what to change.
TUTTI_TEST_SEEDS=17 or 17-99 selects other seeds.
"""

import contextlib
import copy
import dataclasses
import functools
import io
import math
import random
import warnings

import pytest
import torch
from random_runs_test import seeds
from ranks import join, run_ranks, set_timeout
from replicas_test import join_in_pairs
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector
from torch.utils.checkpoint import checkpoint

from tutti_torch import synchronize

STEPS = 12
WIDTH = 6
SPIKE_LIMIT = 100  # ordinary gradient norms are below 10, and those of a spike above 1,000


@dataclasses.dataclass(frozen=True)
class Loop:
    ranks: int
    has_sites: bool  # of two ranks each, which are hosts; otherwise all ranks share a host
    optimizer: str  # "sgd", "adam", "fused" or "two"
    unused: str  # when a branch of the model has no gradient: "", "always", "by rank" or "by step"
    checkpointing: str  # "", "non-reentrant", "reentrant" or "shared", which runs a layer in two segments
    loss: str  # "plain", "two forwards", "penalty", or "perturbed", which moves the weights as SAM does
    passes: int  # in a step
    accumulation: str  # "no_sync", "attribute" as in nanoGPT, or "unmarked"
    zero_grad: str  # "before forward", "before backward" or "after step"
    sets_to_none: bool
    clipping: str  # "", "norm", "value", or "hook", which scales a gradient before it is averaged
    scaler: str  # "", "passed" to synchronize(), or "hidden" from it
    guard: str  # skips steps whose gradient norm is "not finite" or a "spike"; or ""
    bad_steps: dict  # by step, the rank whose loss is infinite or has a spike
    collective: str  # an all_reduce of the loss "before step", "after step", or ""
    collective_interval: int
    work_on_rank_0: str  # "", "evaluate" or "save"
    short_rank: int | None  # has data for only half of the steps
    local_method: str


def draw(seed):
    generator = random.Random(seed)
    pick = generator.choice
    ranks = pick([2, 2, 3, 4])
    checkpointing = pick(["", "", "non-reentrant", "reentrant", "shared"])
    # DDP supports reentrant checkpointing only in the simplest loops, and "shared" only with a static graph.
    is_reentrant = checkpointing in ("reentrant", "shared")
    scaler = pick(["", "", "passed", "hidden"])
    guard = "" if scaler else pick(["", "not finite", "spike"])
    collective = pick(["", "before step", "after step", "after step"])
    # A rank without data can make no collective, and cannot update a scaler that tutti does not know.
    may_be_uneven = not collective and scaler != "hidden" and checkpointing != "shared"
    bad_steps = generator.sample(range(STEPS), pick([1, 2])) if scaler or guard else []
    loop = Loop(
        ranks=ranks,
        has_sites=pick([False, True]),
        optimizer=pick(["sgd", "adam", "fused", "two"]),
        unused="" if is_reentrant else pick(["", "always", "by rank", "by step"]),
        checkpointing=checkpointing,
        loss="plain" if is_reentrant else pick(["plain", "two forwards", "penalty", "perturbed"]),
        passes=1 if checkpointing == "shared" else pick([1, 2, 3]),
        accumulation=pick(["no_sync", "attribute", "unmarked"]),
        zero_grad=pick(["before forward", "before backward", "after step"]),
        sets_to_none=pick([True, True, False]),
        clipping=pick(["", "norm", "norm", "value", "hook"]),
        scaler=scaler,
        guard=guard,
        bad_steps={step: pick(range(ranks)) for step in bad_steps},
        collective=collective,
        collective_interval=pick([1, 3]),
        work_on_rank_0=pick(["", "evaluate", "save"]),
        short_rank=pick([None, 0, 1]) if may_be_uneven else None,
        local_method=pick(["local:period=4:fragments=2:delay=1+int4", "local:period=3:delay=2:replica=site"]),
    )
    # DDP's join() fails with two forward passes. And it treats a parameter that has once been used as used in
    # all later steps, so that weight decay acts on it.
    if loop.loss == "two forwards" or loop.unused in ("by rank", "by step"):
        return dataclasses.replace(loop, short_rank=None)
    return loop


class Model(nn.Module):
    def __init__(self, loop):
        super().__init__()
        torch.manual_seed(0)
        self.loop = loop
        self.first = nn.Linear(WIDTH, WIDTH)
        self.middle = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.LayerNorm(WIDTH), nn.Tanh())
        self.last = nn.Linear(WIDTH, WIDTH)
        if not loop.checkpointing:
            self.last.weight = self.first.weight
        self.branch = nn.Linear(WIDTH, WIDTH)

    def run_segment(self, layer, x):
        if not self.loop.checkpointing or not torch.is_grad_enabled():
            return layer(x)
        return checkpoint(layer, x, use_reentrant=self.loop.checkpointing != "non-reentrant")

    def forward(self, x, uses_branch=True):
        y = self.first(x)
        if uses_branch:
            y = y + self.branch(y)
        for _ in range(2 if self.loop.checkpointing == "shared" else 1):
            y = self.run_segment(self.middle, y)
        return self.run_segment(self.last, y)


def optimizers_for(loop, module):
    def adam(parameters):  # a tiny eps would magnify the rounding of tiny gradients
        return torch.optim.AdamW(
            parameters, 0.01, eps=1e-3, weight_decay=0.5, fused=loop.optimizer == "fused"
        )

    def sgd(parameters):
        return torch.optim.SGD(parameters, 0.05, momentum=0.8, weight_decay=0.1)

    parameters = list(module.parameters())
    if loop.optimizer == "two":
        return [adam(parameters[:3]), sgd(parameters[3:])]
    return [sgd(parameters) if loop.optimizer == "sgd" else adam(parameters)]


class Program:
    """One rank. It is the same program under DDP and under tutti."""

    def __init__(self, loop, group, is_wrapped):
        self.loop = loop
        self.group = group
        self.rank = distributed.get_rank()
        self.model = self.module = Model(loop)
        if is_wrapped:
            self.model = DistributedDataParallel(
                self.module,
                process_group=group,
                find_unused_parameters=bool(loop.unused),
                static_graph=loop.checkpointing == "shared",
            )
        self.optimizers = optimizers_for(loop, self.module)
        self.scaler = torch.amp.GradScaler("cpu", growth_interval=5, enabled=bool(loop.scaler))
        self.first_weights = parameters_to_vector(self.module.parameters()).detach()
        self.log = []

    @staticmethod
    def halve_gradient(parameter):
        parameter.grad /= 2

    def zero_grad(self, moment):
        if self.loop.zero_grad == moment:
            self.model.zero_grad(set_to_none=self.loop.sets_to_none)

    def loss_of(self, step, number):
        loop = self.loop
        generator = torch.Generator().manual_seed(1000 * step + 10 * number + self.rank)
        x = torch.randn(4, WIDTH, generator=generator).requires_grad_(loop.loss == "penalty")
        uses_branch = {"": True, "always": False, "by rank": self.rank == 1, "by step": step % 3 == 1}
        forward = functools.partial(self.model, uses_branch=uses_branch[loop.unused])
        y = forward(x)
        loss = (y - x.detach().flip(1)).square().mean()
        if loop.loss == "two forwards":
            loss = loss + (forward(-x) + y).square().mean()
        elif loop.loss == "penalty":
            [slope] = torch.autograd.grad(y.sum(), x, create_graph=True)
            loss = loss + 0.1 * slope.square().mean()
        is_bad = loop.bad_steps.get(step) == self.rank and number == 0
        return loss / loop.passes * ((1e5 if loop.guard == "spike" else math.inf) if is_bad else 1)

    def backward(self, step):
        self.zero_grad("before forward")
        for number in range(self.loop.passes):
            is_last = number == self.loop.passes - 1
            if self.loop.accumulation == "attribute":
                self.model.require_backward_grad_sync = is_last
            is_marked = self.loop.accumulation == "no_sync" and not is_last
            with self.model.no_sync() if is_marked else contextlib.nullcontext():
                loss = self.loss_of(step, number)
                if number == 0:
                    self.zero_grad("before backward")
                self.scaler.scale(loss).backward()
        return loss.detach()

    def update(self):
        loop = self.loop
        parameters = list(self.module.parameters())
        is_skipped = False
        if loop.clipping or loop.guard:
            for optimizer in self.optimizers:
                self.scaler.unscale_(optimizer)
            norm = nn.utils.clip_grad_norm_(parameters, 0.3 if loop.clipping == "norm" else 1e30).item()
            self.log.append(norm if math.isfinite(norm) else -1)
            if loop.clipping == "value":
                nn.utils.clip_grad_value_(parameters, 0.03)
            is_skipped = loop.guard and not norm < SPIKE_LIMIT
        for optimizer in [] if is_skipped else self.optimizers:
            self.scaler.step(optimizer)
        self.scaler.update()
        self.zero_grad("after step")

    def log_loss(self, moment, step, loss):
        if self.loop.collective == moment and step % self.loop.collective_interval == 0:
            distributed.all_reduce(loss, group=self.group)
            self.log.append(loss.item() if loss.isfinite() else -1)

    def work_alone(self):
        if self.loop.work_on_rank_0 == "evaluate":
            with torch.no_grad():
                self.module.eval()(torch.ones(WIDTH))
            self.module.train()
        elif self.loop.work_on_rank_0 == "save":
            torch.save([copy.deepcopy(self.module), self.optimizers[0].state_dict()], io.BytesIO())

    @contextlib.contextmanager
    def perturbing_weights(self, step):
        """The first forward pass gives all ranks the same weights. SAM, too, perturbs them only later."""
        bias = self.module.first.bias.data
        before = bias.clone()
        bias += 0.1 * self.rank * (self.loop.loss == "perturbed" and step > 0)
        yield
        bias.copy_(before)

    def train(self):
        if self.loop.clipping == "hook":
            self.module.first.bias.register_post_accumulate_grad_hook(self.halve_gradient)
        for step in range(STEPS // 2 if self.rank == self.loop.short_rank else STEPS):
            for optimizer in self.optimizers:
                optimizer.param_groups[0]["lr"] *= 0.95
            with self.perturbing_weights(step):
                loss = self.backward(step)
            self.log_loss("before step", step, loss)
            self.update()
            self.log_loss("after step", step, loss)
            if self.rank == 0 and step % 4 == 1:
                self.work_alone()

    def movement(self):
        return parameters_to_vector(self.module.parameters()).detach() - self.first_weights


def trained_with_ddp(loop, group):
    program = Program(loop, group, is_wrapped=True)
    with program.model.join(divide_by_initial_world_size=False, enable=loop.short_rank is not None):
        program.train()
    return program


def trained_with_tutti(loop, group, is_wrapped, method):
    program = Program(loop, group, is_wrapped)
    scaler = program.scaler if loop.scaler == "passed" else None
    with synchronize(
        program.model, program.optimizers, method, scaler=scaler, across=distributed.group.WORLD
    ):
        program.train()
    return program


def may_deadlock(loop):
    """Whether a rank may skip a local step that tutti does not count before the next collective."""
    is_seen_late = loop.scaler == "hidden" or loop.guard == "not finite"
    is_unseen = loop.guard == "spike" or (is_seen_late and not loop.sets_to_none)
    are_adjacent = any(step + 1 in loop.bad_steps for step in loop.bad_steps)
    return bool(loop.collective) and (is_unseen or (is_seen_late and are_adjacent))


@pytest.mark.scales("torch-random")
@pytest.mark.parametrize("seed", seeds(quick=24))
def test_random_loop(seed):
    loop = draw(seed)
    print(f"TUTTI_TEST_SEEDS={seed}: {loop}")
    # With such an overhead, "auto" always chooses bsp. A node that has all ranks is a single replica.
    methods = ["bsp", "auto:overhead=1e12"] + ["local:replica=node"] * (not loop.has_sites)

    def body(rank):
        warnings.simplefilter("ignore")
        group = distributed.new_group(backend="gloo")
        expected = trained_with_ddp(loop, group)
        for number, method in enumerate(methods):
            for is_wrapped in (False, True) if method == "bsp" else ((seed + number) % 2 == 0,):
                found = trained_with_tutti(loop, group, is_wrapped, method)
                error = (found.movement() - expected.movement()).norm() / expected.movement().norm()
                assert error < 1e-4, (method, is_wrapped)
                assert found.log == pytest.approx(expected.log, rel=1e-3), (method, is_wrapped)

        if may_deadlock(loop):
            set_timeout(distributed.group.WORLD, 2)
        try:
            found = trained_with_tutti(loop, group, seed % 3 == 0, loop.local_method)
        except RuntimeError as error:
            assert may_deadlock(loop), error
            return str(error)
        movements = [torch.empty_like(found.movement()) for _ in range(loop.ranks)]
        distributed.all_gather(movements, found.movement(), group)
        assert all(torch.equal(each, movements[0]) for each in movements)
        assert nn.functional.cosine_similarity(found.movement(), expected.movement(), dim=0) > 0.7
        return ""

    errors = run_ranks(loop.ranks, body, join=join_in_pairs if loop.has_sites else join)
    assert not any(errors) or any("on all ranks or on none" in each for each in errors), errors
