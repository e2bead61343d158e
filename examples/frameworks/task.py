"""The model and the data that the programs of this folder share; see docs/guides/frameworks.md."""

import collections
import contextlib
import json
import os
from pathlib import Path

import torch
from torch import nn

INPUTS = torch.randn(128, 16, generator=torch.Generator().manual_seed(0))
LABELS = INPUTS[:, :4].argmax(1)
SAMPLES = [{"inputs": inputs, "labels": label} for inputs, label in zip(INPUTS, LABELS)]


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 4))

    def forward(self, inputs, labels):
        return {"loss": nn.functional.cross_entropy(self.layers(inputs), labels)}


def own_batches(rank, ranks):
    """Returns the batches of one rank, for frameworks that do not divide the data themselves."""
    return torch.utils.data.DataLoader(SAMPLES[rank::ranks], batch_size=8)


@torch.no_grad()
def loss_of(model):
    return model(INPUTS, LABELS)["loss"].item()


@contextlib.contextmanager
def report(model):
    """Prints the loss before and after the block, and how many collectives each backend has carried in it."""
    before = loss_of(model)
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
        yield
    # The profiler calls a collective "tutti:all_reduce" or "gloo:all_reduce", for example.
    backends = (event.name.partition(":")[0] for event in profile.events())
    collectives = collections.Counter(name for name in backends if name in ("gloo", "tutti"))
    result = json.dumps({"loss_before": before, "loss": loss_of(model), "collectives": collectives})
    print(result, flush=True)
    if "REPORT_FOLDER" in os.environ:  # for tests, since launchers mix and decorate the output of their ranks
        Path(os.environ["REPORT_FOLDER"], f"{os.getpid()}.json").write_text(result)
