"""Tests each promise of docs/reference/guarantees.md, for each call of the backend, on each path."""

import concurrent.futures
import contextlib
import dataclasses
import functools
import os
import re
import signal
import threading
import time

import pytest
import torch
from calls import CALLS, DAMAGES, SPLIT, Attempt, Case, Guarded
from programs import ROOT
from ranks import (
    ON_FAKE_DEVICE,
    PATIENCE,
    PROCESSES,
    in_forked_child,
    over_mpi,
    run_ranks,
    seconds,
    set_timeout,
)
from torch import distributed
from torch.distributed import DistBackendError, ReduceOp

PATHS = {"shared memory": {}, "TCP": {"TUTTI_SHM": "off"}, "device": ON_FAKE_DEVICE}
# Groups whose members change never use these.
MPI_PATHS = {
    "Open MPI": over_mpi("openmpi"),
    "Open MPI on TCP": over_mpi("openmpi-tcp"),
    "Open MPI on UCX": over_mpi("openmpi-ucx"),
    "MPICH": over_mpi("mpich"),
    "Open MPI and shared memory": {"TUTTI_TEST_MPI": "openmpi"},
    "Open MPI on hosts": {"TUTTI_TEST_MPI": "hosts"},
    "Open MPI alone on hosts": {"TUTTI_TEST_MPI": "hosts", "TUTTI_TCP": "off"},
}
ALL_PATHS = PATHS | MPI_PATHS
SIZE = 3
LAST = SIZE - 1
LONG = (8_001, 3)  # too long for the paths of short calls
HUGE = (1 << 23,)  # too long for the buffers of a socket, so that a send cannot complete without its receiver
PROMISES = {}
ROWS = CALLS | {"split": SPLIT}
# These learn only at their time limit that another rank has died or aborted.
WAIT_FOR_TIME_LIMIT = (CALLS["monitoredBarrier"], SPLIT)


def promise(*kinds, killed=()):
    """Adds a column for the calls of these kinds.

    Its function gets the rank, some calls, and a barrier that does not use tutti.
    """

    def add(function):
        PROMISES[function.__name__] = (function, kinds, killed)
        return function

    return add


WITH_HANDLE = ("collective", "sparse", "message")
WITH_DATA = (*WITH_HANDLE, "blocking")
ALL = (*WITH_DATA, "barrier")


def world():
    return distributed.group.WORLD


@promise(*ALL)
def right_values(rank, calls, _):
    for call in calls:
        cases = [
            Case(),
            Case(shape=LONG, root=LAST),
            Case(shape=(0, 2)),
            Case(dtype=torch.bfloat16, root=1),
            Case(dtype=torch.int16),
        ]
        if call.reduces:
            cases += [
                Case(dtype=torch.int64, op=ReduceOp.BXOR),
                Case(shape=(0,), dtype=torch.int16),
                Case(op=ReduceOp.MAX),
                Case(dtype=torch.int16, op=ReduceOp.AVG),
            ]
        if call is CALLS["allreduce operator"]:  # torch.distributed.all_reduce refuses complex products
            cases += [Case(dtype=dtype, op=ReduceOp.PRODUCT) for dtype in (torch.complex64, torch.complex128)]
        for case in cases:
            for layout in ("contiguous", "transposed"):
                Attempt(call, case, rank, lambda layout=layout: layout).run(world()).check_results()


@promise(*WITH_DATA)
def same_bits(rank, calls, _):
    """Sums of random numbers have the bits of the reference, and so the same ones on every rank and path."""
    for call in calls:
        for shape in ((5, 3), LONG):
            Attempt(call, Case(shape=shape, exact=False), rank).run(world()).check_results()


@promise(*WITH_DATA)
def nothing_written_outside(rank, calls, _):
    for call in calls:
        for case in (Case(shape=(7,), dtype=torch.uint8), Case(shape=LONG, dtype=torch.float16)):
            for layout in Guarded.LAYOUTS:
                Attempt(call, case, rank, lambda layout=layout: layout).run(world()).check_outside()


@promise(*WITH_DATA)
def invalid_arguments_refused(rank, calls, _):
    """The call itself raises, before anything is sent or written, and the group remains usable."""
    for call in calls:
        for name, damage in DAMAGES.items():
            attempt = Attempt(call, Case(), rank)
            if damage(attempt):
                with pytest.raises((ValueError, RuntimeError)):
                    attempt.start(world())
                    pytest.fail(f"{name} was accepted")
                attempt.check_untouched()
        Attempt(call, Case(), rank).run(world()).check_results()


def check_disagreement(rank, call, barrier, usual=Case(), **of_last_rank):  # noqa: B008
    group = set_timeout(distributed.new_group(), PATIENCE)
    attempt = Attempt(call, dataclasses.replace(usual, **of_last_rank) if rank == LAST else usual, rank)
    if call.kind == "message" and not attempt.outputs:
        attempt.run(group)  # only the receiver can notice
    else:
        with pytest.raises(DistBackendError, match=r"instead|expect|differ|same size"):
            attempt.run(group)
    attempt.check_outside()
    barrier.wait(PATIENCE)
    distributed.destroy_process_group(group)


@promise(*WITH_DATA)
def other_sizes_reported(rank, calls, barrier):
    for call in calls:
        # The message is longer than its receiver expects, whichever end the last rank is.
        check_disagreement(rank, call, barrier, shape=(4, 3) if call is CALLS["send"] else (6, 3))


@promise(*WITH_DATA)
def other_types_reported(rank, calls, barrier):
    for call in calls:
        check_disagreement(rank, call, barrier, dtype=torch.int32)  # as many bytes as float32


@promise("collective", "blocking")
def other_arguments_reported(rank, calls, barrier):
    for call in calls:
        if call.rooted:
            check_disagreement(rank, call, barrier, Case(dtype=torch.int16), root=LAST)
        if call.reduces:
            check_disagreement(
                rank, call, barrier, Case(dtype=torch.int32, op=ReduceOp.BOR), op=ReduceOp.BAND
            )
        if call is CALLS["allreduce"]:  # both are custom ops
            check_disagreement(rank, call, barrier, Case(dtype=torch.int16), op=ReduceOp.MAX)
        # The last rank makes another call.
        group = set_timeout(distributed.new_group(), PATIENCE)
        with pytest.raises(DistBackendError, match="instead"):
            Attempt(CALLS["barrier"] if rank == LAST else call, Case(), rank).run(group)
        barrier.wait(PATIENCE)
        distributed.destroy_process_group(group)


@promise("collective", "sparse")
def disagreement_reported_without_wait(rank, calls, barrier):
    for call in calls:
        group = set_timeout(distributed.new_group(), PATIENCE)
        Attempt(call, Case(shape=(5 + rank, 3)), rank).start(group)
        with pytest.raises(DistBackendError, match="did not wait"):
            distributed.destroy_process_group(group)
        barrier.wait(PATIENCE)
        distributed.destroy_process_group(group)


def fail_without_last_rank(rank, call, group, text):
    """Makes a call that the last rank does not join. Returns how long it took to fail."""
    attempt = Attempt(
        call, Case(shape=HUGE, dtype=torch.int32) if call is CALLS["send"] and rank == 0 else Case(), rank
    )
    if rank != 0 and call.kind == "message":
        return 0
    start = time.monotonic()
    with pytest.raises(RuntimeError, match=text):
        attempt.run(group)
    return time.monotonic() - start


def side_by_side(function, *lists):
    with concurrent.futures.ThreadPoolExecutor(len(lists[0])) as threads:
        return list(threads.map(function, *lists))


@promise(*ALL, killed=[LAST])
def dead_rank_named(rank, calls, barrier):
    groups = [distributed.new_group() for _ in calls]
    barrier.wait(PATIENCE)
    if rank == LAST:
        os.kill(os.getpid(), signal.SIGKILL)

    def check(call, group):
        text = f"[Rr]ank {LAST}"
        if call in WAIT_FOR_TIME_LIMIT:
            set_timeout(group, 1)
        if call is SPLIT:  # the error counts in the new group, where the last two have changed places
            text = f"waiting for ranks? {LAST - 1}" if rank == 0 else "rank"
        if call is CALLS["monitoredBarrier"]:  # only rank 0 knows who is missing
            text = text if rank == 0 else "rank 0 names"
        if call is CALLS["recvAnysource"] and rank != 0:  # it fails when nobody is left who could send
            distributed.destroy_process_group(group)
        assert fail_without_last_rank(rank, call, group, text) < PATIENCE

    side_by_side(check, calls, groups)


def check_time_limit(rank, calls, barrier, prepare):
    groups = [distributed.new_group() for _ in calls]
    earlier = []

    def check(call, group):
        earlier.append(prepare(group))
        # The first rank whose limit passes tells the others.
        assert (
            fail_without_last_rank(rank, call, set_timeout(group, 0.3), "timeout|timed out|in 300 ms")
            < PATIENCE / 2
        )

    if rank != LAST:
        side_by_side(check, calls, groups)
    barrier.wait()  # rank 0 needs seconds to prepare its HUGE message; run_ranks() limits the wait
    if rank == LAST:
        distributed.destroy_process_group()
    barrier.wait(PATIENCE)
    for work in filter(None, earlier):  # otherwise the end of the group reports their errors
        with pytest.raises(DistBackendError):
            work.wait()


@promise(*ALL)
def time_limit_kept(rank, calls, barrier):
    check_time_limit(rank, calls, barrier, lambda _: None)


@promise(*ALL)
def time_limit_kept_in_queue(rank, calls, barrier):
    """The call waits behind an operation with a much longer limit."""
    check_time_limit(
        rank, calls, barrier, lambda group: distributed.barrier(set_timeout(group, 60), async_op=True)
    )


@promise(*ALL)
def abort_ends_the_call(rank, calls, barrier):
    """The last rank never comes. A second thread of rank 0 aborts, before the call or during it."""
    for call in calls:
        group = distributed.new_group()
        barrier.wait(PATIENCE)
        aborter = threading.Timer(0.005, group.abort if rank == 0 else lambda: None)
        aborter.start()
        if rank == 0 or (rank != LAST and call not in WAIT_FOR_TIME_LIMIT):
            assert fail_without_last_rank(rank, call, group, "abort") < PATIENCE
        aborter.join()
        barrier.wait(PATIENCE)
        distributed.destroy_process_group(group)
    distributed.barrier()


@promise(*WITH_HANDLE)
def nothing_lost_after_timed_wait(rank, calls, barrier):
    """A wait with a limit fails on rank 0. Then several threads wait at once, and each finds the result."""
    for call in calls:
        attempt = Attempt(call, Case(shape=LONG, root=LAST), rank, lambda: "with gaps")
        if rank != 0:
            barrier.wait(PATIENCE)
        work = attempt.start(world())
        if rank == 0:
            if call is not CALLS["send"]:  # a send may be complete before it is received
                with pytest.raises(RuntimeError):
                    work.wait(seconds(0.002))
                assert not work.is_completed()
            barrier.wait(PATIENCE)

        def finish(polls, work=work, attempt=attempt):
            while polls and not work.is_completed():
                time.sleep(0)
            work.wait()
            attempt.check_results()

        if work:
            side_by_side(finish, [False, False, True])


@promise(*WITH_HANDLE)
def nothing_lost_with_released_handle(rank, calls, barrier):
    """Rank 0 releases its handle before the others begin.

    A collective or send continues; a receive leaves its message to the next.
    """
    for call in calls:
        attempt = Attempt(call, Case(shape=LONG, root=LAST), rank, lambda: "with gaps")
        if rank == 0:
            attempt.start(world())
        barrier.wait(PATIENCE)
        if rank != 0 or (call.kind == "message" and attempt.outputs):
            attempt.run(world())
        distributed.barrier()
        attempt.check_results()


@promise(*ALL)
def forked_child_refused(rank, calls, _):
    def child(work):
        for call in calls:
            attempt = Attempt(call, Case(), rank)
            with pytest.raises(DistBackendError, match="fork"):
                attempt.start(world())
            attempt.check_untouched()
        for use in [use for each in work if each for use in (each.wait, each.is_completed)]:
            with pytest.raises(DistBackendError, match="fork"):
                use()
        work.clear()
        distributed.destroy_process_group()

    attempts = [Attempt(call, Case(seed=1), rank) for call in calls]
    works = [attempt.start(world()) for attempt in attempts]
    if rank == 0:
        in_forked_child(functools.partial(child, works))
    for attempt, work in zip(attempts, works, strict=True):
        if work:
            work.wait()
        attempt.check_results()
    for call in calls:
        Attempt(call, Case(seed=2), rank).run(world()).check_results()


UNTYPED = (
    "a message is only bytes, so its receiver notices another size but not another type; as with Gloo and MPI"
)
EXPECTED_FAILURES = {("other_types_reported", name): UNTYPED for name in ("send", "recv", "recvAnysource")}


def rows_of(column, path):
    """Sparse tensors must be on the CPU."""
    return [
        name
        for name, call in ROWS.items()
        if call.kind in PROMISES[column][1] and (call.kind, path) != ("sparse", "device")
    ]


def run_cells(column, names, path):
    function, _, killed = PROMISES[column]
    barrier = PROCESSES.Barrier(SIZE)
    run_ranks(
        SIZE,
        lambda rank: function(rank, [ROWS[name] for name in names], barrier),
        ALL_PATHS[path],
        killed,
        limit=3 * PATIENCE,
    )


@functools.cache
def error_of_column(column, path):
    """Tries all cells of a column in the same processes, which is much faster than one by one."""
    try:
        run_cells(
            column, [name for name in rows_of(column, path) if (column, name) not in EXPECTED_FAILURES], path
        )
    except AssertionError as error:
        return str(error)
    return None


def marks_of(column, path):
    """The normal tier has three columns on one path of MPI."""
    is_normal = path in PATHS or (
        path == "Open MPI" and column in ("same_bits", "dead_rank_named", "forked_child_refused")
    )
    return [pytest.mark.long("torch-mpi")] * (not is_normal) + [pytest.mark.root] * ("hosts" in path)


def cells():
    for column in PROMISES:
        for path in ALL_PATHS:
            for name in rows_of(column, path):
                reason = EXPECTED_FAILURES.get((column, name))
                expected = [pytest.mark.xfail(reason=reason, strict=True)] if reason else []
                yield pytest.param(column, name, path, marks=marks_of(column, path) + expected)


@pytest.mark.parametrize(("column", "name", "path"), list(cells()))
def test_cell(column, name, path):
    if (column, name) in EXPECTED_FAILURES or error_of_column(column, path):
        run_cells(column, [name], path)


@pytest.mark.parametrize(
    ("column", "path"),
    [pytest.param(column, path, marks=marks_of(column, path)) for column in PROMISES for path in ALL_PATHS],
)
def test_column(column, path):
    """Finds what fails only after other calls, or only sometimes."""
    if error := error_of_column(column, path):
        pytest.fail(error)


def test_every_call_has_a_row():
    header = (ROOT / "bridges/torch/backend.hpp").read_text()
    overrides = set(re.findall(r"(\w+)\([^()]*\)\s*(?:const\s+)?override", header))
    without_peers = {
        "Backend",
        "getBackendName",
        "getBackendOptions",
        "setTimeout",
        "setSequenceNumberForGroup",
        "getSequenceNumberForGroup",
        "supportsSplitting",
        "supportsReconfigure",
        "get_reconfigure_handle",
    }
    # abort() is a column. shutdown() is a part of several, and of promises_test.py.
    # reconfigure_test.py has the row of reconfigure().
    assert overrides - without_peers - {"abort", "shutdown", "reconfigure"} == {
        name.split()[0] for name in ROWS
    }


def test_receive_into_a_larger_tensor():
    def body(rank):
        for layout in Guarded.LAYOUTS if rank else ():
            tensor = Guarded(torch.full((3, 2), 7.0), layout)
            distributed.recv(tensor.tensor, 0)
            assert tensor.tensor.flatten().tolist() == [0, 1, 2, 7, 7, 7] and tensor.is_unchanged_outside()
        for _ in () if rank else Guarded.LAYOUTS:
            distributed.send(torch.arange(3.0), 1)
        with (
            pytest.raises(DistBackendError, match="3 bytes.* same type") if rank else contextlib.nullcontext()
        ):
            distributed.recv(torch.zeros(2), 0) if rank else distributed.send(
                torch.ones(3, dtype=torch.uint8), 1
            )

    run_ranks(2, body)


@pytest.mark.parametrize("size", [1, 2])
def test_messages_to_the_own_rank(size):
    def body(rank):
        received = torch.zeros(size, 100_000)
        sent = [torch.full((100_000,), 10.0 * rank + peer) for peer in range(size)]
        operations = [
            distributed.P2POp(call, tensors[peer], peer)
            for call, tensors in ((distributed.irecv, received), (distributed.isend, sent))
            for peer in range(size)
        ]
        for work in distributed.batch_isend_irecv(operations):
            work.wait()
        assert [row.unique().item() for row in received] == [10 * peer + rank for peer in range(size)]

    run_ranks(size, body)


@pytest.mark.xfail(
    reason="all_to_all_single with sizes and without are different collectives, even if the sizes are equal",
    strict=True,
)
def test_sizes_of_all_to_all_on_one_rank_only():
    def body(rank):
        sizes = [1, 1] if rank else None
        distributed.all_to_all_single(torch.zeros(2), torch.ones(2), sizes, sizes)

    run_ranks(2, body)
