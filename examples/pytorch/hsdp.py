"""Local SGD between two sharded replicas of a model, with evaluation and distributed checkpoints.

The arguments are a directory for checkpoints, and the step at which to stop a run of 1,000 steps. The program
resumes from the newest complete checkpoint in that directory. Start it on an even number of ranks:

    torchrun --standalone --nproc-per-node 4 examples/pytorch/hsdp.py hsdp-checkpoint 40
"""

import pathlib
import shutil
import sys

import torch
import torch.distributed.checkpoint as dcp
import tutti_torch
from torch import distributed, nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

directory, steps = pathlib.Path(sys.argv[1]), int(sys.argv[2])
distributed.init_process_group("tutti")
mesh = init_device_mesh("cpu", (2, distributed.get_world_size() // 2), mesh_dim_names=("site", "shard"))
torch.manual_seed(0)
layers = [nn.Linear(16, 64), nn.Linear(64, 64), nn.Linear(64, 2)]
model = nn.Sequential(layers[0], norm := nn.LayerNorm(64), layers[1], nn.GELU(), layers[2])
for module in (*layers, model):
    fully_shard(module, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)


def loss_of(seed):
    x = torch.randn(32, 16, generator=torch.Generator().manual_seed(seed))
    return (model(x) - x[:, :2]).square().mean()


def state():
    return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer)), sync=sync)  # "sync" is new


def save_checkpoint():
    checkpoint = directory / f"step-{sync.step:09}"
    dcp.save(state(), checkpoint_id=checkpoint)
    for other in directory.glob("step-*"):
        if other < checkpoint and distributed.get_rank() == 0:
            shutil.rmtree(other)


method = tutti_torch.Local(period=6, fragments=layers, delay=1)  # new
codec = tutti_torch.Int4(skip=[norm])  # new
with tutti_torch.synchronize(model, optimizer, method, codec, across=mesh["site"], steps=1000) as sync:  # new
    if complete := [file.parent for file in directory.rglob(".metadata")]:  # dcp.save() writes that file last
        saved = state()
        dcp.load(saved, checkpoint_id=max(complete))
        set_state_dict(model, optimizer, model_state_dict=saved["model"], optim_state_dict=saved["optimizer"])
    while sync.step < steps:
        optimizer.zero_grad()
        loss_of(1 + sync.step * distributed.get_world_size() + distributed.get_rank()).backward()
        optimizer.step()
        if sync.step % 20 == 0:
            save_checkpoint()
            with sync.averaged_model(), torch.no_grad():  # new
                loss = loss_of(0).item()
            if distributed.get_rank() == 0:
                print(f"step {sync.step}: held-out loss {loss:.6f}")
distributed.destroy_process_group()
