"""Runs a function in several processes that form a group of torch.distributed."""

import contextlib
import datetime
import gc
import multiprocessing
import multiprocessing.connection
import os
import signal
import tempfile
import time
import traceback

import fake_device
import torch
import torch.distributed.checkpoint  # synchronize() imports it, which each rank would repeat
from torch import distributed

import tutti_torch

PROCESSES = multiprocessing.get_context("fork")  # PyTorch is imported once, not in each process
PATIENCE = 20  # seconds after which something that should happen at once has failed, even on a busy machine
ON_FAKE_DEVICE = {"TUTTI_TEST_DEVICE": "fake:0"}  # an environment for run_ranks()


def over_mpi(network):
    """Returns an environment for run_ranks() in which all data go through MPI; see MPI_NETWORKS in
    launchers.py."""
    return {"TUTTI_TEST_MPI": network, "TUTTI_SHM": "off"}


def tensor_device():
    return torch.device(os.environ.get("TUTTI_TEST_DEVICE", "cpu"))


def seconds(count):
    return datetime.timedelta(seconds=count)


def join(folder, rank, size):
    torch.set_num_threads(1)
    distributed.init_process_group(
        "tutti", init_method=f"file://{folder}/store", rank=rank, world_size=size, timeout=seconds(60)
    )


def set_timeout(group, count):
    """Does what torch.distributed.set_timeout does from PyTorch 2.16 on.

    A short limit could already pass inside new_group.
    """
    group._get_backend(torch.device("cpu"))._set_default_timeout(seconds(count))
    return group


def wait_until(condition, timeout=PATIENCE):
    deadline = time.monotonic() + timeout
    while not condition():
        assert time.monotonic() < deadline, f"still not true after {timeout} s"
        time.sleep(0.001)


def in_forked_child(body):
    """Calls body() in a child of this process, and fails unless it returns."""
    child = os.fork()
    if child == 0:
        signal.alarm(PATIENCE)
        try:
            body()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert status == 0, f"the forked child has ended with {status}"


def _run_rank(body, environment, enter, folder, rank, size, results):
    os.environ.update(environment)
    try:
        if environment == ON_FAKE_DEVICE:
            fake_device.load()
        enter(folder, rank, size)
        result = body(rank)
        if distributed.is_initialized():
            distributed.destroy_process_group()
        results.send((result, None))
    except BaseException:
        results.send((None, traceback.format_exc()))


def run_ranks(size, body, environment=(), killed=(), limit=100, join=join):
    """Returns the results of body(rank), in the order of ranks.

    Fails as soon as a rank fails or ends without a result, unless it is in `killed`, and after
    `limit` seconds. If `environment` or the variables of the test have TUTTI_TEST_MPI, the ranks
    belong to a job of mpirun.
    """
    deadline = time.monotonic() + limit
    found, processes, pending = [None] * size, [], {}
    gc.freeze()  # otherwise the garbage collector of each rank copies the memory of all objects of PyTorch
    from launchers import mpi_job  # pytest knows its folder, but programs that import this module do not

    network = (os.environ | dict(environment)).get("TUTTI_TEST_MPI")
    with (
        tempfile.TemporaryDirectory() as folder,
        mpi_job(size, network) if network else contextlib.nullcontext() as become,
    ):

        def enter(folder, rank, size):
            if become:
                become(rank)
            join(folder, rank, size)
            if become and size > 1 and distributed.is_initialized():
                found = tutti_torch.network()
                assert len(found.hosts) == 2 if network == "hosts" else found.transport == "MPI"

        try:
            for rank in range(size):
                reader, writer = PROCESSES.Pipe(duplex=False)
                processes.append(
                    PROCESSES.Process(
                        target=_run_rank, args=(body, environment, enter, folder, rank, size, writer)
                    )
                )
                processes[rank].start()
                writer.close()
                if rank not in killed:
                    pending[reader] = rank
            while pending:
                ready = multiprocessing.connection.wait(pending, deadline - time.monotonic())
                assert ready, f"the ranks {list(pending.values())} have not ended within {limit} s"
                rank = pending.pop(ready[0])
                try:
                    found[rank], error = ready[0].recv()
                except EOFError:
                    processes[rank].join(PATIENCE)
                    error = f"it has ended with {processes[rank].exitcode}"
                assert not error, f"rank {rank} of {size}:\n{error}"
            for rank, process in enumerate(processes):
                process.join(PATIENCE)
                assert process.exitcode == 0 or rank in killed, (
                    f"rank {rank} has ended with {process.exitcode}"
                )
        finally:
            for process in processes:
                process.kill()
                process.join()
    return found
