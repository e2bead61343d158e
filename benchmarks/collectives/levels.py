"""Measures an allreduce of tutti, Open MPI and Gloo in turns in the same processes, with the bytes on the
slowest link.

Usage, as root:

    export PYTHONPATH=$PWD/build/python OMP_NUM_THREADS=1 OMPI_MCA_coll_han_priority=100
    benchmarks/on-hosts 6+6 100mbit python benchmarks/collectives/levels.py [--bytes 4M] [--codec int8]
    benchmarks/on-hosts 1+1+1/1+1+1 100mbit python benchmarks/collectives/levels.py

The last variable selects Open MPI's hierarchical component `han`. With the codec, a call is a whole step of
DistributedDataParallel with compress(), for a model that computes almost nothing. Each figure is the median
of the turns. Bytes are those that the busiest site (or node, if there are no sites) sends in a call,
including the headers of TCP, as a multiple of the fp32 buffer.

With --fsdp2, a call is a step of FSDP2 for a bf16 model of that size: an allgather and a reduce-scatter,
which together need as many bytes as an allreduce.
"""

import argparse
import ctypes
import functools
import os
import statistics
from pathlib import Path

import torch
import tutti_torch
from measuring.data_files import add_results_option, write_results
from measuring.torch_timing import median_time, print_table
from torch import distributed, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from tutti_report.command_line import byte_count, positive


def open_mpi_all_reduce(tensor):
    """Returns a function that calls MPI_Allreduce. tutti has initialized MPI."""
    mpi = ctypes.CDLL("libmpi.so.40")
    handles = [
        ctypes.byref(ctypes.c_char.in_dll(mpi, f"ompi_mpi_{name}"))
        for name in ("float", "op_sum", "comm_world")
    ]
    result = torch.empty_like(tensor)  # in place, han of Open MPI 4.1 crashes
    return lambda: mpi.MPI_Allreduce(
        ctypes.c_void_p(tensor.data_ptr()), ctypes.c_void_p(result.data_ptr()), tensor.numel(), *handles
    )


def compressed_step(count, codec):
    layer = nn.Linear(1024, count // 1024, bias=False)
    model = nn.parallel.DistributedDataParallel(layer)
    tutti_torch.compress(model, codec)
    return step_of(model, torch.randn(1, 1024))


def sharded_step(count, group):
    model = nn.Linear(1024, count // 1024, bias=False, dtype=torch.bfloat16)
    fully_shard(model, mesh=DeviceMesh.from_group(group, "cpu"))
    return step_of(model, torch.randn(1, 1024, dtype=torch.bfloat16))


def step_of(model, sample):
    def step():
        model.zero_grad()
        model(sample).square().sum().backward()

    return step


def measure(function):
    """Returns the seconds of a call, and the bytes that the busiest link has carried."""

    def sent():
        distributed.barrier()
        return [int(Path(counter).read_text()) for counter in os.environ["LINK_COUNTERS"].split()]

    before = sent()
    seconds = median_time(function, 1)
    return seconds, max(new - old for old, new in zip(before, sent()))


def contenders_of(options):
    gloo = distributed.new_group(backend="gloo")
    if options.fsdp2:
        groups = {"Gloo": gloo, "tutti": distributed.group.WORLD}
        return {name: sharded_step(options.bytes // 2, group) for name, group in groups.items()}
    tensor = torch.zeros(options.bytes // 4)
    has_han = int(os.environ.get("OMPI_MCA_coll_han_priority", 0)) > 0
    return {
        "Open MPI with han" if has_han else "Open MPI": open_mpi_all_reduce(tensor),
        "Gloo": functools.partial(distributed.all_reduce, tensor, group=gloo),
        "tutti": functools.partial(distributed.all_reduce, tensor),
        f"tutti, {options.codec}": compressed_step(tensor.numel(), options.codec),
    }


def main():
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--bytes", type=byte_count, default="4M")
    parser.add_argument("--turns", type=positive, default=7)
    parser.add_argument("--codec", default="int8")
    parser.add_argument("--fsdp2", action="store_true")
    add_results_option(parser)
    options = parser.parse_args()
    if "LINK_COUNTERS" not in os.environ:
        parser.error("start it with benchmarks/on-hosts")
    torch.set_num_threads(1)
    distributed.init_process_group("tutti")
    contenders = contenders_of(options)
    for function in 2 * list(contenders.values()):  # the first calls connect, and DDP arranges its buckets
        function()
    turns = [[measure(function) for function in contenders.values()] for _ in range(options.turns)]
    medians = [[statistics.median(values) for values in zip(*results)] for results in zip(*turns)]
    if distributed.get_rank() == 0:
        print(tutti_torch.network())
        results = [
            {"library": name, "ms": round(seconds * 1e3, 1), "buffers": round(sent / options.bytes, 3)}
            for name, (seconds, sent) in zip(contenders, medians)
        ]
        write_results(options.results, {"bytes": options.bytes, "turns": options.turns}, results)
    peers = [name for name in contenders if not name.startswith("tutti")]
    print_table(
        [
            "FSDP2 step" if options.fsdp2 else "allreduce",
            "ms",
            "buffers sent",
            *(f"times as fast as {peer}" for peer in peers),
        ],
        (
            [
                name,
                f"{seconds * 1e3:.0f}",
                f"{sent / options.bytes:.2f}",
                *(f"{other / seconds:.2f}" for other, _ in medians[: len(peers)]),
            ]
            for name, (seconds, sent) in zip(contenders, medians)
        ),
    )
    distributed.destroy_process_group()


if __name__ == "__main__":
    main()
