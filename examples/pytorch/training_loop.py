"""A complete training loop with local SGD. docs/guides/pytorch.md explains each part.

The loop splits the data, accumulates and clips gradients, uses mixed precision, logs, evaluates and saves.
The arguments are a directory for checkpoints, and the number of epochs (at most 4) after which to stop.
If the directory contains checkpoints, the program resumes from the newest complete one:

    torchrun --standalone --nproc-per-node 2 examples/pytorch/training_loop.py checkpoints 4
"""

import contextlib
import os
import pathlib
import shutil
import sys

import torch
import tutti_torch
from torch import distributed, nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

directory, stop_epoch = pathlib.Path(sys.argv[1]), int(sys.argv[2])
distributed.init_process_group("tutti")
rank = distributed.get_rank()

torch.manual_seed(0)
inputs, test_inputs = torch.randn(8192, 16), torch.randn(1024, 16)
dataset, test_labels = TensorDataset(inputs, inputs[:, :4].argmax(1)), test_inputs[:, :4].argmax(1)
sampler = DistributedSampler(dataset)
loader = DataLoader(dataset, batch_size=8, sampler=sampler)

model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 4))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.001)
scaler = torch.amp.GradScaler("cpu")
micro_batches = 4  # per optimizer step
steps_per_epoch = len(loader) // micro_batches


def train_one_epoch():
    """Returns the mean loss of this rank."""
    total_loss = torch.zeros(())
    for number, (x, labels) in enumerate(sync.batches(loader), start=1):
        is_update = number % micro_batches == 0
        with contextlib.nullcontext() if is_update else model.no_sync():
            with torch.autocast("cpu", torch.float16):
                loss = nn.functional.cross_entropy(model(x), labels)
            scaler.scale(loss / micro_batches).backward()
        total_loss += loss.detach()
        if is_update:
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
    return total_loss / len(loader)


def save_checkpoint(parts, step):
    checkpoint = directory / f"step-{step}"
    checkpoint.mkdir(parents=True, exist_ok=True)
    with open(checkpoint / f"rank-{rank}.new", "wb") as file:
        torch.save({name: part.state_dict() for name, part in parts.items()}, file)
        os.fsync(file)
    os.replace(file.name, checkpoint / f"rank-{rank}.pt")  # the step may have been saved before
    distributed.barrier()  # all ranks have saved
    (checkpoint / "complete").touch()
    for other in directory.glob("step-*"):
        if int(other.name.removeprefix("step-")) < step:
            shutil.rmtree(other, ignore_errors=True)


def load_checkpoint(parts):
    complete = [int(marker.parent.name.removeprefix("step-")) for marker in directory.glob("step-*/complete")]
    newest = torch.tensor(max(complete, default=0))
    distributed.all_reduce(newest, distributed.ReduceOp.MAX)  # the nodes may have separate disks
    path = (directory / f"step-{newest}" if newest else directory) / f"rank-{rank}.pt"
    if newest or path.exists():
        for name, state in torch.load(path).items():
            parts[name].load_state_dict(state)


steps = 4 * steps_per_epoch
with tutti_torch.synchronize(model, optimizer, "local:period=4", "int4", steps=steps, scaler=scaler) as sync:
    parts = {"model": model, "optimizer": optimizer, "scaler": scaler, "sync": sync}
    load_checkpoint(parts)

    for epoch in range(sync.step // steps_per_epoch, stop_epoch):
        sampler.set_epoch(epoch)
        loss = train_one_epoch()
        distributed.all_reduce(loss, distributed.ReduceOp.AVG)
        with sync.averaged_model(), torch.no_grad():
            accuracy = (model(test_inputs).argmax(1) == test_labels).float().mean()
        if rank == 0:
            print(f"epoch {epoch}: training loss {loss:.4f}, test accuracy {accuracy:.1%}")
        save_checkpoint(parts, sync.step)
distributed.destroy_process_group()
