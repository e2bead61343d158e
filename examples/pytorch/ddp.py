"""DistributedDataParallel with tutti as the backend. Comments mark the two changes from Gloo.

torchrun --standalone --nproc-per-node 2 examples/pytorch/ddp.py
"""

import torch
import tutti_torch  # new
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel

distributed.init_process_group("tutti")  # was "gloo"
rank, ranks = distributed.get_rank(), distributed.get_world_size()
torch.manual_seed(0)
model = DistributedDataParallel(nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 4)))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
inputs = torch.randn(512, 16)
targets = inputs[:, :4].argmax(1)
for epoch in range(5):
    for batch in range(0, 512, 64):
        own = slice(batch + rank, batch + 64, ranks)
        loss = nn.functional.cross_entropy(model(inputs[own]), targets[own])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    distributed.all_reduce(loss.detach(), distributed.ReduceOp.SUM)
    if rank == 0:
        print(f"epoch {epoch}: loss {loss.item() / ranks:.4f}")
distributed.destroy_process_group()
