"""A job for launch_test.py and clusters_test.py. It is given nothing but what its launcher sets.

It trains with DDP and a forking DataLoader, and uses a subgroup, a device mesh and messages. Rank 0 prints a
line of JSON.
"""

import dataclasses
import hashlib
import json
import os

import torch
from torch import distributed
from torch.distributed.device_mesh import init_device_mesh
from torch.utils.data import DataLoader, TensorDataset

import tutti_torch

size_at_import = os.environ["WORLD_SIZE"]
distributed.init_process_group("tutti")
rank, size = distributed.get_rank(), distributed.get_world_size()
assert (os.environ["RANK"], size_at_import) == (str(rank), str(size))
network = tutti_torch.network()
(own_host,) = (ranks for ranks in network.hosts.values() if rank in ranks)
assert (int(os.environ["LOCAL_RANK"]), int(os.environ["LOCAL_WORLD_SIZE"])) == (
    own_host.index(rank),
    len(own_host),
)

torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1024, 256))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for (inputs,) in DataLoader(
    TensorDataset(torch.randn(16 * size, 1024)[rank::size]),
    batch_size=4,
    num_workers=1,
    multiprocessing_context="fork",
):
    optimizer.zero_grad()
    model(inputs).square().mean().backward()
    optimizer.step()

ends = distributed.new_group([0, size - 1])
if rank in (0, size - 1):
    total = torch.full((1 << 18,), float(rank))
    distributed.all_reduce(total, group=ends)
    assert total.unique().tolist() == [size - 1]
    assert tutti_torch.network(ends).transport == network.transport
mesh = init_device_mesh("cpu", (size, 1), mesh_dim_names=("data", "model"))
assert tutti_torch.network(mesh["data"].get_group()) == network
received = torch.zeros(1 << 18)
work = distributed.isend(torch.full_like(received, rank), (rank + 1) % size)
distributed.recv(received, (rank - 1) % size)
work.wait()
assert received.unique().tolist() == [(rank - 1) % size]

if rank == 0:
    weights = hashlib.sha256(model.module.weight.detach().numpy().tobytes()).hexdigest()
    print("result", json.dumps(dataclasses.asdict(network) | {"weights": weights}))
