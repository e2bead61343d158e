"""Measures a step of synchronize() with the method bsp, and one of DDP on Gloo, in turns.

The model is a stack of linear layers. Its backward pass sleeps for as long as Gloo needs to transfer the
gradients, so a step takes twice as long without overlap as with it. Simulated nodes need root and Open MPI:

    export PYTHONPATH=$PWD/build/python OMP_NUM_THREADS=1
    benchmarks/on-hosts 2 1gbit python benchmarks/training/overlap.py

With many narrow layers on one node, it shows the cost of the hooks instead:

    torchrun --standalone --nproc-per-node 2 benchmarks/training/overlap.py --layers 200 --width 64 --no-sleep
"""

import argparse
import contextlib
import functools
import time

import torch
from measuring.torch_timing import measure, median_time, print_table
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel

import tutti_torch

STEPS_IN_TURN = 3


def create_step(options, dtype, backward_seconds, is_wrapped, runs):
    """Returns a function that takes a step. It uses tutti if `runs` is an ExitStack, and else DDP."""
    torch.manual_seed(0)
    layers = [nn.Linear(options.width, options.width, bias=False, dtype=dtype) for _ in range(options.layers)]
    for layer in [] if options.no_sleep else layers:
        layer.weight.register_hook(lambda _: time.sleep(backward_seconds / options.layers))
    model = DistributedDataParallel(nn.Sequential(*layers)) if is_wrapped else nn.Sequential(*layers)
    optimizer = torch.optim.SGD(model.parameters(), 0.001)
    if runs:
        runs.enter_context(tutti_torch.synchronize(model, optimizer))
    sample = torch.zeros(1, options.width, dtype=dtype)

    def step():
        optimizer.zero_grad()
        model(sample).sum().backward()
        optimizer.step()

    for _ in range(2):  # both sides learn from their first step how backward proceeds
        step()
    return step


def row_for(options, dtype):
    gradients = torch.zeros(options.layers * options.width**2, dtype=dtype)
    transfer = median_time(functools.partial(distributed.all_reduce, gradients), 3)
    create = functools.partial(create_step, options, dtype, transfer)
    with contextlib.ExitStack() as runs:
        steps = [create(True, None), create(True, runs), create(False, runs)]
        times = measure(steps, options.turns, STEPS_IN_TURN)
    ratios = [f"{each / times[0]:.2f}" for each in times[1:]]
    return [str(dtype).removeprefix("torch."), *(f"{1e3 * each:.1f}" for each in (transfer, *times)), *ratios]


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("--layers", type=int, default=24)
    parser.add_argument("--width", type=int, default=1024)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--no-sleep", action="store_true", help="let backward take only its real time")
    options = parser.parse_args()
    torch.set_num_threads(1)
    distributed.init_process_group("gloo")
    times = ["transfer", "DDP on Gloo", "tutti with the wrapper", "tutti without it"]
    head = ["type", *(f"{each} (ms)" for each in times), "with / DDP", "without / DDP"]
    print_table(head, [row_for(options, dtype) for dtype in (torch.float32, torch.bfloat16)])
    distributed.destroy_process_group()


if __name__ == "__main__":
    main()
