"""The shards of the outer optimizer in a checkpoint.

Each shard is a plain tensor whose key says which part of its parameter it is, as in "0.weight[8:16,0:4]". So
every version of PyTorch saves the same format, however the program stages and writes its checkpoint. If a job
with other shards loads it, torch.distributed.checkpoint (DCP) is told to read the overlapping parts.
"""

from __future__ import annotations

import collections
import dataclasses
import functools
import re
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import torch

if TYPE_CHECKING:
    from torch.distributed.checkpoint import DefaultLoadPlanner, LoadPlan, ReadItem

_KEY = re.compile(r"(?P<whole>(.*\.)?outer optimizer\..*?)(\[(?P<slices>\d+:\d+(,\d+:\d+)*)\])?")


def shard_key(name: str, offsets: Sequence[int], shape: Sequence[int]) -> str:
    slices = ",".join(f"{first}:{first + size}" for first, size in zip(offsets, shape, strict=True))
    return f"{name}[{slices}]"


@dataclasses.dataclass(frozen=True)
class _Shard:
    key: str
    whole_key: str
    ranges: list[range]  # of the indices in the whole tensor, for each dimension


def _parse(key: str, shape: Sequence[int]) -> _Shard | None:
    """Returns None unless the key is part of an outer optimizer. A key without slices has a whole tensor."""
    match = _KEY.fullmatch(key)
    if not match:
        return None
    if not match["slices"]:
        return _Shard(key, match["whole"], [range(size) for size in shape])
    ranges = [range(*map(int, each.split(":"))) for each in match["slices"].split(",")]
    return _Shard(key, match["whole"], ranges)


def _read_of_overlap(source: _Shard, target: _Shard) -> ReadItem | None:
    from torch.distributed.checkpoint.metadata import MetadataIndex
    from torch.distributed.checkpoint.planner import LoadItemType, ReadItem

    overlap = [
        range(max(a.start, b.start), min(a.stop, b.stop)) for a, b in zip(source.ranges, target.ranges)
    ]
    if not all(overlap):
        return None

    def offsets_in(shard: _Shard) -> torch.Size:
        return torch.Size(part.start - own.start for part, own in zip(overlap, shard.ranges))

    origin = [0] * len(overlap)
    return ReadItem(
        type=LoadItemType.TENSOR,
        dest_index=MetadataIndex(target.key, origin),
        dest_offsets=offsets_in(target),
        storage_index=MetadataIndex(source.key, origin),
        storage_offsets=offsets_in(source),
        lengths=torch.Size(map(len, overlap)),
    )


def _reads_for(target: _Shard, count: int, sources: list[_Shard]) -> list[ReadItem]:
    reads = [read for source in sources if (read := _read_of_overlap(source, target))]
    found = sum(read.lengths.numel() for read in reads)
    if found != count:
        raise ValueError(
            f"tutti: the checkpoint has {found} of the {count} values of {target.key!r}, so it belongs to "
            "another model, or not all ranks have saved it; load it without the state of synchronize()"
        )
    return reads


def with_resharding(
    create_local_plan: Callable[[DefaultLoadPlanner], LoadPlan],
) -> Callable[[DefaultLoadPlanner], LoadPlan]:
    """Extends a planner's method, which must skip the shards that the checkpoint lacks, to fill them too."""

    @functools.wraps(create_local_plan)
    def extended(planner: DefaultLoadPlanner) -> LoadPlan:
        assert planner.metadata
        saved = planner.metadata.state_dict_metadata
        unsaved = {key: value for key, value in planner.state_dict.items() if key not in saved}
        plan = create_local_plan(planner)
        sources = collections.defaultdict(list)
        for key, metadata in saved.items():
            if source := _parse(key, getattr(metadata, "size", ())):
                sources[source.whole_key].append(source)
        for key, value in unsaved.items():
            if not isinstance(value, torch.Tensor):
                continue
            target = _parse(key, value.shape)
            if target and target.whole_key in sources:
                plan.items.extend(_reads_for(target, value.numel(), sources[target.whole_key]))
                planner.state_dict[key] = value
        return plan

    return extended
