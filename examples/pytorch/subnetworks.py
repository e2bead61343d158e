"""Subnetwork data parallelism (Singh et al., 2025): a model has a residual block for each rank, and rank r never creates block r.

That saves its weights, gradients and optimizer state, and no activations are exchanged. Start it on at least three ranks.
"""
import torch
import tutti_torch
from torch import distributed, nn

distributed.init_process_group("tutti")
rank, ranks = distributed.get_rank(), distributed.get_world_size()


def create_block():
    return nn.Sequential(nn.LayerNorm(32), nn.Linear(32, 128), nn.GELU(), nn.Linear(128, 32))


def loss_of(ends, blocks, seed, block_weight=1):
    x = torch.randn(64, 4, generator=torch.Generator().manual_seed(seed))
    hidden = ends[0](x)
    for number in sorted(blocks):
        hidden = hidden + block_weight * blocks[number](hidden)
    return (ends[1](hidden) - x[:, :2] * x[:, 2:]).square().mean()  # without the blocks, it cannot fall below 1


torch.manual_seed(0)
ends = nn.ModuleList([nn.Linear(4, 32), nn.Linear(32, 2)])
blocks = {number: create_block() for number in range(ranks) if number != rank}
owners = [distributed.new_group([each for each in range(ranks) if each != number]) for number in range(ranks)]

# Each part is averaged among its owners. All ranks go through the parts in the same order, so the groups cannot deadlock.
parts = [(ends, None), *((block, owners[number]) for number, block in blocks.items())]
optimizers = [torch.optim.AdamW(module.parameters(), lr=0.003) for module, _ in parts]
syncs = [tutti_torch.synchronize(module, optimizer, across=group) for (module, group), optimizer in zip(parts, optimizers)]
for step in range(200):
    loss_of(ends, blocks, 1 + step * ranks + rank).backward()
    for optimizer in optimizers:
        optimizer.step()
        optimizer.zero_grad()
for sync in syncs:
    sync.finish()

# The whole model has one block more than any rank has trained with, so each is weighted down, as after dropout. With only one
# fixed mask for each rank that is a rough correction, and the whole model can be worse than the subnetworks; so compare them.
with torch.no_grad():
    print(f"held-out loss of the subnetwork of rank {rank}: {loss_of(ends, blocks, 0):.4f}")
    blocks[rank] = create_block()
    for number in range(ranks):
        for parameter in blocks[number].parameters():
            distributed.broadcast(parameter, src=(number + 1) % ranks)
    print(f"held-out loss of the whole model: {loss_of(ends, blocks, 0, block_weight=1 - 1 / ranks):.4f}")
distributed.destroy_process_group()
