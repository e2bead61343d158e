"""Seeded random calls.

Valid ones give the results of the reference and of Gloo, and invalid ones an error.
"""

import collections
import random

import pytest
import torch
from calls import CALLS, DAMAGES, OPS, Attempt, Case, Guarded
from programs import is_long
from ranks import run_ranks
from torch import distributed
from torch.distributed import ReduceOp

FLOATS = (torch.float32, torch.float64, torch.float16, torch.bfloat16)
INTEGERS = (torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64)
TYPES = (*FLOATS, *INTEGERS, torch.bool, torch.complex64)


def ops_of(dtype):
    if dtype.is_complex:
        return (ReduceOp.SUM, ReduceOp.AVG)
    if dtype in FLOATS:
        return (ReduceOp.SUM, ReduceOp.AVG, ReduceOp.PRODUCT, ReduceOp.MIN, ReduceOp.MAX)
    return tuple(op for op in OPS if dtype in INTEGERS or op != ReduceOp.AVG)


def gloo_can(name, case):
    """Gloo lacks some types and reductions, rounds averages differently, and ends the process at
    some empty tensors."""
    has_type = case.dtype in FLOATS + INTEGERS and case.dtype != torch.int16
    has_call = name not in (
        "alltoall",
        "monitoredBarrier",
        "allgather of different sizes",
        "allreduce operator",
    )
    return has_type and has_call and case.op != ReduceOp.AVG and 0 not in case.shape


def random_case(shared, call, size):
    dtype = shared.choice(FLOATS[:2] + INTEGERS if call.kind == "sparse" else TYPES)
    rows = shared.choices(
        [0, 1, shared.randint(2, 9), shared.randint(10, 300), shared.randint(300, 9000)], [1, 2, 10, 5, 1]
    )[0]
    shape = (rows, *(shared.randint(1, 4) for _ in range(shared.randint(0, 2))))
    op = shared.choice(ops_of(dtype)) if call.reduces else ReduceOp.SUM
    return Case(size, shape, dtype, op, shared.randrange(size), shared.randrange(1 << 18))


def make_calls(rank, size, seed, count):
    gloo, tutti = distributed.new_group(backend="gloo"), distributed.group.WORLD
    # Ranks differ in their strides and mistakes.
    shared, own = (random.Random(seed), random.Random(seed * 100 + rank + 1))
    counts, running = collections.Counter(), []
    for number in range(count):
        name = shared.choice(list(CALLS))
        call = CALLS[name]
        case = random_case(shared, call, size)
        try:
            # An invalid call sends nothing, so each rank can make one without the others.
            invalid = Attempt(call, case, rank, lambda: own.choice(Guarded.LAYOUTS))
            if own.choice(list(DAMAGES.values()))(invalid):
                with pytest.raises((ValueError, RuntimeError)):
                    invalid.start(tutti)
                invalid.check_untouched()
                counts["invalid"] += 1
            attempt = Attempt(call, case, rank, lambda: own.choice(Guarded.LAYOUTS))
            running.append((attempt, attempt.start(tutti)))
            counts["valid"] += 1
            if shared.random() < 0.6 or number + 1 == count:  # otherwise it stays in flight
                own.shuffle(running)
                for attempt, work in running:
                    if work:
                        work.wait()
                    attempt.check_results()
                    attempt.check_outside()
                running.clear()
            if gloo_can(name, case):
                control = Attempt(call, case, rank).run(gloo)
                if name != "reduce" or rank == case.root:  # Gloo leaves partial sums on the other ranks
                    control.check_results()
                counts["also with Gloo"] += 1
        except BaseException as error:
            raise AssertionError(f"call {number} of seed {seed}: {name}, {case}") from error
    return dict(counts)


@pytest.mark.parametrize(("size", "shared_memory"), [(2, "on"), (3, "on"), (2, "off"), (3, "off")])
@pytest.mark.scales("torch")
def test_random_calls(size, shared_memory):
    seed, count = 2 * size + (shared_memory == "on"), 2500 if is_long() else 100
    counts = run_ranks(
        size, lambda rank: make_calls(rank, size, seed, count), {"TUTTI_SHM": shared_memory}, limit=600
    )[0]
    print(counts)
    assert min(counts["invalid"], counts["also with Gloo"]) > count / 5
