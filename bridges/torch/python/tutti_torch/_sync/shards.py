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
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

import torch

if TYPE_CHECKING:
    from torch.distributed.checkpoint import DefaultLoadPlanner, LoadPlan, ReadItem

_KEY = re.compile(r"(?P<whole>.*?)(\[(?P<slices>\d+:\d+(,\d+:\d+)*)\])?")
_OUTER_OPTIMIZER = "outer optimizer."  # in the flattened keys of DCP


def shard_key(name: str, offsets: Sequence[int], shape: Sequence[int]) -> str:
    slices = ",".join(f"{first}:{first + size}" for first, size in zip(offsets, shape, strict=True))
    return f"{name}[{slices}]"


@dataclasses.dataclass(frozen=True)
class _Shard:
    key: str
    whole_key: str
    ranges: list[range]  # of the indices in the whole tensor, for each dimension

    def slices_of(self, part: list[range]) -> tuple[slice, ...]:
        """Returns where a part of the whole tensor is in this shard."""
        return tuple(
            slice(each.start - own.start, each.stop - own.start) for each, own in zip(part, self.ranges)
        )


def _parse(key: str, shape: Sequence[int]) -> _Shard:
    """A key without slices has a whole tensor."""
    match = _KEY.fullmatch(key)
    assert match
    if not match["slices"]:
        return _Shard(key, match["whole"], [range(size) for size in shape])
    ranges = [range(*map(int, each.split(":"))) for each in match["slices"].split(",")]
    return _Shard(key, match["whole"], ranges)


def _by_whole_key(shards: Iterable[_Shard]) -> dict[str, list[_Shard]]:
    found = collections.defaultdict(list)
    for shard in shards:
        found[shard.whole_key].append(shard)
    return found


def _overlaps(target: _Shard, sources: list[_Shard]) -> Iterator[tuple[_Shard, list[range]]]:
    """Yields each source that has a part of the target, and the indices of that part."""
    for source in sources:
        part = [
            range(max(a.start, b.start), min(a.stop, b.stop)) for a, b in zip(source.ranges, target.ranges)
        ]
        if all(part):
            yield source, part


def merged_shards(
    parts: Iterable[Mapping[str, Mapping[str, torch.Tensor]]],
) -> dict[str, dict[str, torch.Tensor]]:
    """Joins the outer optimizers that several ranks have saved, so that a rank with any rows finds them."""
    merged: dict[str, dict[str, torch.Tensor]] = {}
    for part in parts:
        for array, shards in part.items():
            merged.setdefault(array, {}).update(shards)
    return merged


class SavedShards:
    """Shards in memory, such as those of all ranks after dcp_to_torch_save()."""

    def __init__(self, tensors: Mapping[str, torch.Tensor]) -> None:
        self._tensors = tensors
        self._shards = _by_whole_key(_parse(key, each.shape) for key, each in tensors.items())

    def read(self, key: str, out: torch.Tensor) -> bool:
        """Copies the values of the shard with this key to `out`. Returns whether all were found."""
        target = _parse(key, out.shape)
        count = 0
        for source, part in _overlaps(target, self._shards.get(target.whole_key, [])):
            values = self._tensors[source.key][source.slices_of(part)]
            out[target.slices_of(part)].copy_(values)
            count += values.numel()
        return count == out.numel()


def _read_of(part: list[range], source: _Shard, target: _Shard) -> ReadItem:
    from torch.distributed.checkpoint.metadata import MetadataIndex
    from torch.distributed.checkpoint.planner import LoadItemType, ReadItem

    origin = [0] * len(part)
    return ReadItem(
        type=LoadItemType.TENSOR,
        dest_index=MetadataIndex(target.key, origin),
        dest_offsets=torch.Size(each.start for each in target.slices_of(part)),
        storage_index=MetadataIndex(source.key, origin),
        storage_offsets=torch.Size(each.start for each in source.slices_of(part)),
        lengths=torch.Size(map(len, part)),
    )


def _reads_for(target: _Shard, count: int, sources: list[_Shard]) -> list[ReadItem]:
    reads = [_read_of(part, source, target) for source, part in _overlaps(target, sources)]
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
        unsaved = {
            key: value
            for key, value in planner.state_dict.items()
            if key not in saved and _OUTER_OPTIMIZER in key and isinstance(value, torch.Tensor)
        }
        plan = create_local_plan(planner)
        if not unsaved:  # parsing the keys of all ranks takes seconds in a large job
            return plan
        sources = _by_whole_key(
            _parse(key, getattr(metadata, "size", ()))
            for key, metadata in saved.items()
            if _OUTER_OPTIMIZER in key
        )
        for key, value in unsaved.items():
            target = _parse(key, value.shape)
            if target.whole_key in sources:
                plan.items.extend(_reads_for(target, value.numel(), sources[target.whole_key]))
                planner.state_dict[key] = value
        return plan

    return extended
