"""Two sites, such as data centers, that average their gradients in int8.

Within each site, the gradients are reduced without compression: by NCCL on GPUs, and by tutti on CPUs. The
first half of the ranks is one site, and the second half is the other. Not run on a real GPU.

    torchrun --standalone --nproc-per-node 4 examples/pytorch/sites.py
"""

import os

import torch
import tutti_torch
from torch import distributed
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

device = torch.device("cpu")
if torch.cuda.is_available():
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
distributed.init_process_group("tutti")
mesh = init_device_mesh(
    device.type,
    (2, distributed.get_world_size() // 2),
    mesh_dim_names=("site", "gpu"),
    backend_override={"gpu": "cpu:tutti,cuda:nccl"} if device.type == "cuda" else None,
)

model = DistributedDataParallel(torch.nn.Linear(16, 8).to(device), process_group=mesh["gpu"].get_group())
optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
tutti_torch.compress(model, "int8", across=mesh["site"])
for x in torch.randn(100, 32, 16, device=device):
    optimizer.zero_grad()
    (model(x) - x[:, :8]).square().mean().backward()
    optimizer.step()
print(f"the first weight is {model.module.weight[0, 0]:.2f}")
distributed.destroy_process_group()
