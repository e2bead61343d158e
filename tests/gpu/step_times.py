"""Measures the step time of DDP on NCCL next to that of synchronize(), and prints a Markdown table.

Start it with torchrun, with one rank for each GPU. tests/gpu/run does that, and adds the table to its report.
"""

import argparse
import os
import statistics
import time

import torch
import tutti_torch
from torch import distributed, nn

WARMUP_STEPS = 10  # NCCL connects, DDP rebuilds its buckets, and auto chooses a plan


def time_of_step(way, dtype, device, options):
    """Returns the milliseconds of a step on the slowest rank, and the last plan of auto."""
    torch.manual_seed(0)
    layers = (
        nn.Sequential(nn.Linear(options.width, options.width), nn.Tanh()) for _ in range(options.layers)
    )
    model = nn.Sequential(*layers).to(device, dtype)
    if way == "DDP":
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    sync = None if way == "DDP" else tutti_torch.synchronize(model, optimizer, way)
    inputs = torch.randn(options.width, options.width).to(device, dtype)
    for step in range(WARMUP_STEPS + options.steps):
        if step == WARMUP_STEPS:
            torch.cuda.synchronize()
            began = time.perf_counter()
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()
    torch.cuda.synchronize()
    milliseconds = torch.tensor(1e3 * (time.perf_counter() - began) / options.steps)
    if sync:
        sync.finish()
    distributed.all_reduce(milliseconds, distributed.ReduceOp.MAX)
    return milliseconds.item(), sync.plan if sync else ""


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--width", type=int, default=4096, help="of the layers, and the size of a batch")
    parser.add_argument("--layers", type=int, default=12)
    parser.add_argument("--steps", type=int, default=20, help="that are timed in each turn")
    parser.add_argument("--turns", type=int, default=3)
    options = parser.parse_args()
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
    torch.cuda.set_device(device)
    distributed.init_process_group("cpu:tutti,cuda:nccl")
    lines = [
        f"{options.layers} layers of width {options.width}, medians of {options.turns} turns:\n",
        "| way | type | milliseconds | ratio to DDP | last plan |\n|---|---|---|---|---|",
    ]
    ways = ("DDP", "bsp", "auto")
    for dtype in (torch.float32, torch.bfloat16):
        turns = [
            {way: time_of_step(way, dtype, device, options) for way in ways} for _ in range(options.turns)
        ]
        medians = {way: statistics.median(turn[way][0] for turn in turns) for way in ways}
        lines += [
            f"| {way} | {dtype} | {median:.2f} | {median / medians['DDP']:.2f} | {turns[-1][way][1]} |"
            for way, median in medians.items()
        ]
    if distributed.get_rank() == 0:
        print("\n".join(lines))
    distributed.destroy_process_group()


if __name__ == "__main__":
    main()
