"""Rebuilds a process group after a rank has died, with the experimental interface of PyTorch 2.16.

Start three processes with the same path to a file that does not exist yet. --die makes one of them fail:

    python examples/pytorch/reconfigure.py store &
    python examples/pytorch/reconfigure.py store &
    python examples/pytorch/reconfigure.py store --die
"""

import itertools
import os
import sys
import time

import torch
import tutti_torch
from torch import distributed
from torch.nn.parallel import DistributedDataParallel

store = distributed.FileStore(sys.argv[1], -1)
distributed.init_process_group("tutti", store=store, rank=0, world_size=1, enable_reconfigure=True)
module = torch.nn.Linear(16, 8)
optimizer = torch.optim.SGD(module.parameters(), lr=0.5)
step = torch.tensor(0)


def regroup(generation, size):
    store.append(f"members {generation}", distributed._get_reconfigure_handle() + " ")
    while len(handles := store.get(f"members {generation}").decode().split()) < size:
        time.sleep(0.01)
    distributed._reconfigure(generation, handles).wait()


def train():
    distributed.broadcast(step, 0)  # survivors can be one step apart
    model = DistributedDataParallel(module)  # all get the parameters of rank 0
    tutti_torch.compress(model, "int8")
    while step < 100:
        if step == 10 and "--die" in sys.argv:
            os._exit(1)
        x = torch.randn(32, 16)
        optimizer.zero_grad()
        (model(x) - x[:, :8]).square().mean().backward()
        optimizer.step()
        step.add_(1)


for generation in itertools.count():
    regroup(generation, size=3 - generation)  # assumes that each failure is the death of one process
    try:
        train()
        break
    except distributed.DistBackendError as error:
        print(f"regrouping after step {step}: {error}")
print(f"{distributed.get_world_size()} ranks have finished; the first weight is {module.weight[0, 0]:.2f}")
distributed.destroy_process_group()
