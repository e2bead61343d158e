"""What a PyTorch program saves with state_dict(). The stored outcomes depend on its arithmetic."""

import torch
import torch.distributed.checkpoint as dcp
from ranks import run_ranks
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import tutti_torch


def noise(shape, seed):
    """Returns values from -1 to 1, which do not depend on PyTorch's generators."""
    x = torch.arange(torch.Size(shape).numel()) + 7919 * seed
    return ((x * x % 65521 * 31 + x * 17) % 2003 / 1001 - 1).float().view(shape)


def new_model():
    model = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 4))
    for number, parameter in enumerate(model.parameters()):
        parameter.data = 0.2 * noise(parameter.shape, number)
    return model


def loss_at(step, rank, model):
    inputs = noise((8, 16), 100 + 2 * step + rank) + 0.3 * rank
    return (model(inputs) - 3 * inputs[:, :4]).square().mean()


def weights_of(model):
    whole = (getattr(parameter, "full_tensor", parameter.detach)() for parameter in model.parameters())
    return torch.cat([tensor.flatten() for tensor in whole]).tolist()


class Program:
    """One rank of the program. The item's `api` says how it synchronizes and saves."""

    def __init__(self, item, rank):
        self.api, self.rank = item.api, rank
        self.file = f"rank-{0 if self.api == 'rank-0' else rank}.pt"
        self.model = new_model()
        if self.api == "dcp":
            fully_shard(
                self.model, mesh=init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicate", "shard"))
            )
        if self.api == "compress":
            self.model = nn.parallel.DistributedDataParallel(self.model)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.002)
        scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 16, 0.9)
        if self.api == "compress":
            self.tutti = tutti_torch.compress(self.model, item.setting)
        else:
            across = {"across": tutti_torch.Membership("members")} if self.api == "elastic" else {}
            self.tutti = tutti_torch.synchronize(
                self.model, self.optimizer, item.setting, steps=1000, scheduler=scheduler, **across
            )
        self.parts = {"model": self.model, "optimizer": self.optimizer, "tutti": self.tutti}

    def distributed_state(self):
        model, optimizer = get_state_dict(self.model, self.optimizer)
        return {"model": model, "optimizer": optimizer, "tutti": self.tutti}

    def save(self):
        if self.api == "dcp":
            dcp.save(self.distributed_state(), checkpoint_id=".")
            return
        states = {key: part.state_dict() for key, part in self.parts.items()}
        if self.rank == 0 or self.api != "rank-0":
            torch.save(states, self.file)

    def load(self):
        if self.api == "dcp":
            dcp.load(state := self.distributed_state(), checkpoint_id=".")
            set_state_dict(
                self.model,
                self.optimizer,
                model_state_dict=state["model"],
                optim_state_dict=state["optimizer"],
            )
            return
        for key, state in torch.load(self.file).items():
            self.parts[key].load_state_dict(state)

    def train(self, steps):
        for step in steps:
            self.optimizer.zero_grad()
            loss_at(step, self.rank, self.model).backward()
            self.optimizer.step()

    def finish(self):
        if self.api != "compress":
            self.tutti.finish()


def ranks_of(item):
    return 1 if item.api == "elastic" else 2


def write_torch(item):
    def body(rank):
        program = Program(item, rank)
        program.train(range(item.at))
        program.save()
        program.finish()

    run_ranks(ranks_of(item), body)


def read_torch(item):
    def body(rank):
        program = Program(item, rank)
        program.load()
        step = item.at if item.api == "compress" else program.tutti.step
        outcome = {"saved": weights_of(program.model), "step": [step]}
        program.train(range(item.at, item.until))
        program.finish()
        return outcome | {"final": weights_of(program.model)}

    return run_ranks(ranks_of(item), body)[0]
