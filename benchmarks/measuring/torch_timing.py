"""Times functions on all ranks of a PyTorch job."""

import statistics
import time

import torch
from torch import distributed


def median_time(function, count):
    """Returns the median time of a call in seconds, on the slowest rank."""
    times = []
    distributed.barrier()
    for _ in range(count):
        begin = time.perf_counter()
        function()
        times.append(time.perf_counter() - begin)
    slowest = torch.tensor(statistics.median(times), dtype=torch.float64)
    distributed.all_reduce(slowest, distributed.ReduceOp.MAX)
    return slowest.item()


def measure(functions, turns, count):
    """Calls several functions in turns, and returns the median time of each in seconds."""
    times = [[median_time(function, count) for function in functions] for _ in range(turns)]
    return [statistics.median(column) for column in zip(*times)]


def print_table(head, rows):
    """Prints a table in Markdown on rank 0. All ranks compute the rows, and each is printed at once."""
    for row in (head, ["---"] * len(head), *rows):
        if distributed.get_rank() == 0:
            print("|", " | ".join(row), "|", flush=True)
