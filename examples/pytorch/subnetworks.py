"""Subnetwork data parallelism (Singh et al., 2025), in which each rank trains only a part of the model.

The model has one residual branch per rank, and rank r leaves out branch r. The rank thereby saves the memory
for that branch's weights, gradients and optimizer state, and no activations are exchanged. Start the program
on at least three ranks:

    torchrun --standalone --nproc-per-node 3 examples/pytorch/subnetworks.py

All branches read the same input, and their outputs are added, so the full model can compute the exact mean of
the subnetworks. That would not work with blocks in sequence: each block would get inputs that it has never
seen in training, and the loss would be five times higher.
"""

import torch
import tutti_torch
from torch import distributed, nn

distributed.init_process_group("tutti")
rank, ranks = distributed.get_rank(), distributed.get_world_size()


def create_branch():
    return nn.Sequential(nn.LayerNorm(32), nn.Linear(32, 128), nn.GELU(), nn.Linear(128, 32))


def loss_of(ends, branches, seed, branch_weight=1):
    x = torch.randn(64, 4, generator=torch.Generator().manual_seed(seed))
    hidden = ends[0](x)
    hidden = hidden + branch_weight * sum(branches[number](hidden) for number in sorted(branches))
    target = x[:, :2] * x[:, 2:]  # without the branches, the loss cannot fall below 1
    return (ends[1](hidden) - target).square().mean()


torch.manual_seed(0)
ends = nn.ModuleList([nn.Linear(4, 32), nn.Linear(32, 2)])
branches = {number: create_branch() for number in range(ranks) if number != rank}
owners = [distributed.new_group([each for each in range(ranks) if each != number]) for number in range(ranks)]

# Each part is averaged among its owners.
# All ranks go through the parts in the same order, so the groups cannot deadlock.
parts = [(ends, None), *((branch, owners[number]) for number, branch in branches.items())]
optimizers = [torch.optim.AdamW(module.parameters(), lr=0.003) for module, _ in parts]
syncs = [
    tutti_torch.synchronize(module, optimizer, across=group)
    for (module, group), optimizer in zip(parts, optimizers)
]
for step in range(200):
    loss_of(ends, branches, 1 + step * ranks + rank).backward()
    for optimizer in optimizers:
        optimizer.step()
        optimizer.zero_grad()
for sync in syncs:
    sync.finish()

# Each branch is multiplied by the fraction of the subnetworks that have it, as after dropout.
with torch.no_grad():
    print(f"held-out loss of the subnetwork of rank {rank}: {loss_of(ends, branches, 0):.4f}")
    branches[rank] = create_branch()
    for number in range(ranks):
        for parameter in branches[number].parameters():
            distributed.broadcast(parameter, src=(number + 1) % ranks)
    print(f"held-out loss of the whole model: {loss_of(ends, branches, 0, branch_weight=1 - 1 / ranks):.4f}")
distributed.destroy_process_group()
