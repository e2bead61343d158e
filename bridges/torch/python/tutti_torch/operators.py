"""The direct operator, and tensors in symmetric memory.

torch.ops.tutti.all_reduce_(tensor, reduce_op="sum", group_name="") replaces a CPU tensor by its reduction over all ranks, and returns
None. It blocks, as torch.distributed.all_reduce does, and has the same results, errors and place in the order of the group's
collectives. But it skips that function's wrappers, including the flight recorder, and torch.compile keeps it in its graph.

reduce_op: "sum", "avg", "product", "min", "max", "band", "bor" or "bxor".
group_name: that of a process group with the backend tutti. By default, the oldest such group that has all ranks.
"""
import math
from collections.abc import Sequence

import torch
from torch import distributed

from .gradients import tutti_backend


def symmetric_zeros(shape: int | Sequence[int], dtype: torch.dtype = torch.float32,
                    group: distributed.ProcessGroup | None = None) -> torch.Tensor:
    """Returns a tensor of zeros that the other ranks of this machine can access directly. All ranks of the group call it together.

    Long collectives of that group copy less if all ranks pass such tensors, or contiguous views of them. Allocating takes about a
    millisecond, so keep the tensor. It cannot be resized, and may outlive the group. A forked child, such as a worker of a DataLoader,
    can only read it. If the ranks cannot share memory, the result is an ordinary tensor.

    Raises DistBackendError on all ranks if their sizes in bytes differ, or if a machine has too little memory.
    """
    shape = (shape,) if isinstance(shape, int) else tuple(shape)
    if any(size < 0 for size in shape):
        raise ValueError(f"symmetric_zeros: the shape {shape} has a negative size")
    group = distributed.group.WORLD if group is None else group
    backend = tutti_backend(group) if isinstance(group, distributed.ProcessGroup) else None
    if backend is None:
        raise ValueError("symmetric_zeros: expected a process group with the backend tutti, of which this rank is a member")
    memory = backend.allocate(math.prod(shape) * dtype.itemsize)
    return torch.empty(0, dtype=dtype, device="cpu").set_(memory.untyped_storage(), 0, shape)
