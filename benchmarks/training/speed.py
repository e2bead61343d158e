"""Measures tutti and Gloo in turns in the same processes, and prints tables for docs/results.md.

Usage: torchrun --standalone --nproc-per-node RANKS benchmarks/training/speed.py
           [--turns 2|5|10|20] [--codec CODEC]

Use 2 and 4 ranks. Simulated nodes with 1 Gbit/s between them need root and Open MPI:

    export PYTHONPATH=$PWD/build/python OMP_NUM_THREADS=1
    benchmarks/on-hosts 2 1gbit python benchmarks/training/speed.py --codec int4
    benchmarks/on-hosts 2+2 1gbit python benchmarks/training/speed.py --codec int4

Each time is the median of the turns. A turn consists of several calls or steps, and has their median on the
slowest rank. Under mpirun, tutti uses MPI, and a further column has its groups without MPI. With a codec,
there is another column for tutti with compressed gradients. The loss of LeNet depends on the last bits of
sums: after so few steps, it may differ by a fifth between results that are equally right.
"""

import argparse
import functools

import torch
from measuring.torch_timing import measure, print_table
from torch import distributed, nn
from torch_training import Training, read_samples

import tutti_torch

SIZES = {"1 KiB": 1 << 10, "64 KiB": 1 << 16, "1 MiB": 1 << 20, "16 MiB": 1 << 24}
MODELS = {  # shapes of the weights
    "LeNet": ((6, 1, 5, 5), (16, 6, 5, 5), (120, 400), (84, 120), (10, 84)),
    "hidden layers of 512 and 512": ((512, 64), (512, 512), (10, 512)),
    "one hidden layer of 64": ((64, 64), (10, 64)),
}
STEPS = 200


def cells(times, unit, digits):
    """Returns the times of Gloo and of its rivals, and how many times as fast these are."""
    return [f"{time * unit:.{digits}f}" for time in times] + [f"{times[0] / time:.1f}" for time in times[1:]]


def calls(groups, turns):
    """Measures allreduce, and returns a row for each size."""
    for name, size in SIZES.items():
        tensor = torch.zeros(size // 4)
        functions = [functools.partial(distributed.all_reduce, tensor, group=group) for group in groups]
        yield [name, *cells(measure(functions, turns, max(5, min(200, (1 << 22) // size))), 1e6, 0)]


def steps(ways, turns, losses):
    """Measures steps of DistributedDataParallel with 64 samples on each rank, and returns a row for
    each model.

    Adds a row with the losses after 200 steps to `losses`.
    """
    images, labels = read_samples()[0]
    # Codecs pay where communication takes most of the time, as with this model on a network of 1 Gbit/s.
    wide = (
        {"hidden layers of 2048 and 2048": ((2048, 64), (2048, 2048), (10, 2048))}
        if any(way != "ddp" for way, _ in ways.values())
        else {}
    )
    for name, shapes in (MODELS | wide).items():
        samples = (nn.functional.interpolate(images, 28) if name == "LeNet" else images, labels)
        trainings = [
            Training(way, shapes, samples, 64 * distributed.get_world_size(), process_group=group)
            for way, group in ways.values()
        ]
        times = measure([training.step for training in trainings], turns, STEPS // turns)
        losses.append([name, *(f"{training.loss():.4f}" for training in trainings)])
        yield [name, *cells(times, 1e3, 1)]


def main():
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--turns", type=int, choices=(2, 5, 10, 20), default=10)
    parser.add_argument("--codec", default="")
    options = parser.parse_args()
    torch.set_num_threads(1)
    distributed.init_process_group("gloo")
    gloo, tutti = distributed.group.WORLD, distributed.new_group(backend="tutti")
    groups = {"Gloo": gloo, "tutti": tutti}
    if tutti_torch.engine.Launcher().offers_mpi:
        distributed.Backend.register_backend(
            "tcp_only",
            functools.partial(tutti_torch._create_backend, name="tcp_only", is_elastic=True),
            devices="cpu",
        )
        groups["tutti without MPI"] = distributed.new_group(backend="tcp_only")
    if distributed.get_rank() == 0:
        print(tutti_torch.network(tutti))
    head = [
        "all_reduce",
        *(f"{name} (µs)" for name in groups),
        *(f"{name}: times as fast" for name in list(groups)[1:]),
    ]
    print_table(head, calls(groups.values(), options.turns))
    ways = {name: ("ddp", group) for name, group in groups.items()}
    if options.codec:
        ways[f"tutti, {options.codec}"] = (f"ddp:{options.codec}", tutti)
    losses = []
    head = [
        "model",
        *(f"{way} (ms a step)" for way in ways),
        *(f"{way}: times as fast" for way in list(ways)[1:]),
    ]
    print_table(head, steps(ways, options.turns, losses))
    print_table([f"loss after {STEPS} steps", *ways], losses)
    distributed.destroy_process_group()


if __name__ == "__main__":
    main()
