"""The process group that keeps HSDP's allreduce inside a replica. bypass.py installs it."""

from datetime import timedelta

import torch
from torch import distributed

from .._torch_private import FsdpParameterGroup


class _CompletedWork(distributed.Work):
    def wait(self, timeout: timedelta | None = None) -> bool:
        return True


class NarrowedGroup(distributed.ProcessGroup):
    """Stands in for HSDP's replicate group, and reduces as if all replicas had the gradient of this one.

    A real group of fewer ranks would change the meaning of a program's set_gradient_divide_factor(), which
    counts the ranks of all replicas and may be called in any step.

    Args:
        whole: The replicate group of the mesh.
        inside: The part of `whole` in this replica, or None if that is this rank alone.
    """

    def __init__(self, whole: distributed.ProcessGroup, inside: distributed.ProcessGroup | None) -> None:
        super().__init__(whole.rank(), whole.size())
        self.whole = whole
        self._inside = inside
        self._replicas = whole.size() // (inside.size() if inside else 1)

    def allreduce(  # type: ignore[override]
        self, tensors: list[torch.Tensor], options: distributed.AllreduceOptions
    ) -> distributed.Work:
        (gradients,) = tensors
        if self._inside:
            distributed.all_reduce(gradients, options.reduceOp, self._inside)
        if options.reduceOp == distributed.ReduceOp.SUM:  # the other op of HSDP is AVG
            gradients.mul_(self._replicas)
        return _CompletedWork()


def replicate_group_of(parameters: FsdpParameterGroup) -> distributed.ProcessGroup | None:
    """Returns the group that the program has chosen for HSDP's allreduce, or None for plain FSDP2."""
    group = parameters.replicate_group()
    return group.whole if isinstance(group, NarrowedGroup) else group
