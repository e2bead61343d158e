"""Runs a function in several processes that form a group of torch.distributed."""
import datetime
import multiprocessing
import tempfile
import traceback

import torch
from torch import distributed

import tutti_torch  # noqa: F401  (registers the backend)


def _run_rank(body, backend, folder, rank, size, results):
    torch.set_num_threads(1)
    try:
        distributed.init_process_group(backend, init_method=f"file://{folder}/store", rank=rank, world_size=size,
                                       timeout=datetime.timedelta(seconds=60))
        results.put((rank, body(rank), None))
        distributed.destroy_process_group()
    except BaseException:  # pylint: disable=broad-except
        results.put((rank, None, traceback.format_exc()))


def run_ranks(size, body, backend="tutti"):
    """Returns the results of body(rank), in the order of ranks. Fails with the traceback of the first rank that fails."""
    processes = multiprocessing.get_context("fork")  # PyTorch is imported once, not in each process
    results = processes.Queue()
    with tempfile.TemporaryDirectory() as folder:
        ranks = [processes.Process(target=_run_rank, args=(body, backend, folder, rank, size, results)) for rank in range(size)]
        for process in ranks:
            process.start()
        found = {}
        while len(found) < size:
            rank, result, error = results.get(timeout=100)
            if error:
                for process in ranks:
                    process.kill()
                raise AssertionError(f"rank {rank} of {size}:\n{error}")
            found[rank] = result
        for process in ranks:
            process.join()
            assert process.exitcode == 0, f"a rank has ended with {process.exitcode}"
    return [found[rank] for rank in range(size)]
