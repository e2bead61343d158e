"""What a codec has not sent yet must reach the model after a resume on other ranks.

The gradients are known and end before the checkpoint, so the model must finally have moved by their sum.
"""

import contextlib
import functools

import pytest
import torch
import torch.distributed.checkpoint as dcp
from checks_test import no_warning
from ranks import run_ranks
from torch import distributed, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from tutti_torch import synchronize

SHAPE = (12, 20)
SAVED = 10
LAST = 60
RATE = 0.1
SPARSE = "topk:density=0.25"
LOCAL = "local:period=3:outer-momentum=0"


def gradient_of(replica):
    return -0.5 - torch.rand(SHAPE, generator=torch.Generator().manual_seed(replica))


def whole_way(replicas, of=None):
    return -RATE * SAVED * sum(map(gradient_of, of or range(replicas))) / replicas


class Weights(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(SHAPE))

    def forward(self, gradient):
        return (self.weight * gradient).sum()


class Job:
    def __init__(self, method, codec, shards=1):
        self.model = Weights()
        if shards > 1:
            shape = (distributed.get_world_size() // shards, shards)
            fully_shard(self.model, mesh=init_device_mesh("cpu", shape, mesh_dim_names=("site", "shard")))
        self.optimizer = torch.optim.SGD(self.model.parameters(), RATE)
        self.sync = synchronize(self.model, self.optimizer, method, codec)
        self.parts = {"model": self.model, "sync": self.sync}

    def train(self, until):
        while self.sync.step < until:
            self.optimizer.zero_grad()
            self.model(gradient_of(self.sync.replica) * (self.sync.step < SAVED)).backward()
            self.optimizer.step()

    def finish(self):
        self.train(LAST)
        self.sync.finish()
        weight = self.model.weight
        return getattr(weight, "full_tensor", weight.detach)().tolist()


def save_files(job, folder):
    states = {name: part.state_dict() for name, part in job.parts.items()}
    torch.save(states, folder / f"rank-{distributed.get_rank()}.pt")


def load_files(job, folder, pattern="rank-*.pt"):
    model, sync = job.model, job.sync
    saved = [torch.load(path, mmap=True) for path in sorted(folder.glob(pattern))]
    model.load_state_dict(saved[0]["model"])
    sync.load_state_dict({key: value for each in saved for key, value in each["sync"].items()})


WAYS = {
    "files": (save_files, load_files),
    "dcp": (
        lambda job, folder: dcp.save(job.parts, checkpoint_id=folder),
        lambda job, folder: dcp.load(job.parts, checkpoint_id=folder),
    ),
}


def save_after_gradients(save, folder, setting, is_averaged, _):
    job = Job(*setting)
    job.train(SAVED)
    with job.sync.averaged_model() if is_averaged else contextlib.nullcontext():
        save(job, folder)
    job.sync.finish()


@pytest.mark.parametrize(
    ("way", "method", "before", "after", "shards", "later_codec", "is_averaged"),
    [
        ("files", "bsp", 3, 2, 1, SPARSE, False),
        ("dcp", "bsp", 3, 1, 1, None, False),
        ("dcp", "bsp", 2, 3, 2, SPARSE, False),
        ("files", LOCAL, 2, 3, 1, SPARSE, True),
        ("dcp", f"{LOCAL}:delay=2", 3, 2, 1, SPARSE, False),
        ("dcp", LOCAL, 3, 2, 2, SPARSE, False),
    ],
)
def test_residuals_reach_the_model(tmp_path, way, method, before, after, shards, later_codec, is_averaged):
    save, load = WAYS[way]

    def resume(_):
        job = Job(method, later_codec, shards)
        load(job, tmp_path)
        with no_warning():
            return job.finish()

    setting = (method, SPARSE, shards)
    run_ranks(before * shards, functools.partial(save_after_gradients, save, tmp_path, setting, is_averaged))
    for found in run_ranks(after * shards, resume):
        torch.testing.assert_close(torch.tensor(found), whole_way(before), atol=2e-4, rtol=0)


# On a busy machine, plain auto may begin with a local step, which does not average the gradients.
@pytest.mark.parametrize("method", ["bsp", "auto:overhead=1e12"])
def test_replicas_with_their_own_optimizer_states_resume_with_that_of_the_first(tmp_path, method):
    def train(rank, setting, until):
        model = Weights()
        optimizer = torch.optim.SGD(model.parameters(), RATE, momentum=0.9)
        sync = synchronize(model, optimizer, setting)
        parts, path = [model, optimizer, sync], tmp_path / f"{rank}.pt"
        for part, state in zip(parts, torch.load(path) if path.exists() else ()):
            part.load_state_dict(state)
        while sync.step < until:
            optimizer.zero_grad()
            model(gradient_of(rank)).backward()
            optimizer.step()
        torch.save([part.state_dict() for part in parts], path)
        sync.finish()
        return optimizer.state[model.weight]["momentum_buffer"].tolist()

    first, second = run_ranks(2, lambda rank: train(rank, LOCAL, SAVED))
    assert first != second
    expected = 0.9 * torch.tensor(first) + (gradient_of(0) + gradient_of(1)) / 2
    for found in run_ranks(2, lambda rank: train(rank, method, SAVED + 1)):
        torch.testing.assert_close(torch.tensor(found), expected)


def test_the_residuals_of_the_loaded_files_keep_their_weight_if_others_are_missing(tmp_path):
    def save(rank):
        job = Job("bsp", SPARSE)
        for _ in range(SAVED):  # only rank 0 has a gradient, and so a residual
            job.optimizer.zero_grad()
            job.model(gradient_of(0) * (rank == 0)).backward()
            job.optimizer.step()
        save_files(job, tmp_path)

    def resume(_):
        job = Job("bsp", SPARSE)
        load_files(job, tmp_path, "rank-0.pt")
        with pytest.warns(UserWarning, match="only 1 of the 2 saved replicas"):
            return job.finish()

    run_ranks(2, save)
    [found] = run_ranks(1, resume)
    torch.testing.assert_close(torch.tensor(found), whole_way(2, of=[0]), atol=2e-4, rtol=0)
