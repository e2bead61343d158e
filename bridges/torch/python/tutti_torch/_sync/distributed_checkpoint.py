"""Adapts torch.distributed.checkpoint (DCP) to replicas that differ, so a program's calls need no change.

- DCP assumes that equal keys have equal values, and takes each tensor from whichever rank has least to write.
  That would give a patchwork, such as the momentum of one replica with the second moment of another. So DCP
  is told to take the tensors of the lowest rank.
- DCP refuses to load a state that has a key which the checkpoint lacks. But a job may have more replicas than
  the job that has saved the checkpoint.
- DCP loads in place, which no hook of a module sees.

PyTorch has no public way to change these defaults, so the methods of its planners are wrapped.
"""

import functools
import re
import weakref
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from torch.optim import Optimizer

from .._torch_private import async_process_executor
from .loads import note_load_in_place
from .shards import with_resharding

if TYPE_CHECKING:
    from torch.distributed.checkpoint import DefaultLoadPlanner, DefaultSavePlanner

# The keys of state.py that a checkpoint may lack.
_OPTIONAL = re.compile(r"(^|\.)(replica \d+|outer optimizer)\.|(^|\.)loader positions$")
# The optimizers whose state differs between replicas, as it still does after finish().
_differing: weakref.WeakSet[Optimizer] = weakref.WeakSet()


def _wrap(owner: type, name: str, before: Callable[[Any, dict[str, Any]], None]) -> None:
    """Makes a method call before(self, keyword arguments) first."""
    method = getattr(owner, name)

    @functools.wraps(method)
    def wrapped(self: object, *arguments: object, **keywords: object) -> object:
        before(self, keywords)
        return method(self, *arguments, **keywords)

    setattr(owner, name, wrapped)


def _prefer_lowest_rank(planner: "DefaultSavePlanner", _: object) -> None:
    if _differing:
        planner.dedup_save_to_lowest_rank = True


def _prepare_load(planner: "DefaultLoadPlanner", _: object) -> None:
    note_load_in_place(planner.state_dict.values())
    assert planner.metadata
    saved = planner.metadata.state_dict_metadata
    planner.state_dict = {
        key: value for key, value in planner.state_dict.items() if key in saved or not _OPTIONAL.search(key)
    }


@functools.cache
def install() -> None:
    from torch.distributed import checkpoint  # only programs with replicas pay for this import

    def pass_planner_on(_: object, keywords: dict[str, Any]) -> None:
        keywords["planner"] = keywords.get("planner") or checkpoint.DefaultSavePlanner()
        _prefer_lowest_rank(keywords["planner"], None)

    _wrap(checkpoint.DefaultSavePlanner, "create_global_plan", _prefer_lowest_rank)
    _wrap(checkpoint.DefaultLoadPlanner, "create_local_plan", _prepare_load)
    loader = checkpoint.DefaultLoadPlanner
    extended = with_resharding(loader.create_local_plan)
    loader.create_local_plan = extended  # type: ignore[method-assign,assignment]
    # async_save() may write from a new process, which has none of these wrappers.
    if executor := async_process_executor():
        _wrap(executor, "execute_save", pass_planner_on)


def save_only_first_replica(optimizers: Iterable[Optimizer]) -> None:
    """While one of these optimizers exists, DCP takes each tensor from the lowest rank that has it."""
    _differing.update(optimizers)
