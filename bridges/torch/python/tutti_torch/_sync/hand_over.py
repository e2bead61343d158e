"""Gives the engine what a codec has not sent yet, if a state is from other ranks or has another setting.

The saved replica K belongs to the replica K modulo the present number, which offers its part if the program
has loaded it. The engine collects and redistributes those parts; see hand_over_together() in hand_over.hpp.
"""

import warnings
from collections.abc import Callable
from typing import Any

import torch

from .._model.replica import flat
from .run import Run
from .state_format import Header, StateDict

_PREFIX = "other_job/"


def has_replicas(entries: dict[str, Any]) -> bool:
    """Whether HandOver.entries() makes the run continue from the mean of the saved replicas."""
    return f"{_PREFIX}0/replica" in entries


class HandOver:
    """Finds this rank's share of the saved replicas.

    Args:
        rank_key, shard_key: The keys of this rank in the part of a replica; see state.py.
        layout_with: Returns the layout of a job like this one that has a given number of replicas.
    """

    def __init__(self, run: Run, rank_key: str, shard_key: str, layout_with: Callable[[int], str]) -> None:
        self._run = run
        self._rank_key = rank_key
        self._shard_key = shard_key
        self._layout_with = layout_with

    def entries(self, state: StateDict) -> dict[str, Any]:
        """Returns entries for the engine's restore(). All ranks call it, with states of the same step."""
        run = self._run
        header = Header.of(state)
        count = header.replicas()
        if run.membership or not count or not header.has_codec() or state["step"] == 0:
            return {}
        has_deltas = "global model" in header.outer_arrays
        parts = {}
        if header.layout == self._layout_with(count):
            for number in range(run.rail.rank(), count, run.rail.size()):
                if part := self._part(state, number, has_deltas):
                    parts[number] = part
        found = sum(each for (each,) in run.gather_from_rail([len(parts)]))
        if has_deltas and run.parallelism.inside:  # the shards of a model must agree on where it starts
            found = 0 if any(run.parallelism.on_any_rank_inside([found < count])) else found
        if found < count and "replica 0" in state:  # a checkpoint of Lightning has no parts
            self._warn_of_missing_parts(found, count)
        if found == 0 or (has_deltas and found < count):
            return {}
        entries = {
            f"{number}/{name}": value for number, part in parts.items() for name, value in part.items()
        }
        return {_PREFIX + name: value for name, value in (entries | {"ranks": count}).items()}

    def _part(self, state: StateDict, number: int, has_deltas: bool) -> dict[str, Any] | None:
        saved = state.get(f"replica {number}", {})
        [own] = saved.get(self._rank_key) or [None]
        if not own or (own["step"], own["run"]) != (state["step"], state["run"]):
            return None
        if not has_deltas:
            return own["engine"]
        replica = self._run.replica
        samples = [each for each in (own["own_sample"], own["averaged_sample"]) if each is not None]
        if number == 0 and not any(map(replica.has_weights, samples)):  # the program has loaded other weights
            return None
        by_name = saved.get(self._shard_key, {})
        if not all(by_name.get(name) for name in replica.trained):
            return None
        rows = [
            self._run.parallelism.own_rows(parameter, by_name[name][0]["weights"])
            for name, parameter in replica.trained.items()
        ]
        return own["engine"] | {"replica": torch.cat([flat(each).float() for each in rows])}

    def _warn_of_missing_parts(self, found: int, count: int) -> None:
        inside = self._run.parallelism.inside
        if self._run.rail.rank() == 0 and not (inside and inside.rank() > 0):
            warnings.warn(
                f"synchronize: the loaded states have usable parts of only {found} of the {count} saved "
                "replicas, so updates that the codec had not sent yet are lost; load the states of all "
                "ranks, with the same sharding, as docs/reference/pytorch.md describes",
                stacklevel=1,
            )
