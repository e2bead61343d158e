"""Local SGD: the ranks average their models every 4 steps, quantized to 4 bits per value.

torchrun --standalone --nproc-per-node 2 examples/pytorch/synchronize.py
"""

import torch
import tutti_torch

torch.distributed.init_process_group("tutti")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 2))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
loader = torch.randn(100, 32, 16)  # each rank has its own data, as with DDP
epochs = 4

method = "local:period=4"
with tutti_torch.synchronize(model, optimizer, method, codec="int4", steps=epochs * len(loader)):
    for _ in range(epochs):
        for x in loader:
            optimizer.zero_grad()
            (model(x) - x[:, :2]).square().mean().backward()
            optimizer.step()  # averages the models every 4 steps

print(f"the first weight is {model.module.weight[0, 0]:.2f}")
torch.distributed.destroy_process_group()
