#!/usr/bin/env python3
"""Trains a model with PyTorch's DistributedDataParallel over Gloo, for benchmarks/training/compare.

Usage: mpirun -n RANKS python3 benchmarks/training/ddp.py TUTTI [options of tutti train]

The model, its initial weights, learning rate, momentum and samples are those of `tutti train` with the same
options. The test set has the same size, but other samples, if tutti chooses them at random. Results are
written as tutti does. The exposed communication is the time that a step takes longer than one without
communication.
"""

import argparse
import json
import math
import os
import re
import statistics
import subprocess
import sys
import time

import torch
from torch import distributed
from torch.nn.parallel import DistributedDataParallel
from torch_models import load_model, read_samples, read_weights


def read_options(arguments):
    parser = argparse.ArgumentParser(prog="ddp.py", allow_abbrev=False)
    parser.add_argument("--data", default="digits")
    parser.add_argument("--model", default="128")
    parser.add_argument("--output-dir", required=True)
    parser.add_argument("--weight-decay", type=float, default=5e-4)
    for name, value in (
        ("--global-batch-size", 64),
        ("--epochs", 60),
        ("--steps", 0),
        ("--seed", 1),
        ("--log-interval", 1),
    ):
        parser.add_argument(name, type=int, default=value)
    parser.add_argument("--lr")
    parser.add_argument("--momentum")
    parser.add_argument("--log-steps", action="store_true")
    return parser.parse_args(arguments)


def read_tutti(tutti, arguments, folder):
    """Returns the weights with which tutti begins, and its learning rate and momentum."""
    # Without these variables, tutti does not take part in the MPI job of this program.
    alone = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("OMPI_", "PMI", "PRTE", "PMIX"))
    }
    # With this warmup, the learning rate of the first step is too small to change anything.
    run = subprocess.run(
        [
            tutti,
            "train",
            *arguments,
            *"--steps 1 --warmup-steps 1000000000 --eval-interval 0".split(),
            *("--output-dir", f"{folder}/start"),
        ],
        env=alone,
        capture_output=True,
        text=True,
        check=False,
    )
    if run.returncode != 0:
        sys.exit(f"ddp.py: tutti refuses the options:\n{run.stderr}")
    subprocess.run(
        [tutti, "export", f"{folder}/start", f"{folder}/start.safetensors"],
        env=alone,
        capture_output=True,
        check=True,
    )
    chosen = {name: float(value) for name, value in re.findall(r"--(lr|momentum) ([-+.0-9e]+)", run.stdout)}
    return read_weights(f"{folder}/start.safetensors"), chosen


def sent_bytes():
    """Returns how many bytes this simulated host has sent, or 0 if the rank has no network of its own."""
    try:
        with open("/sys/class/net/net0/statistics/tx_bytes", encoding="ascii") as file:
            return int(file.read())
    except OSError:
        return 0


def train(options, arguments, tutti, rank, ranks):
    start = [read_tutti(tutti, arguments, options.output_dir) if rank == 0 else None]
    distributed.broadcast_object_list(start)
    weights, chosen = start[0]
    rate = float(options.lr or chosen["lr"])
    (x, y), (test_x, test_y) = read_samples(options.data)
    model = DistributedDataParallel(load_model(weights))
    optimizer = torch.optim.SGD(
        model.parameters(),
        lr=rate,
        momentum=float(options.momentum or chosen["momentum"]),
        weight_decay=options.weight_decay,
    )
    batch = options.global_batch_size
    epoch_steps = math.ceil(len(x) / batch)
    steps = options.steps or options.epochs * epoch_steps
    loss_of = torch.nn.CrossEntropyLoss()

    def forward_backward(samples):
        optimizer.zero_grad()
        loss_of(model(x[samples]), y[samples]).backward()

    with model.no_sync():  # measures the time of a step without communication
        alone = []
        for _ in range(6):
            begin = time.perf_counter()
            forward_backward(torch.arange(rank, min(batch, len(x)), ranks))
            alone.append(1e3 * (time.perf_counter() - begin))
    files = (
        [open(f"{options.output_dir}/{name}.jsonl", "w", encoding="utf-8") for name in ("steps", "metrics")]
        if rank == 0
        else []
    )
    if rank == 0:
        print(
            f"training {options.data} ({len(x)} samples, {len(test_x)} to test) with PyTorch on {ranks} "
            f"ranks: global batch {batch}",
            flush=True,
        )
    for step in range(steps):
        if step % epoch_steps == 0:
            order = torch.randperm(
                len(x), generator=torch.Generator().manual_seed(1000 * options.seed + step // epoch_steps)
            )
        for group in optimizer.param_groups:
            group["lr"] = rate * (1 + math.cos(math.pi * step / steps)) / 2
        own = order[step % epoch_steps * batch :][:batch][rank::ranks]
        begin, sent = time.perf_counter(), sent_bytes()
        forward_backward(own)
        optimizer.step()
        milliseconds = 1e3 * (time.perf_counter() - begin)
        last = step + 1 == steps
        if rank == 0:
            json.dump(
                {
                    "step": step + 1,
                    "step_ms": milliseconds,
                    "sent_bytes": sent_bytes() - sent,
                    "exposed_communication_ms": max(0, milliseconds - statistics.median(alone[1:])),
                },
                files[0],
                separators=(",", ":"),
            )
            files[0].write("\n")
        if rank == 0 and (last or (step + 1) % epoch_steps == 0):
            with torch.no_grad():
                accuracy = (model.module(test_x).argmax(1) == test_y).float().mean().item()
            json.dump(
                {"event": "epoch", "step": step + 1, "test_accuracy": round(accuracy, 6)},
                files[1],
                separators=(",", ":"),
            )
            files[1].write("\n")
    for file in files:
        file.close()


def main():
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    tutti, arguments = sys.argv[1], sys.argv[2:]
    options = read_options(arguments)
    rank = int(os.environ.get("OMPI_COMM_WORLD_RANK", os.environ.get("PMI_RANK", 0)))
    ranks = int(os.environ.get("OMPI_COMM_WORLD_SIZE", os.environ.get("PMI_SIZE", 1)))
    torch.set_num_threads(1)
    # All ranks see the folder of the output, so they find each other by a file in it.
    distributed.init_process_group(
        "gloo", init_method=f"file://{os.path.abspath(options.output_dir)}/ranks", rank=rank, world_size=ranks
    )
    train(options, arguments, tutti, rank, ranks)
    distributed.destroy_process_group()


if __name__ == "__main__":
    main()
