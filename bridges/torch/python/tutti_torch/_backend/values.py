"""Sends nested tensors, numbers and strings to other ranks.

The object collectives of torch.distributed would unpickle what a peer has
sent, and so let it run any code in this process.
"""

import hashlib
from typing import Any, TypeVar

import torch
from torch import distributed

from .encoding import pack, unpack
from .groups import device_for_numbers

_Value = TypeVar("_Value")


def short_hash(values: object) -> str:
    return hashlib.sha256(repr(values).encode()).hexdigest()[:8]


def _pack_on_all_ranks(value: object, group: distributed.ProcessGroup) -> tuple[torch.Tensor, list[int]]:
    """Returns this rank's bytes, padded to one length on all ranks, and the unpadded length of each rank."""
    device = device_for_numbers(group)
    own = torch.frombuffer(pack(value), dtype=torch.uint8)
    sizes = torch.empty(group.size(), dtype=torch.int64, device=device)
    distributed.all_gather_into_tensor(sizes, torch.tensor([own.numel()], device=device), group=group)
    return torch.nn.functional.pad(own, (0, int(sizes.max()) - own.numel())).to(device), sizes.tolist()


def _unpack_tensor(tensor: torch.Tensor, size: int) -> Any:
    packed = bytearray(size)  # Tensor.numpy() would need NumPy
    torch.frombuffer(packed, dtype=torch.uint8).copy_(tensor[:size])
    return unpack(packed)


def broadcast_value(value: _Value, source: int, group: distributed.ProcessGroup) -> _Value:
    """Returns the value of the rank `source` of the group."""
    is_source = group.rank() == source
    tensor, sizes = _pack_on_all_ranks(value if is_source else None, group)
    distributed.broadcast(tensor, distributed.get_global_rank(group, source), group)
    return value if is_source else _unpack_tensor(tensor, sizes[source])


def all_gather_values(value: _Value, group: distributed.ProcessGroup) -> list[_Value]:
    tensor, sizes = _pack_on_all_ranks(value, group)
    parts = [torch.empty_like(tensor) for _ in sizes]
    distributed.all_gather(parts, tensor, group)
    return list(map(_unpack_tensor, parts, sizes))
