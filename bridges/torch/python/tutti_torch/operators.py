"""A low-latency allreduce operator, and tensors in shared memory.

`torch.ops.tutti.all_reduce_(tensor, reduce_op="sum", group_name="")` reduces a dense tensor in place, and
returns None. All ranks must pass the same number of elements and the same type.

- `reduce_op`: "sum", "avg", "product", "min", "max", "band", "bor" or "bxor".
- `group_name`: the name of a process group with the backend tutti. The default is the oldest such group that
  contains all ranks.

The operator blocks, and has the same results, errors and ordering as torch.distributed.all_reduce. It is
faster because it skips PyTorch's wrappers, including the flight recorder. The operator is not differentiable.
Under torch.compile, it reduces a copy of the tensor, and causes no graph break.
"""

import math
from collections.abc import Sequence

import torch
from torch import distributed

from . import _torch_private
from ._backend.groups import tutti_backend

# torch.compile may drop or reorder an operator that only changes its argument, and then ranks would pair
# different collectives. Operators with an ordered effect stay as they are, but they must not change
# arguments. So the compiler is shown such a one, followed by a copy.


@torch.library.custom_op("tutti::_all_reduce", mutates_args=())
def _all_reduce(tensor: torch.Tensor, reduce_op: str, group_name: str) -> torch.Tensor:
    result = tensor.clone(memory_format=torch.contiguous_format)
    torch.ops.tutti.all_reduce_(result, reduce_op, group_name)
    return result


_all_reduce.register_fake(lambda tensor, _reduce_op, _group_name: tensor.new_empty(tensor.shape))


@torch.library.register_fake("tutti::all_reduce_")
def _check_traced_call(tensor: torch.Tensor, reduce_op: str = "sum", group_name: str = "") -> None:
    if _why_not_compilable:
        raise _torch_private.MissingPrivateName(_why_not_compilable)
    if tensor.requires_grad and torch.is_grad_enabled():
        raise ValueError(
            "all_reduce_: the tensor requires a gradient, but this operator has no derivative; use "
            "torch.no_grad(), or torch.distributed.nn.functional.all_reduce"
        )


def _decompose(tensor: torch.Tensor, reduce_op: str = "sum", group_name: str = "") -> None:
    _check_traced_call(tensor)
    tensor.copy_(_all_reduce(tensor, reduce_op, group_name))


def _register_for_compiler() -> str:
    """Returns the error that torch.compile must raise for the operator, or an empty string."""
    try:
        _torch_private.keep_order_when_compiled(torch.ops.tutti._all_reduce.default)
        _torch_private.trace_as(torch.ops.tutti.all_reduce_.default, _decompose)
    except _torch_private.MissingPrivateName as error:
        return str(error)
    return ""


_why_not_compilable = _register_for_compiler()


def symmetric_zeros(
    shape: int | Sequence[int],
    dtype: torch.dtype = torch.float32,
    group: distributed.ProcessGroup | None = None,
) -> torch.Tensor:
    """Returns a CPU tensor of zeros in memory that the other ranks on this node can access directly.

    All ranks of `group` must call this function. Large collectives on that group need fewer copies if all
    ranks pass such tensors, or contiguous views of them. If the ranks cannot share memory, the result is an
    ordinary tensor.

    Each rank owns its tensor, which may outlive the group. The tensor cannot be resized, and is read-only in
    a forked child such as a DataLoader worker. Allocation takes about a millisecond, so reuse the tensor.

    Args:
        shape: The shape of this rank's tensor. Its size in bytes must be the same on all ranks.
        dtype: The type of the elements.
        group: A process group with the backend tutti. The default is the group of all ranks.

    Raises:
        ValueError: If a dimension is negative, or if the group does not use tutti.
        DistBackendError: On all ranks, if their sizes in bytes differ or a node runs out of memory.
    """
    shape = (shape,) if isinstance(shape, int) else tuple(shape)
    if any(size < 0 for size in shape):
        raise ValueError(f"symmetric_zeros: the shape {shape} has a negative size")
    group = distributed.group.WORLD if group is None else group
    backend = tutti_backend(group) if isinstance(group, distributed.ProcessGroup) else None
    if backend is None:
        raise ValueError(
            "symmetric_zeros: expected a process group with the backend tutti, that includes this rank"
        )
    memory = backend.allocate(math.prod(shape) * dtype.itemsize)
    tensor = torch.empty(0, dtype=dtype, device="cpu")
    return tensor.set_(memory.untyped_storage(), 0, shape)  # type: ignore[call-overload]
