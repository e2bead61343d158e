"""Adapts torch.distributed.checkpoint (DCP) to replicas that differ, so that a program's own calls of it need no change.

- DCP assumes that equal keys have equal values, and takes each tensor from whichever rank has least to write. That would give a
  patchwork, such as the momentum of one replica with the second moment of another. So it is told to take the lowest rank's.
- DCP refuses to load a state that has a key which the checkpoint lacks. But a job may have more replicas than the one that saved it.
- DCP loads in place, which no hook of a module sees.

PyTorch has no public way to change these defaults, so the methods of its planners are wrapped.
"""

import functools
import re
import weakref

from .loads import note_load_in_place
from .shards import with_resharding

_OPTIONAL = re.compile(
    r"(^|\.)(replica \d+|outer optimizer)\.|(^|\.)loader positions$"
)  # the keys of state.py that a checkpoint may lack
_differing = (
    weakref.WeakSet()
)  # optimizers whose state differs between replicas; it still does after finish()


def _wrap(owner, name, before):
    """Makes a method call before(self, keyword arguments) first."""
    method = getattr(owner, name)

    @functools.wraps(method)
    def wrapped(self, *arguments, **keywords):
        before(self, keywords)
        return method(self, *arguments, **keywords)

    setattr(owner, name, wrapped)


def _prefer_lowest_rank(planner, _):
    if _differing:
        planner.dedup_save_to_lowest_rank = True


def _prepare_load(planner, _):
    note_load_in_place(planner.state_dict.values())
    saved = planner.metadata.state_dict_metadata
    planner.state_dict = {
        key: value for key, value in planner.state_dict.items() if key in saved or not _OPTIONAL.search(key)
    }


@functools.cache
def install():
    from torch.distributed import checkpoint  # only programs with replicas pay for this import

    def pass_planner_on(_, keywords):
        keywords["planner"] = keywords.get("planner") or checkpoint.DefaultSavePlanner()
        _prefer_lowest_rank(keywords["planner"], None)

    _wrap(checkpoint.DefaultSavePlanner, "create_global_plan", _prefer_lowest_rank)
    _wrap(checkpoint.DefaultLoadPlanner, "create_local_plan", _prepare_load)
    loader = checkpoint.DefaultLoadPlanner
    loader.create_local_plan = with_resharding(loader.create_local_plan)  # type: ignore[method-assign,assignment]
    # async_save() may write from a new process, which has none of these wrappers.
    if executor := getattr(
        getattr(checkpoint, "_async_process_executor", None), "_ProcessBasedAsyncCheckpointExecutor", None
    ):
        _wrap(executor, "execute_save", pass_planner_on)


def save_only_first_replica(optimizers):
    """As long as one of these optimizers exists, DCP takes a tensor that several ranks have from the lowest."""
    _differing.update(optimizers)
