"""Gives each member of an elastic run its own order of the data, under the Hugging Face Trainer.

The Trainer seeds its loader alike in every job, so members with the same script would train on the same
batches, and each replacement would repeat the first ones. The order is new at every start, even from a
checkpoint: that may be a copy of one whose member is still training.
"""

import secrets
import warnings
from typing import Any

import torch
from torch import distributed
from torch.utils.data import DistributedSampler

from .._backend.values import broadcast_value


def _reseed(sampler: Any, offset: int) -> bool:
    """Adds `offset` to a seed, so ranks keep equal or different seeds. Returns whether there is one."""
    if isinstance(sampler, DistributedSampler):
        site_size = distributed.get_world_size() if distributed.is_initialized() else 1
        if not sampler.shuffle or sampler.num_replicas != site_size:  # the program divides the data itself
            return False
        sampler.seed += offset
    elif hasattr(sampler, "initial_seed"):  # Accelerate's SeedableRandomSampler
        sampler.initial_seed = (sampler.initial_seed + offset) % 2**63
    elif hasattr(sampler, "generator"):
        seed = sampler.generator.initial_seed() if sampler.generator else torch.initial_seed()
        sampler.generator = sampler.generator or torch.Generator(torch.get_default_device())
        sampler.generator.manual_seed((seed + offset) % 2**63)
        if isinstance(getattr(sampler, "seed", None), int):  # TRL's RepeatSampler returns to it in each epoch
            sampler.seed += offset
    else:
        return False
    return True


def _inner_sampler(owner: object) -> Any:
    inner = getattr(owner, "batch_sampler", None)
    return getattr(owner, "sampler", None) if inner is None else inner


def reshuffle(loader: object) -> None:
    """Changes the order of a loader at random, or else warns. Collective in a site."""
    offset = secrets.randbits(31)
    if distributed.is_initialized() and distributed.group.WORLD:
        offset = broadcast_value(offset, 0, distributed.group.WORLD)
    sampler = _inner_sampler(loader)
    while sampler is not None and not _reseed(sampler, offset):
        sampler = _inner_sampler(sampler)
    if sampler is None:
        warnings.warn(
            "tutti: the loader has no random sampler that tutti could reshuffle. Unless the data or their "
            "seed differ at every start, workers train on the same batches",
            stacklevel=1,
        )
