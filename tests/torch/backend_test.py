"""Tests the backend: operations by their results, and training by that of one process."""

import copy
import datetime
import os
import sys
import time
import unittest

import pytest
import torch
from launchers import MPI_NETWORKS
from programs import ROOT, mpirun, run
from ranks import over_mpi, run_ranks
from torch import distributed
from torch.distributed import ReduceOp
from torch_training import Training, judge

RANKS = 3
FLOATS = (torch.float32, torch.float64, torch.float16, torch.bfloat16)
INTEGERS = (torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64)


def value_of(rank, dtype, count=7):
    """Returns small numbers that differ between ranks, so that all types can add them exactly."""
    return (torch.arange(count) % 5 + rank + 1).to(dtype)


def all_values(dtype):
    return torch.stack([value_of(rank, dtype) for rank in range(RANKS)])


def check(found, expected):
    assert torch.equal(found, expected), f"{found} instead of {expected}"


def check_reductions(rank):
    for dtype in FLOATS + INTEGERS + (torch.complex64,):
        values = all_values(dtype)
        reductions = {ReduceOp.SUM: values.sum(0).to(dtype)}
        if not dtype.is_complex:
            reductions |= {
                ReduceOp.MAX: values.amax(0),
                ReduceOp.MIN: values.amin(0),
                ReduceOp.PRODUCT: values.prod(0).to(dtype),
            }
        if dtype in INTEGERS:
            reductions[ReduceOp.BXOR] = values[0] ^ values[1] ^ values[2]
        for op, expected in reductions.items():
            tensor = value_of(rank, dtype)
            distributed.all_reduce(tensor, op)
            check(tensor, expected)
            tensor = value_of(rank, dtype)
            distributed.reduce(tensor, 1, op)
            check(tensor, expected if rank == 1 else value_of(rank, dtype))
            part = torch.empty(7, dtype=dtype)
            distributed.reduce_scatter_tensor(part, value_of(rank, dtype).repeat(RANKS), op)
            check(part, expected)
    tensor = torch.tensor([rank == 1, False, True])
    distributed.all_reduce(tensor)
    check(tensor, torch.tensor([True, False, True]))
    tensor = torch.arange(12.0).view(3, 4).t()  # not contiguous
    distributed.all_reduce(tensor, ReduceOp.AVG)
    check(tensor, torch.arange(12.0).view(3, 4).t())
    tensor = torch.sparse_coo_tensor([[rank, 4]], [1.0, 2.0], (5,))
    distributed.all_reduce(tensor)
    check(tensor.to_dense(), torch.tensor([1.0, 1, 1, 0, 6]))


def check_transfers(rank):
    values = all_values(torch.int16)
    tensor = value_of(rank, torch.int16)
    distributed.broadcast(tensor, 2)
    check(tensor, values[2])
    own = value_of(rank, torch.int16)
    outputs = [torch.empty_like(own) for _ in range(RANKS)]
    distributed.all_gather(outputs, own)
    check(torch.stack(outputs), values)
    output = torch.empty_like(values)
    distributed.all_gather_into_tensor(output, own)
    check(output, values)
    distributed.gather(own, outputs if rank == 1 else None, 1)
    check(torch.stack(outputs), values)
    distributed.scatter(own, list(values + 1) if rank == 1 else None, 1)
    check(own, values[rank] + 1)
    # Rank r sends r + 1 elements to rank 0, r + 2 to rank 1 and so on.
    sent = [torch.full((rank + to + 1,), 10 * rank + to) for to in range(RANKS)]
    received = [torch.empty(rank + source + 1, dtype=torch.int64) for source in range(RANKS)]
    distributed.all_to_all(received, sent)
    for source in range(RANKS):
        check(received[source], torch.full((rank + source + 1,), 10 * source + rank))
    output = torch.empty(RANKS, 2)
    distributed.all_to_all_single(output, torch.full((RANKS, 2), float(rank)))
    check(output[:, 0], torch.arange(3.0))
    # The same sizes as above, in parts of one tensor, with two elements in each row.
    output = torch.empty(sum(map(len, received)), 2, dtype=torch.int64)
    distributed.all_to_all_single(
        output,
        torch.cat(sent).repeat(2, 1).t(),
        [len(part) for part in received],
        [len(part) for part in sent],
    )
    check(output[:, 1], torch.cat(received))
    objects = [None] * RANKS
    distributed.all_gather_object(objects, {"rank": rank})
    assert objects == [{"rank": source} for source in range(RANKS)]


def check_messages(rank):
    if rank == 0:
        distributed.send(torch.arange(6).view(2, 3).t(), 1, tag=7)
        distributed.send(torch.ones(2), 1)
    if rank == 1:
        received = torch.empty(2)
        distributed.recv(received, 0)
        check(received, torch.ones(2))
        received = torch.empty(2, 3, dtype=torch.int64).t()
        assert distributed.recv(received, tag=7) == 0  # from any rank
        check(received, torch.arange(6).view(2, 3).t())
    # Everybody sends to the next rank, and receives from the previous one.
    received = torch.empty(100_000)
    operations = [
        distributed.P2POp(distributed.isend, torch.full((100_000,), float(rank)), (rank + 1) % RANKS),
        distributed.P2POp(distributed.irecv, received, (rank - 1) % RANKS),
    ]
    for work in distributed.batch_isend_irecv(operations):
        work.wait()
    check(received, torch.full((100_000,), float((rank - 1) % RANKS)))


def check_groups(rank):
    pair = distributed.new_group([0, 2])
    tensor = torch.ones(5)
    works = [distributed.all_reduce(tensor, async_op=True) for _ in range(3)]
    if rank != 1:
        distributed.all_reduce(other := torch.ones(1), group=pair)
        check(other, torch.tensor([2.0]))
    for work in works:
        work.wait()
    check(tensor, torch.full((5,), 27.0))


def missing_rank(rank):
    """Returns the error of a barrier that rank 1 does not reach."""
    distributed.barrier()
    if rank == 1:
        time.sleep(0.5)
        return ""
    try:
        # In PyTorch 2.10, distributed.monitored_barrier() refuses other backends than Gloo.
        distributed.group.WORLD.monitored_barrier(datetime.timedelta(milliseconds=200), wait_all_ranks=False)
    except RuntimeError as error:
        return str(error)
    return "no error"


def check_checkpoint(_):
    """Trains for 20 steps with a codec.

    A second model that begins with the state after 10 steps must learn the same.
    """
    whole, resumed = (Training("ddp:topk:density=0.2", bucket_cap_mb=0.001) for _ in range(2))
    for step in range(20):
        if step == 10:
            state = [whole.compression.state_dict()]
            distributed.broadcast_object_list(state)
            assert state[0]["step"] == 10 and state[0]["entries"]
            resumed.steps = 10
            resumed.model.load_state_dict(whole.model.state_dict())
            resumed.optimizer.load_state_dict(copy.deepcopy(whole.optimizer.state_dict()))
            resumed.compression.load_state_dict(state[0])
        whole.step()
        if step >= 10:
            resumed.step()
    check(resumed.parameters(), whole.parameters())


class Backend(unittest.TestCase):
    def test_operations(self):
        def body(rank):
            check_reductions(rank)
            check_transfers(rank)
            check_messages(rank)
            check_groups(rank)

        run_ranks(RANKS, body)

    def test_errors(self):
        found = run_ranks(3, missing_rank)
        self.assertIn("Rank 1 failed to pass monitoredBarrier in 200 ms", found[0])
        self.assertIn("Rank 2 timed out in monitoredBarrier", found[2])

        def wrong_argument(_):
            with self.assertRaisesRegex(ValueError, "3 elements is not as large as those of all 2 ranks"):
                distributed.all_gather_into_tensor(torch.empty(3), torch.empty(2))
            return distributed.get_backend()

        self.assertEqual(run_ranks(2, wrong_argument), ["tutti", "tutti"])

    def test_timeout(self):
        def body(rank):
            short = datetime.timedelta(seconds=0.5)
            of_call = distributed.AllreduceOptions()
            of_call.timeout = short

            def change_group(group):
                # This is torch.distributed.set_timeout in PyTorch 2.16.
                group._get_backend(torch.device("cpu"))._set_default_timeout(short)
                return group

            tensor = torch.ones(3)
            for group, start in (
                (distributed.new_group(timeout=short), distributed.all_reduce),
                (change_group(distributed.new_group()), distributed.all_reduce),
                (
                    change_group(distributed.new_group()),
                    lambda tensor, group: distributed.recv(tensor, 1, group),
                ),
                (distributed.new_group(), lambda tensor, group: group.allreduce([tensor], of_call).wait()),
            ):
                if rank == 0:
                    begin = time.monotonic()
                    with self.assertRaisesRegex(
                        distributed.DistBackendError, "timeout of the process group.*rank 1"
                    ):
                        start(tensor, group=group)
                    self.assertLess(time.monotonic() - begin, 20)
            distributed.barrier()

        run_ranks(2, body)

    def test_lost_rank(self):
        def body(rank):
            distributed.barrier()
            if rank == 1:
                return os.getpid()
            time.sleep(0.2)
            with self.assertRaisesRegex(distributed.DistBackendError, "rank 1"):
                distributed.all_reduce(torch.ones(3))
            return None

        run_ranks(2, body)

    def test_training(self):
        for way in (
            "ddp",
            "fsdp2",
            "dtensor",
            "ddp:int8",
            "ddp:topk:density=0.1",
            "ddp:powersgd",
        ):
            with self.subTest(way):
                for good, text in run_ranks(2, lambda _, way=way: judge(way)):
                    self.assertTrue(good, text)

    def test_checkpoint_of_codec(self):
        run_ranks(2, check_checkpoint)


@pytest.mark.long("torch")
def test_the_tests_that_pytorch_has_for_gloo(tmp_path):
    run(
        sys.executable,
        ROOT / "tests/torch/upstream.py",
        env={"BACKEND": "gloo", "AS_GLOO": 1, "WORLD_SIZE": 2},
        cwd=tmp_path,
        timeout=600,
    )


@pytest.mark.long("torch-mpi")
@pytest.mark.parametrize("network", ["openmpi-tcp", "openmpi-ucx", "mpich"])
def test_the_tests_that_pytorch_has_for_gloo_over_mpi(tmp_path, network):
    mpirun(2, MPI_NETWORKS[network][0])  # skips the test if there is no launcher
    variables = {
        "BACKEND": "gloo",
        "AS_GLOO": 1,
        "WORLD_SIZE": 2,
        "PYTHONPATH": os.pathsep.join(sys.path),
        **over_mpi(network),
    }
    print(
        run(sys.executable, ROOT / "tests/torch/upstream.py", env=variables, cwd=tmp_path, timeout=1000)[
            -200:
        ]
    )
