"""Groups whose members change.

A *member* is the number of a process, which stays the same while its rank changes.
"""

import concurrent.futures
import contextlib
import io
import os
import pathlib
import runpy
import signal
import sys
import threading
import time

import pytest
import torch
from backend_guarantees_test import PATHS, right_values
from calls import CALLS
from programs import ROOT
from ranks import PATIENCE, PROCESSES, in_forked_child, run_ranks, seconds, tensor_device, wait_until
from torch import distributed, nn
from torch.distributed import DistBackendError
from torch.nn.parallel import DistributedDataParallel

import tutti_torch

pytestmark = pytest.mark.skipif(
    not hasattr(distributed, "_reconfigure"), reason="this version of PyTorch cannot reconfigure groups"
)
torch.optim.SGD([torch.zeros(1)])  # the first optimizer imports much, which each rank would repeat
on_all_paths = pytest.mark.parametrize("path", PATHS)


class Member:
    """Replaces the default group by one without members, in which each process claims to be rank 0 of 1."""

    def __init__(self, number, folder):
        self.number, self._store = number, distributed.FileStore(str(folder / "store"), -1)
        distributed.destroy_process_group()
        distributed.init_process_group(
            "tutti", store=self._store, rank=0, world_size=1, enable_reconfigure=True, timeout=seconds(60)
        )
        self._store.set(f"handle {number}", distributed._get_reconfigure_handle())

    def handles(self, members):
        return [self._store.get(f"handle {member}").decode() for member in members]

    def regroup(self, uuid, members, limit=PATIENCE):
        distributed._reconfigure(uuid, self.handles(members), timeout=seconds(limit)).wait()

    def check(self, members):
        """The group must have these members, in this order."""
        assert (distributed.get_rank(), distributed.get_world_size()) == (
            members.index(self.number),
            len(members),
        )
        found = torch.empty(len(members), device=tensor_device())
        distributed.all_gather_into_tensor(found, torch.tensor([float(self.number)]).to(tensor_device()))
        assert found.cpu().tolist() == members

    def regroup_and_check(self, uuid, members):
        self.regroup(uuid, members)
        self.check(members)


@pytest.fixture
def run_members(tmp_path):
    def run(count, body, path="shared memory", killed=()):
        started = PROCESSES.Barrier(count)

        def start(number):
            started.wait(PATIENCE)  # all have formed the group of run_ranks()
            return body(Member(number, tmp_path))

        return run_ranks(count, start, PATHS[path], killed, limit=3 * PATIENCE)

    return run


@on_all_paths
@pytest.mark.parametrize("victim", [0, 2])
def test_shrink_after_a_kill(run_members, path, victim):
    has_checked = PROCESSES.Barrier(3)

    def body(member):
        member.regroup_and_check(1, [0, 1, 2])
        has_checked.wait(PATIENCE)
        if member.number == victim:
            os.kill(os.getpid(), signal.SIGKILL)
        with pytest.raises(DistBackendError, match="rank"):
            distributed.barrier()
        member.regroup_and_check(2, [each for each in range(3) if each != victim])

    run_members(3, body, path, killed=[victim])


@on_all_paths
def test_newcomer_takes_part_in_every_call(run_members, path):
    def body(member):
        if member.number != 2:
            member.regroup_and_check(1, [0, 1])
            distributed.group.WORLD.monitored_barrier(seconds(PATIENCE))
        member.regroup_and_check(2, [2, 0, 1])
        assert distributed.group.WORLD._get_sequence_number_for_group() == 1
        right_values(
            distributed.get_rank(),
            [call for call in CALLS.values() if (call.kind, path) != ("sparse", "device")],
            None,
        )

    run_members(3, body, path)


def test_order_of_ranks(run_members):
    def body(member):
        member.regroup_and_check(1, [0, 1, 2])
        older = distributed.new_group()  # it keeps its ranks, and must not become the default of the operator
        member.regroup_and_check(2, [1, 2, 0])
        distributed._reconfigure(3, set(member.handles(range(3)))).wait()
        member.check(sorted(range(3), key=lambda each: member.handles([each])))
        # Two groups may have the same uuid.
        member.regroup_and_check(4, [0] if member.number == 0 else [2, 1])
        torch.ops.tutti.all_reduce_(total := torch.ones(1))
        distributed.all_reduce(older_total := torch.ones(1), group=older)
        return total.item(), older_total.item()

    assert run_members(3, body) == [(1, 3), (2, 3), (2, 3)]


@on_all_paths
def test_pending_operations_fail(run_members, path):
    """Member 2 stays alive, but makes no call.

    Member 0 hangs in asynchronous calls, and a thread of member 1 in a blocking one.
    """
    has_checked, has_ended = PROCESSES.Barrier(3), PROCESSES.Barrier(3)

    def body(member):
        member.regroup_and_check(1, [0, 1, 2])
        has_checked.wait(PATIENCE)
        tensor, start = torch.ones(1).to(tensor_device()), time.monotonic()
        with concurrent.futures.ThreadPoolExecutor(1) as thread:
            waits = []
            if member.number == 0:
                waits = [
                    work.wait
                    for work in (
                        distributed.all_reduce(tensor, async_op=True),
                        distributed.barrier(async_op=True),
                        distributed.irecv(tensor.clone(), 2),
                    )
                ]
            elif member.number == 1:
                blocked = thread.submit(distributed.all_reduce, tensor)
                with pytest.raises(concurrent.futures.TimeoutError):
                    blocked.result(0.2)
                waits = [blocked.result]
            has_checked.wait(PATIENCE)
            if member.number != 2:
                member.regroup_and_check(2, [1, 0])
            for wait in waits:
                with pytest.raises(
                    DistBackendError, match=r"abort|before destroy_process_group or reconfigure"
                ):
                    wait()
        assert time.monotonic() - start < PATIENCE  # the timeout of the group is longer
        has_ended.wait(PATIENCE)
        member.regroup_and_check(3, [0, 1, 2])

    run_members(3, body, path)


@pytest.mark.parametrize("members", [[0, 1, 2], [2, 0, 1]], ids=["last rank", "rank 0"])
def test_member_that_never_comes(run_members, members):
    def body(member):
        if member.number == 2:
            return
        member.regroup_and_check(1, [0, 1])
        start = time.monotonic()
        with pytest.raises(DistBackendError, match="timeout.* s waiting for|rank 0"):
            member.regroup(2, members, limit=0.3)
        assert time.monotonic() - start < PATIENCE
        with pytest.raises(DistBackendError, match="no members; call reconfigure"):
            distributed.barrier()
        member.regroup_and_check(3, [1, 0])

    run_members(3, body)


def test_abort_and_ctrl_c_end_the_wait_for_members(run_members):
    """Member 0 waits as rank 0, which listens for the others, and member 1 as rank 1, which polls
    the store."""

    def body(member):
        def wait_for_absent_member(uuid):
            handles = ["tutti:absent"]
            handles.insert(member.number, distributed._get_reconfigure_handle())
            distributed._reconfigure(uuid, handles, timeout=seconds(PATIENCE))

        start = time.monotonic()
        with concurrent.futures.ThreadPoolExecutor(1) as thread:
            call = thread.submit(wait_for_absent_member, 1)
            # Repeated, since an abort() before the call does not apply to it.
            while concurrent.futures.wait([call], 0.2).not_done:
                distributed.group.WORLD.abort()
        with pytest.raises(DistBackendError, match="aborted or shut down while its members met"):
            call.result()
        with pytest.raises(KeyboardInterrupt):
            threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGINT)).start()
            wait_for_absent_member(2)
        assert time.monotonic() - start < PATIENCE
        with pytest.raises(DistBackendError, match="no members; call reconfigure"):
            distributed.barrier()
        member.regroup_and_check(3, [1, 0])

    run_members(2, body)


def test_different_lists_form_no_group(run_members):
    def body(member):
        if member.number != 1:
            with pytest.raises(DistBackendError, match="timeout"):
                member.regroup(1, [0, 1] if member.number == 0 else [0, 2], limit=0.3)

    run_members(3, body)


def test_refusals(run_members):
    def body(member):
        assert distributed._supports_reconfigure()
        with pytest.raises(DistBackendError, match="no members; call reconfigure"):
            distributed.barrier()
        member.regroup(1, [0, 1])
        own, other = member.handles([member.number, 1 - member.number])
        for uuid, handles, text in [
            (1, [own], "already used"),
            (2, [other], "lack that of this process"),
            (2, [], "lack that"),
            (2, [own, own], "appears twice"),
            (2, [own, "gloo:0"], "not a handle"),
        ]:
            with pytest.raises(ValueError, match=text):
                distributed._reconfigure(uuid, handles)

        def child():
            with pytest.raises(DistBackendError, match="fork"):
                distributed._reconfigure(2, [own])

        in_forked_child(child)
        member.check([0, 1])
        group = distributed.group.WORLD
        distributed.destroy_process_group()
        with pytest.raises(DistBackendError, match="shut down"):
            distributed._reconfigure(2, [own], group)

    run_members(2, body)


def test_group_that_began_with_members_and_was_aborted():
    def body(rank):
        distributed.all_gather_object(handles := [None, None], distributed._get_reconfigure_handle())
        has_handles.wait(PATIENCE)
        distributed.group.WORLD.abort()
        distributed._reconfigure(1, handles[::-1]).wait()
        distributed.broadcast(first := torch.tensor(rank), 0)
        return distributed.get_rank(), first.item()

    has_handles = PROCESSES.Barrier(2)
    assert run_ranks(2, body) == [(1, 1), (0, 1)]


@on_all_paths
def test_resources_do_not_grow(run_members, path):
    """Nothing separates a collective from the next reconfigure(), so this also finds a fast rank that makes a
    slow one fail."""

    def in_use():
        mappings = pathlib.Path("/proc/self/maps").read_text().splitlines()
        return (
            len(os.listdir("/proc/self/fd")),
            len(os.listdir("/proc/self/task")),
            sum(line.split()[1].endswith("s") for line in mappings),
        )

    def body(member):
        for generation in range(32):
            member.regroup_and_check(generation, [(generation + each) % 3 for each in range(3)])
            distributed.all_reduce(
                total := torch.ones(1).to(tensor_device()), async_op=True
            ).get_future().wait()
            assert total.item() == 3
            if generation in (1, 31):
                # Connections are made on first use, so their number varies.
                member.regroup(100 + generation, [member.number])
                if generation == 1:
                    before = in_use()
        # Workers end by themselves.
        wait_until(lambda: all(now <= then for now, then in zip(in_use(), before, strict=True)))

    run_members(3, body, path)


@pytest.mark.parametrize("carries_residuals", [False, True])
def test_compress_after_a_change(run_members, carries_residuals):
    """The codec sends the largest value of a gradient, and keeps the rest as its residual."""

    def wrap(module):
        model = DistributedDataParallel(module)
        return model, tutti_torch.compress(model, "topk:density=0.01")

    def average(model, gradient):
        model.zero_grad()
        model(torch.tensor(gradient)).sum().backward()
        return model.module.weight.grad[0]

    def body(member):
        module, sent, state = nn.Linear(4, 1, bias=False), torch.zeros(4), [None]
        if member.number != 2:
            member.regroup(1, [0, 1])
            model, compression = wrap(module)
            sent = average(model, [8.0, 4, 2, 1]).clone()
            state = [compression.state_dict()]
        member.regroup(2, [0, 1, 2])
        if member.number != 2:
            with pytest.raises(DistBackendError, match=r"reconfigured since.*compress\(\)"):
                compression.state_dict()
        model, compression = wrap(module)
        distributed.broadcast(sent, 0)
        if carries_residuals:
            distributed.broadcast_object_list(state, 0)
            compression.load_state_dict(state[0], strict=False)
        assert sent.tolist() != [8, 4, 2, 1]
        later = sum(average(model, [0.0] * 4).clone() for _ in range(8))
        torch.testing.assert_close(sent + later, torch.tensor([8.0, 4, 2, 1]) if carries_residuals else sent)

    run_members(3, body)


def test_synchronize_ends_with_its_generation(run_members):
    """Member 2 stays alive, but takes no step.

    So the others have an exchange in flight that cannot complete.
    """
    has_stepped, has_ended = PROCESSES.Barrier(3), PROCESSES.Barrier(3)

    def begin(model, method):
        nn.init.zeros_(model.weight)
        # An earlier optimizer has the hooks of its synchronize().
        optimizer = torch.optim.SGD(model.parameters(), lr=1)
        sync = tutti_torch.synchronize(model, optimizer, method)
        assert not list(sync.batches([]))  # it starts the run
        return optimizer, sync

    def take_steps(model, optimizer, gradient):
        for _ in range(4):
            optimizer.zero_grad()
            model(torch.tensor([gradient])).backward()
            optimizer.step()

    def body(member):
        model = nn.Linear(1, 1, bias=False)
        member.regroup(1, [0, 1, 2])
        optimizer, sync = begin(model, "local:period=4:delay=3")
        if member.number != 2:
            take_steps(model, optimizer, 1.0)
        has_stepped.wait(PATIENCE)
        if member.number != 2:
            member.regroup(2, [1, 0])
            with pytest.raises(DistBackendError, match="reconfigured since"):
                sync.finish()
            optimizer, sync = begin(model, "local:period=8")
            take_steps(model, optimizer, 1.0 + member.number)
            sync.finish()
            member.regroup_and_check(3, [0, 1])
        has_ended.wait(PATIENCE)  # the timeout of the group is longer
        return model.weight.item()

    assert run_members(3, body) == [-6, -6, 0]


def test_example(tmp_path):
    has_left = PROCESSES.Barrier(3)

    def body(number):
        distributed.destroy_process_group()
        has_left.wait(PATIENCE)
        sys.argv = ["", str(tmp_path / "store"), *(["--die"] if number == 2 else [])]
        torch.manual_seed(number)
        with contextlib.redirect_stdout(io.StringIO()) as output:
            runpy.run_path(str(ROOT / "examples/pytorch/reconfigure.py"))
        return output.getvalue()

    for output in run_ranks(3, body, killed=[2], limit=3 * PATIENCE)[:2]:
        assert (
            output.count("regrouping after step") == 1
            and "2 ranks have finished; the first weight is 1.00" in output
        )
