"""Small collectives and queries on process groups of any backend, and on their DTensors."""

from collections.abc import Iterable, Sequence
from typing import TypeGuard, TypeVar

import torch
from torch import distributed
from torch.distributed.tensor import DTensor, Replicate, distribute_tensor

from .. import _torch_private
from ..engine import Backend

_Number = TypeVar("_Number", bound=float)


def local(tensor: torch.Tensor) -> torch.Tensor:
    """Returns this rank's shard of a DTensor, and any other tensor as it is."""
    return _torch_private.local_shard(tensor) if is_dtensor(tensor) else tensor


def is_dtensor(tensor: object) -> TypeGuard[DTensor]:
    return isinstance(tensor, DTensor)


def whole(tensor: torch.Tensor) -> torch.Tensor:
    """Returns all of a DTensor, which is collective over its mesh, and any other tensor as it is."""
    detached = tensor.detach()
    return detached.full_tensor() if is_dtensor(detached) else tensor


def placed_like(template: torch.Tensor, values: torch.Tensor) -> torch.Tensor:
    """Gives whole values the placements of `template`, if that is a DTensor. It does not communicate."""
    if not is_dtensor(template):
        return values
    placements = template.placements
    if values.shape != template.shape:
        placements = (Replicate(),) * len(placements)
    return distribute_tensor(values.to(template.device), template.device_mesh, placements, src_data_rank=None)


def ranks_of(group: distributed.ProcessGroup) -> frozenset[int]:
    """Returns the global ranks of a group, as a set."""
    return frozenset(distributed.get_process_group_ranks(group))


def tutti_backend(group: distributed.ProcessGroup, device: torch.device | str = "cpu") -> Backend | None:
    """Returns the backend of a process group for a device, or None if it is not tutti."""
    backend = _torch_private.without_debug_wrapper(_torch_private.backend_of(group, torch.device(device)))
    return backend if isinstance(backend, Backend) else None


def new_group_like(
    group: distributed.ProcessGroup, ranks: Iterable[int], backend: str | None = None
) -> distributed.ProcessGroup:
    """Creates a group with the timeout of another one, and by default with its backends.

    Only the new group's ranks call this.
    """
    created = distributed.new_group(
        sorted(ranks),
        timeout=_torch_private.timeout_of(group),
        use_local_synchronization=True,
        backend=backend or distributed.get_backend_config(group),
    )
    assert isinstance(created, distributed.ProcessGroup)
    return created


def group_of_tutti(group: distributed.ProcessGroup) -> distributed.ProcessGroup:
    """Returns a process group with the same ranks and timeout, whose backend for the CPU is tutti."""
    return group if tutti_backend(group) is not None else new_group_like(group, ranks_of(group), "tutti")


def device_for_numbers(group: distributed.ProcessGroup) -> torch.device:
    """Prefers the CPU, since reading a result from a GPU makes the host wait for all earlier work there."""
    devices = _torch_private.devices_of(group)
    return torch.device("cpu") if any(each.type == "cpu" for each in devices) else devices[0]


def all_gather_numbers(
    numbers: Sequence[_Number], group: distributed.ProcessGroup | None, dtype: torch.dtype = torch.int64
) -> list[list[_Number]]:
    """Returns the list of numbers of each rank.

    All lists must have the same length. A group of None is this rank alone.
    """
    if group is None:
        return [list(numbers)]
    own = torch.tensor(numbers, dtype=dtype, device=device_for_numbers(group))
    found = own.new_empty(group.size() * len(own))
    distributed.all_gather_into_tensor(found, own, group=group)
    return found.view(group.size(), -1).tolist()


def assign(tensor: torch.Tensor, values: torch.Tensor) -> None:
    """Copies values to this rank's part of a tensor.

    An expanded tensor cannot be written, so it is left alone if it has them.
    """
    target = local(tensor).detach()
    if 0 not in target.stride() or not torch.equal(target.cpu(), values.cpu()):
        target.copy_(values)
