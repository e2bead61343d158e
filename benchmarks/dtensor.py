#!/usr/bin/env python3
"""Compares the step time of `--layout tensor` with PyTorch's DTensor over Gloo, for the same model,
batch and ranks.

Usage: dtensor.py TUTTI GRID LAUNCHER…, for example on simulated hosts, which need root:

    PYTHON benchmarks/dtensor.py "$PWD/build/tutti" 2x2 benchmarks/on-hosts 4 100mbit

PYTHON is a Python with torch 2.7 or later and numpy. The launcher starts as many ranks with Open MPI as the
grid has, and sets MASTER_ADDR and MASTER_PORT. PyTorch uses the grid in two ways: `blocks` cuts each weight
in both directions, as tutti does. `parallel` is the way of PyTorch's manual: parallelize_module over the
rows, and fully_shard over the columns for data parallelism. All start from the same weights and train on the
same 32 samples in each step, so their losses must be equal.
"""

import json
import os
import statistics
import struct
import subprocess
import sys
import tempfile
import time

STEPS = 12  # the first two do not count
TURNS = 3
RATE = 0.01
WIDTHS = (64, 2048, 2048, 10)


def cut_blocks(model, mesh):
    """Cuts each weight in both directions of the grid.

    A layer's outputs are cut where the next one needs its inputs.
    """
    from torch import nn
    from torch.distributed.tensor import Replicate, Shard, distribute_tensor

    class Block(nn.Module):
        def __init__(self, layer, outputs):
            super().__init__()
            whole = layer.out_features % mesh.size(outputs) != 0
            weight, bias, self.results = (
                [Shard(1), Shard(1)],
                [Replicate(), Replicate()],
                [Replicate(), Replicate()],
            )
            weight[outputs] = bias[outputs] = Replicate() if whole else Shard(0)
            self.results[outputs] = Replicate() if whole else Shard(1)
            self.weight = nn.Parameter(distribute_tensor(layer.weight.data, mesh, weight))
            self.bias = nn.Parameter(distribute_tensor(layer.bias.data, mesh, bias))

        def forward(self, x):
            return nn.functional.linear(x, self.weight).redistribute(placements=self.results) + self.bias

    return nn.Sequential(
        *(Block(layer, index // 2 % 2) if index % 2 == 0 else layer for index, layer in enumerate(model))
    )


def steps(model, x, labels, divisor=1):
    """Trains, and returns the median step time in milliseconds and the loss before the last step."""
    import torch
    from torch import distributed
    from torch.distributed.tensor import DTensor

    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    times = []
    for _ in range(STEPS):
        begin = time.perf_counter()
        loss = torch.nn.functional.cross_entropy(model(x), labels)
        optimizer.zero_grad()
        (loss / divisor).backward()
        optimizer.step()
        times.append(1e3 * (time.perf_counter() - begin))
    loss = loss.detach().full_tensor() if isinstance(loss, DTensor) else loss.detach()
    distributed.all_reduce(loss)
    return statistics.median(times[2:]), loss.item() / distributed.get_world_size()


def train(folder, rows, columns):
    """Trains in both ways on this rank. Rank 0 prints a line of results for each."""
    import torch
    from torch import distributed, nn
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor import Replicate, Shard, distribute_tensor
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
    from torch_models import average_of_ones, load_model, read_samples, read_weights

    torch.set_num_threads(1)
    distributed.init_process_group(
        "gloo", rank=int(os.environ["OMPI_COMM_WORLD_RANK"]), world_size=rows * columns
    )
    images, labels = read_samples(folder)[0]
    x = images.flatten(1)

    def whole_model():
        # Leaves out the layer that flattens images.
        return nn.Sequential(*load_model(read_weights(f"{folder}/start.safetensors"))[1:])

    grid = distributed.init_device_mesh("cpu", (rows, columns))
    inputs = distribute_tensor(x, grid, [Replicate(), Shard(1)])
    blocks = steps(
        cut_blocks(whole_model(), grid), inputs, distribute_tensor(labels, grid, [Replicate(), Replicate()])
    )

    mesh = distributed.init_device_mesh("cpu", (columns, rows), mesh_dim_names=("data", "tensor"))
    model = parallelize_module(
        whole_model(), mesh["tensor"], {"0": ColwiseParallel(), "2": RowwiseParallel()}
    )
    if columns > 1:
        for part in (*model[::2], model):
            fully_shard(part, mesh=mesh["data"], reshard_after_forward=False)
    own = mesh["data"].get_local_rank()
    parallel = steps(
        model, x.chunk(columns)[own], labels.chunk(columns)[own], average_of_ones(mesh["data"].get_group())
    )
    if distributed.get_rank() == 0:
        print("result", *blocks, *parallel, flush=True)
    distributed.destroy_process_group()


def run(command):
    result = subprocess.run(command, capture_output=True, text=True, timeout=600)
    if result.returncode != 0:
        sys.exit(f"FAILED: {' '.join(command)}\n{result.stdout}{result.stderr}")
    return result.stdout


def run_tutti(launcher, tutti, folder, grid):
    """Returns the median step time in milliseconds, and the loss before the last step."""
    run(
        [
            *launcher,
            tutti,
            *options(folder, RATE, STEPS),
            "--layout",
            f"tensor:grid={grid}",
            "--log-steps",
            "--eval-interval",
            "0",
        ]
    )
    with open(f"{folder}/run/steps.jsonl") as file:
        steps = [json.loads(line) for line in file]
    return statistics.median(step["step_ms"] for step in steps[2:]), steps[-1]["loss"]


def run_torch(launcher, folder, grid):
    """Returns the same two numbers for each of the two ways."""
    output = run(
        [
            *launcher,
            "env",
            "OMP_NUM_THREADS=1",
            sys.executable,
            os.path.abspath(__file__),
            "--rank",
            folder,
            *grid.split("x"),
        ]
    )
    values = [float(word) for word in output[output.index("result ") :].split()[1:5]]
    return values[:2], values[2:]


def options(folder, rate, steps):
    return [
        *("train", "--data", folder, "--model", ",".join(map(str, WIDTHS[1:-1]))),
        *("--global-batch-size", "32", "--lr", str(rate), "--lr-schedule", "constant", "--momentum", "0"),
        *("--weight-decay", "0", "--steps", str(steps), "--output-dir", f"{folder}/run", "--overwrite"),
    ]


def write_images(path, values, *shape):
    with open(path, "wb") as file:
        file.write(struct.pack(f">BBBB{len(shape)}I", 0, 0, 8, len(shape), *shape) + bytes(values))


def main(tutti, grid, *launcher):
    with tempfile.TemporaryDirectory() as folder:
        for part in ("train", "t10k"):
            write_images(
                f"{folder}/{part}-images-idx3-ubyte",
                (index * index * 7919 >> 3 & 255 for index in range(2048)),
                32,
                8,
                8,
            )
            write_images(f"{folder}/{part}-labels-idx1-ubyte", (index * 7 % 10 for index in range(32)), 32)
        run([tutti, *options(folder, 1e-30, 1)])  # This learning rate leaves the initial weights as they are.
        run([tutti, "export", f"{folder}/run", f"{folder}/start.safetensors"])
        results = {"tutti": [], "PyTorch, blocks": [], "PyTorch, parallel": []}
        for _ in range(TURNS):
            for result, turn in zip(
                results.values(),
                (run_tutti(launcher, tutti, folder, grid), *run_torch(launcher, folder, grid)),
            ):
                result.append(turn)
        expected = results["tutti"][0][1]
        for name, result in results.items():
            ratios = [time / other for (time, _), (other, _) in zip(result, results["tutti"])]
            print(
                f"{name:18} {statistics.median(time for time, _ in result):9.1f} ms a step, "
                f"{statistics.median(ratios):5.2f} times that of tutti, loss {result[0][1]:.6f}"
            )
            if any(abs(loss - expected) > 1e-4 * expected for _, loss in result):
                sys.exit(
                    f"FAILED: {name}: the losses {[loss for _, loss in result]} differ from that of "
                    f"tutti, {expected}"
                )


if __name__ == "__main__":
    if sys.argv[1:2] == ["--rank"]:
        train(sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
    elif len(sys.argv) < 4:
        sys.exit(__doc__)
    else:
        main(*sys.argv[1:])
