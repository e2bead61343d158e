"""Adapts torch.distributed.checkpoint (DCP) to replicas that differ, so a program's calls need no change.

- DCP assumes that equal keys have equal values, and takes each tensor from whichever rank has least to write.
  That would give a patchwork, such as the momentum of one replica with the second moment of another. So DCP
  is told to take the tensors of the lowest rank.
- DCP refuses to load a state that has a key which the checkpoint lacks. But a job may have more replicas than
  the job that has saved the checkpoint.
- DCP loads only the keys that it is shown. But a job with fewer replicas needs the parts of the others too;
  see hand_over.py.
- DCP loads in place, which no hook of a module sees.

PyTorch has no public way to change these defaults, so the methods of its planners are wrapped.
"""

import functools
import itertools
import re
import weakref
from collections.abc import Callable, Collection, Iterable
from typing import TYPE_CHECKING, Any

from torch.optim import Optimizer

from .._torch_private import async_process_executor
from .loads import note_load_in_place
from .shards import with_resharding
from .state_format import Header

if TYPE_CHECKING:
    from torch.distributed.checkpoint import DefaultLoadPlanner, DefaultSavePlanner

# The keys of state.py that a checkpoint may lack.
_OPTIONAL = re.compile(r"(^|\.)(replica \d+|outer optimizer)\.|(^|\.)loader positions$")
_PART = re.compile(r"(^|\.)replica \d+\.(rank \d+$|shard )")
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


def _add_further_replicas(planner: "DefaultLoadPlanner", saved: Collection[str]) -> None:
    """Makes this rank also load its part of the saved replicas that it stands in for."""
    for key in [each for each in planner.state_dict if _PART.search(each)]:
        path = planner.mappings.get(key, ())
        if len(path) < 2 or not isinstance(path[-1], str):
            continue
        at = len(path) - (2 if path[-1].startswith("rank ") else 3)
        prefix = "".join(f"{each}." for each in path[:at])
        if not isinstance(planner.state_dict.get(f"{prefix}run"), str):
            continue
        header = Header.of({"run": planner.state_dict[f"{prefix}run"]})
        # Whole replicas take much memory, and only the residuals of local SGD need them.
        needs_replicas = header.has_codec() or header.setting.startswith("auto")
        if not header.replicas() or (at == len(path) - 3 and not needs_replicas):
            continue
        own = int(str(path[at]).removeprefix("replica "))
        for number in itertools.count(own + header.replicas(), header.replicas()):
            other = (*path[:at], f"replica {number}", *path[at + 1 :])
            other_key = ".".join(map(str, other))
            if other_key not in saved:
                break
            planner.state_dict[other_key] = ()
            planner.mappings[other_key] = other


def _prepare_load(planner: "DefaultLoadPlanner", _: object) -> None:
    note_load_in_place(planner.state_dict.values())
    assert planner.metadata
    saved = planner.metadata.state_dict_metadata
    _add_further_replicas(planner, saved)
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
