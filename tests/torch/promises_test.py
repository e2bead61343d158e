"""Promises that are not about one call, and so have no column in backend_guarantees_test.py: callbacks,
shutdown, forks and saved state."""

import concurrent.futures
import contextlib
import copy
import gc
import io
import json
import os
import pathlib
import random
import signal
import subprocess
import sys
import threading
import time

import pytest
import torch
from calls import Guarded
from ranks import PATIENCE, PROCESSES, in_forked_child, join, run_ranks, seconds, set_timeout, wait_until
from torch import distributed, nn
from torch.distributed import DistBackendError, ReduceOp, checkpoint
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook, quantization_hooks
from torch.nn.parallel import DistributedDataParallel

import tutti_torch

torch.optim.SGD([torch.zeros(1)])  # the first optimizer imports much, which each rank would repeat


def start_sum(value):
    return distributed.all_reduce(torch.full((1,), float(value)), async_op=True)


def create_model(width=64, layers=2, **options):
    torch.manual_seed(0)
    return DistributedDataParallel(
        nn.Sequential(nn.Linear(16, width), *(nn.Linear(width, width) for _ in range(layers - 1))), **options
    )


def train(model, steps):
    """Returns the parameters after these steps."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in steps:
        inputs = torch.randn(
            8, 16, generator=torch.Generator().manual_seed(10 * step + distributed.get_rank())
        )
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


# ---- Arguments


def test_a_handle_knows_its_number_and_its_timeout():
    def body(rank):
        for group, limit in (distributed.group.WORLD, 60), (distributed.new_group(timeout=seconds(70)), 70):
            before = group._get_sequence_number_for_group()
            blocking = distributed.AllreduceOptions()
            blocking.asyncOp = False
            blocking.timeout = seconds(80)
            works = [
                group.allreduce([torch.ones(3)], blocking),
                distributed.all_reduce(torch.ones(3), group=group, async_op=True),
                (distributed.isend if rank else distributed.irecv)(torch.ones(1), 1 - rank, group),
                distributed.barrier(group, async_op=True),
            ]
            for work in works:
                work.wait()
            assert [work._get_sequence_number() - before for work in works] == [1, 2, 2, 3]
            if hasattr(works[0], "timeout"):
                assert [work.timeout for work in works] == [seconds(80), *[seconds(limit)] * 3]

    run_ranks(2, body)


def test_sizes_of_all_to_all():
    def body(rank):
        for output, sizes in (
            (2, ()),
            (16, ()),
            (8, ([-1, 9], [4, 4])),
            (8, ([4, 4], [9, -1])),
            (8, ([1 << 62] * 2, [4, 4])),
            (2, (None, [4, 4])),
            (8, ([8], [8])),
        ):
            memory = Guarded(torch.zeros(output))
            with pytest.raises(ValueError, match="all_to_all_single"):
                distributed.all_to_all_single(memory.tensor, torch.ones(8), *sizes, async_op=True)
            assert memory.is_unchanged()
        output = torch.zeros(2 + 4 * rank)
        distributed.all_to_all_single(output, torch.arange(4.0), input_split_sizes=[1, 3])
        assert output.tolist() == [[0, 0], [1, 2, 3, 1, 2, 3]][rank]

    run_ranks(2, body)


def test_tensors_that_share_memory():
    def body(rank):
        tensor = torch.arange(4.0) + 4 * rank
        distributed.all_to_all_single(tensor, tensor)
        assert tensor.tolist() == [[0, 1, 4, 5], [2, 3, 6, 7]][rank]
        for start in (0, 1, 2):  # in place on one rank, or on none
            tensor = torch.arange(4.0) + rank
            distributed.all_gather_into_tensor(tensor, tensor[start : start + 2])
            assert tensor.tolist() == [start, start + 1, start + 1, start + 2]
            tensor = torch.arange(4.0)
            distributed.reduce_scatter_tensor(tensor[start : start + 2], tensor)
            assert tensor[start : start + 2].tolist() == [4 * rank, 4 * rank + 2]
        tensor = torch.zeros(3) if rank else torch.ones(1).expand(3)  # the root only reads
        distributed.broadcast(tensor, 0)
        assert tensor.all()
        for strides in ((1, 1), (4, 2)):
            with pytest.raises(ValueError, match="share their memory"):
                distributed.all_reduce(torch.zeros(20).as_strided((3, 3), strides))
        distributed.all_reduce(tensor := torch.ones(20).as_strided((3, 2), (2, 3)))  # interleaved, but apart
        assert (tensor == 2).all()

    run_ranks(2, body)


@pytest.mark.parametrize("view", [torch.conj, torch._neg_view])
def test_views_whose_memory_has_other_values(view):
    def body(rank):
        group = distributed.group.WORLD
        values = torch.tensor([1 + 2j, 3 - 4j])

        def own(values):  # a view on rank 1 only
            return view(view(values).clone()) if rank else values.clone()

        group.allreduce([tensor := own(values)]).wait()
        assert torch.equal(tensor, 2 * values)
        for root in (0, 1):
            group.broadcast(tensor := own(values * (rank == root)), root).wait()
            assert torch.equal(tensor, values)
            tensor = own(values * (rank == root))
            (group.send if rank == root else group.recv)([tensor], 1 - rank, 0).wait()
            assert torch.equal(tensor, values)
        for each in (group, distributed.new_group(backend="gloo")):  # Gloo can still read such views
            each.broadcast(tensor := own(values * rank), 1).wait()
            assert torch.equal(tensor, values)

    run_ranks(2, body)


def test_lists_and_sparse_tensors_of_peers():
    def body(rank):
        with pytest.raises(ValueError, match="expected 1 tensor"):
            distributed.group.WORLD.broadcast([torch.ones(1), torch.ones(1)])
        with pytest.raises(ValueError, match="outside its shape"):
            distributed.all_reduce(torch.sparse_coo_tensor([[9 * rank]], [1.0], (5,), check_invariants=False))
        distributed.all_reduce(tensor := torch.tensor([30_000], dtype=torch.int16), ReduceOp.AVG)
        assert tensor.item() == 30_000
        tensors = [torch.ones(2) for _ in range(2 + rank)]
        with pytest.raises(DistBackendError, match="tensors"):
            distributed.group.WORLD.allreduce_coalesced(tensors).wait()
        assert (tensors[0] == 1).all()

    run_ranks(2, body)


# ---- Callbacks


def add_hook(model, name):
    if name == "powersgd":
        model.register_comm_hook(
            powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2), powerSGD_hook.powerSGD_hook
        )
    else:
        model.register_comm_hook(None, quantization_hooks.quantization_pertensor_hook)
    return model


@pytest.mark.parametrize("hook", ["powersgd", "quantization"])
def test_hooks_of_pytorch_with_several_buckets(hook):
    first, second = run_ranks(
        2, lambda _: train(add_hook(create_model(layers=6, bucket_cap_mb=0.01), hook), range(12)).tolist()
    )
    assert first == second and torch.tensor(first).isfinite().all()


@pytest.mark.parametrize("all_started_first", [False, True])
def test_callbacks_keep_the_order_of_operations(all_started_first):
    """All operations have the same size, so a different order would give wrong sums rather than an error."""

    def body(rank):
        delays = random.Random(rank)

        def dawdle():  # makes a callback run inside then() on some ranks, and later on others
            time.sleep(delays.choice([0, 0, 0.002]))

        def callback(value, depth):
            def run(future):
                assert future.value()[0].item() == 3 * value
                dawdle()
                if depth == 0:
                    distributed.all_reduce(tensor := torch.full((1,), value + 0.5))
                    assert tensor.item() == 3 * value + 1.5
                else:
                    start_sum(value + 1000).get_future().then(callback(value + 1000, depth - 1)).wait()

            return run

        works = map(start_sum, range(40))
        futures = []
        for value, work in enumerate(list(works) if all_started_first else works):
            future = work.get_future()
            dawdle()
            futures.append(future.then(callback(value, value % 3)))
        torch.futures.wait_all(futures)

    run_ranks(3, body)


@pytest.mark.parametrize("wait", ["handle", "new future", "old future"])
def test_callback_waits_for_its_own_and_a_later_operation(wait):
    attached = PROCESSES.Event()

    def body(rank):
        if rank == 1:
            attached.wait(PATIENCE)
            return [start_sum(value).wait() for value in (1, 2)]
        first = start_sum(1)
        done = first.get_future().then(
            lambda _: (first.wait(), (later.get_future() if wait == "new future" else awaited).wait())
        )
        later = start_sum(2)
        awaited = later.get_future() if wait == "old future" else later
        attached.set()
        done.wait()
        return later.result()[0].item()

    assert run_ranks(2, body, limit=PATIENCE)[0] == 4


def test_wait_returns_after_the_callbacks():
    def body(_):
        for _ in range(50):
            work, seen = start_sum(1), []
            work.get_future().add_done_callback(seen.append)
            work.wait()
            assert seen and work.get_future().done()

    run_ranks(2, body)


def test_callback_that_never_returns_blocks_nothing_for_ever():
    attached = PROCESSES.Event()

    def body(rank):
        if rank == 1:
            attached.wait(PATIENCE)
            return start_sum(1).wait()
        set_timeout(distributed.group.WORLD, 1)
        work, released = start_sum(1), threading.Event()
        future = work.get_future().then(lambda _: released.wait(3 * PATIENCE))
        attached.set()
        work.wait()
        set_timeout(distributed.group.WORLD, 0.1)
        distributed.destroy_process_group()
        released.set()
        return future.wait()

    assert run_ranks(2, body, limit=PATIENCE)[0]


def test_callback_destroys_its_group():
    run_ranks(
        2,
        lambda _: start_sum(1).get_future().then(lambda _: distributed.destroy_process_group()).wait(),
        limit=PATIENCE,
    )


# ---- Messages, threads and shutdown


def test_released_receive_leaves_a_message_that_has_arrived_to_the_next():
    def body(rank):
        if rank == 0:
            distributed.barrier()
            return [distributed.send(torch.ones(3), 1, tag=tag) for tag in (1, 2)]
        tensor = torch.zeros(3, 2)[:, 0]
        work = distributed.irecv(tensor, 0, tag=1)
        distributed.barrier()
        distributed.recv(torch.zeros(3), 0, tag=2)
        del work
        distributed.recv(tensor.zero_(), 0, tag=1)
        return tensor.tolist()

    assert run_ranks(2, body, limit=PATIENCE)[1] == [1, 1, 1]


@pytest.mark.parametrize("keeps_handle", [False, True])
def test_shutdown_delivers_sends(keeps_handle):
    sent = PROCESSES.Event()

    def body(rank):
        compression = tutti_torch.compress(create_model(), "int8")  # must not keep the group open
        if rank == 0:
            work = [distributed.isend(torch.ones(1 << 23), 1)][:keeps_handle]
            sent.set()
            distributed.destroy_process_group()
            os.kill(os.getpid(), signal.SIGKILL)
            return work, compression
        sent.wait(PATIENCE)
        distributed.recv(received := torch.zeros(1 << 23), 0)
        return received.all().item()

    assert run_ranks(2, body, killed=[0])[1]


@pytest.mark.parametrize("wait", ["message", "other group", "polling"])
def test_callback_that_waits_lets_later_operations_pass(wait):
    attached = PROCESSES.Event()

    def body(rank):
        other, later = distributed.new_group(), threading.Event()
        exchanges = {
            "message": lambda: (
                distributed.send(torch.ones(1), 0) if rank else distributed.recv(torch.zeros(1), 1)
            ),
            "other group": lambda: distributed.barrier(other),
            "polling": lambda: wait_until(later.is_set),
        }
        if rank == 1:
            attached.wait(PATIENCE)
        future = distributed.barrier(async_op=True).get_future().then(lambda _: rank or exchanges[wait]())
        attached.set()
        distributed.all_reduce(torch.ones(1))
        later.set()
        if rank == 1:
            exchanges[wait]()
        future.wait()

    run_ranks(2, body, limit=PATIENCE)


def test_callback_keeps_a_place_after_waiting_for_a_later_operation():
    started, attached = PROCESSES.Event(), PROCESSES.Event()

    def body(rank):
        of_callback, of_program = torch.ones(1), torch.full((1,), 100.0)
        later, issued = concurrent.futures.Future(), threading.Event()

        def callback(_):
            later.result(PATIENCE).wait()
            if rank == 1:  # here the program starts its operation first, and on rank 0 the callback does
                issued.wait(PATIENCE)
            work = distributed.all_reduce(of_callback, async_op=True)
            issued.set()
            work.wait()

        # Both ranks must attach the callback before its barrier completes.
        # Rank 0 is held back by a first callback.
        is_attached = threading.Event()
        if rank == 1:
            started.wait(PATIENCE)
        distributed.barrier(async_op=True).get_future().then(lambda _: rank or is_attached.wait(PATIENCE))
        started.set()
        if rank == 0:
            attached.wait(PATIENCE)
        future = distributed.barrier(async_op=True).get_future().then(callback)
        attached.set()
        is_attached.set()
        later.set_result(distributed.barrier(async_op=True))
        if rank == 0:
            issued.wait(PATIENCE)
        work = distributed.all_reduce(of_program, async_op=True)
        issued.set()
        work.wait()
        future.wait()
        return of_callback.item(), of_program.item()

    assert run_ranks(2, body, limit=PATIENCE) == [(2, 200)] * 2


@pytest.mark.parametrize("change", ["data", "storage"])
def test_tensor_that_shrinks_in_the_queue_is_not_written(change):
    changed = PROCESSES.Event()

    def body(rank):
        arena, output = torch.zeros(1000), torch.zeros(200)
        if rank == 1:
            changed.wait(PATIENCE)
        first = distributed.barrier(async_op=True)
        work = distributed.all_gather_into_tensor(output, torch.ones(100), async_op=True)
        if rank == 0 and change == "data":
            output.data = arena[:10]
        elif rank == 0:
            output.untyped_storage().resize_(16)
        changed.set()
        with pytest.raises(DistBackendError, match="resized tensor"):
            first.wait()
            work.wait()
        assert not arena.any()

    run_ranks(2, body, limit=PATIENCE)


def test_timeout_that_nobody_waited_for_is_raised_at_the_end():
    finished = PROCESSES.Event()

    def body(rank):
        group = distributed.new_group()
        if rank == 1:
            return finished.wait(PATIENCE)
        set_timeout(group, 0.05)
        wait_until(distributed.barrier(group, async_op=True).is_completed)
        with pytest.raises(DistBackendError, match="did not wait"):
            distributed.destroy_process_group(group)
        return finished.set()

    run_ranks(2, body, limit=PATIENCE)


def test_child_cannot_use_the_store_of_its_parent_for_a_new_group():
    def body(rank):
        if (child := os.fork() if rank == 0 else None) == 0:
            signal.alarm(PATIENCE)
            try:
                distributed.new_group()
            except RuntimeError as error:
                os._exit("fork" not in str(error))
            os._exit(1)
        assert child is None or os.waitpid(child, 0)[1] == 0
        distributed.barrier(distributed.new_group())

    run_ranks(2, body, limit=PATIENCE)


def test_shutdown_ends_the_calls_of_other_threads():
    def body(rank):
        group = distributed.new_group()
        pending, rounds = group.recv([torch.zeros(1)], 1 - rank, 0), []

        def reduce_for_ever():
            while True:
                group.allreduce([tensor := torch.ones(1)]).wait()
                rounds.append(tensor.item())

        with concurrent.futures.ThreadPoolExecutor() as threads:
            calls = [threads.submit(pending.wait), threads.submit(reduce_for_ever)]
            wait_until(lambda: len(rounds) > 20)
            distributed.barrier()
            # The error of the last allreduce, if its thread has not read it yet.
            with contextlib.suppress(DistBackendError):
                distributed.destroy_process_group(group)
            assert all(isinstance(call.exception(PATIENCE), DistBackendError) for call in calls)
        assert set(rounds) == {2}
        with pytest.raises(DistBackendError, match="shut down"):
            group.monitored_barrier(seconds(1))

    run_ranks(2, body, limit=PATIENCE)


def test_shutdown_and_new_group_keep_the_time_limit():
    finished = PROCESSES.Event()

    def body(rank):
        group = distributed.new_group()
        if rank == 0:
            set_timeout(group, 0.3)
            works = [distributed.barrier(group, async_op=True) for _ in range(200)]
            with contextlib.suppress(DistBackendError):  # it reports the timeouts that have happened by then
                distributed.destroy_process_group(group)
            wait_until(works[-1].is_completed)
            finished.set()
        finished.wait(PATIENCE)
        if rank == 1:
            with pytest.raises(RuntimeError, match="(?i)timeout"):
                distributed.new_group(timeout=seconds(0.2))

    run_ranks(2, body, limit=PATIENCE)


EXITS = {
    "handle_dropped": 1,
    "handle_polled": 1,
    "future_ignored": 1,
    "roots_differ_in_last_call": 1,
    "message_polled": 1,
    "handle_dropped_while_reading": 1,
    "error_caught": 0,
    "error_caught_from_future": 0,
    "callback_pending": 0,
    "message_pending": 0,
    "child_exits": 0,
}


def test_exit_statuses(tmp_path):
    result = subprocess.run(
        [sys.executable, pathlib.Path(__file__).with_name("exits.py"), *EXITS, "one_call_more"],
        stdout=subprocess.PIPE,
        check=True,
        env={**os.environ, "TMPDIR": str(tmp_path), "PYTHONPATH": os.pathsep.join(sys.path)},
        timeout=10 * PATIENCE,
    )
    assert json.loads(result.stdout) == {name: [status] * 2 for name, status in EXITS.items()} | {
        "one_call_more": [1, 0]
    }


@pytest.mark.parametrize("has_thread", [False, True])
def test_exit_status_of_multiprocessing(tmp_path, has_thread):
    def body(rank):
        join(tmp_path, rank, 2)
        if has_thread:
            threading.Thread(target=threading.main_thread().join).start()
        distributed.all_reduce(torch.ones(1 + rank), async_op=True)

    ranks = [PROCESSES.Process(target=body, args=(rank,), daemon=True) for rank in range(2)]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join(PATIENCE)
    assert [process.exitcode for process in ranks] == [1, 1]


# ---- Forks


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 1

    def __getitem__(self, index):
        distributed.all_reduce(torch.ones(1))


def test_forked_child_leaves_compression_alone_and_forms_its_own_group(tmp_path):
    def body(rank):
        objects = [model := create_model(), tutti_torch.compress(model, "int8")]
        del model

        def child():
            for use in (
                objects[1].state_dict,
                lambda: tutti_torch.compress(objects[0], "int8"),
                lambda: train(objects[0], [1]),
            ):
                with pytest.raises(RuntimeError, match="fork"):
                    use()
            del use
            objects.clear()
            distributed.destroy_process_group()
            gc.collect()
            join(tmp_path, rank, 2)
            assert start_sum(2).get_future().wait()[0].item() == 4
            distributed.destroy_process_group()

        train(objects[0], [0])
        in_forked_child(child)
        with pytest.raises(RuntimeError, match="fork"):
            next(
                iter(
                    torch.utils.data.DataLoader(
                        Samples(), num_workers=1, timeout=PATIENCE, multiprocessing_context="fork"
                    )
                )
            )
        assert start_sum(5).get_future().wait()[0].item() == 10
        return train(objects[0], [1, 2]).tolist()

    first, second = run_ranks(2, body)
    assert first == second


# ---- Compression


def compressed(codec="topk:density=0.1", **options):
    model = create_model(**options)
    return model, tutti_torch.compress(model, codec)


@pytest.mark.parametrize("way", ["dcp", "own", "broadcast", "file"])
def test_saved_state_is_restored_exactly(way, tmp_path):
    def body(_):
        for number, codec in enumerate(("topk:density=0.1", "int4", "powersgd", "")):
            (whole, saved), (resumed, loaded) = compressed(codec), compressed(codec)
            train(whole, range(4))
            resumed.load_state_dict(whole.state_dict())
            if way == "dcp":
                checkpoint.save({"compression": saved}, checkpoint_id=tmp_path / str(number))
                checkpoint.load({"compression": loaded}, checkpoint_id=tmp_path / str(number))
            else:
                state = [saved.state_dict()]
                if way == "broadcast":
                    distributed.broadcast_object_list(state, 1)
                if way == "file":
                    torch.save(state, file := io.BytesIO())
                    state = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
                loaded.load_state_dict(state[0])
            assert torch.equal(train(whole, range(4, 7)), train(resumed, range(4, 7))), codec

    run_ranks(2, body)


def test_other_states_are_refused_on_all_ranks():
    def body(rank):
        alone = [distributed.new_group([each]) for each in range(2)][rank]
        model, compression = compressed()
        train(model, [0])
        earlier = compression.state_dict()
        train(model, [1])
        good = compression.state_dict()
        changed = copy.deepcopy(good)
        next(values for _, values in changed["entries"] if torch.is_tensor(values))[0] += 1

        def state_of(model, compression):
            train(model, [0])
            return compression.state_dict()

        other_codec, other_ranks = state_of(*compressed("int4")), state_of(*compressed(process_group=alone))
        states = [
            {},
            None,
            {**good, "entries": ()},
            {**good, "entries": good["entries"][:-1]},
            {**good, "step": 1},
            {**good, "step": -1},
            {
                **good,
                "entries": tuple(
                    (name, values.half() if torch.is_tensor(values) else values)
                    for name, values in good["entries"]
                ),
            },
            changed,
            other_codec,
            other_ranks,
            state_of(*compressed(width=32)),
            state_of(*compressed(layers=1)),
            state_of(*compressed(layers=3)),
        ]
        for state in [*states, *([state, good][rank] for state in [*states, earlier])]:
            with pytest.raises(ValueError):
                compression.load_state_dict(state)
            assert compression.state_dict()["checksum"] == good["checksum"]
        for state in (other_codec, state_of(*compressed("int8"))):
            compression.load_state_dict(state, strict=False)

    run_ranks(2, body)


def test_compression_checks_its_gradients():
    def body(rank):
        _, compression = compressed()
        for numbers, gradient in (
            ([0], torch.ones(3)),
            ([0], torch.ones(1024).int()),
            ([9], torch.ones(1024)),
            ([0, 1], torch.ones(1024)),
        ):
            with pytest.raises(ValueError):
                compression._buckets.engine.write_gradients(numbers, [gradient])
        # Older versions lack the option.
        with contextlib.suppress(TypeError), pytest.raises(ValueError, match="every bucket"):
            compressed(find_unused_parameters=True, skip_all_reduce_unused_params=True)
        with pytest.raises(DistBackendError, match="rank 1 has codec 'int4', but rank 0 has codec 'int8'"):
            compressed(["int8", "int4"][rank])

    run_ranks(2, body)


@pytest.mark.parametrize("dies", [False, True])
def test_backward_with_compression_fails_without_a_rank(dies):
    failed = PROCESSES.Event()

    def body(rank):
        model, _ = compressed(layers=4, bucket_cap_mb=0.01)
        train(model, range(2))
        distributed.barrier()
        if rank == 1:
            return os.kill(os.getpid(), signal.SIGKILL) if dies else failed.wait(PATIENCE)
        set_timeout(distributed.group.WORLD, PATIENCE if dies else 0.3)
        with pytest.raises(RuntimeError, match="rank 1" if dies else "timeout"):
            train(model, [2])
        return failed.set()

    run_ranks(2, body, killed=[1] * dies, limit=PATIENCE)
