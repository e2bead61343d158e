"""Finds the end of the backward pass of a replica with several ranks, where its gradients are complete.

PyTorch first reduces the gradients inside the replica, so the exchange between the replicas cannot overlap
with backward. It still precedes whatever the program does with the gradients, such as clipping them.
"""

import functools
import sys
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn

from .. import _torch_private
from .._backend.groups import is_dtensor, local
from .backward import BackwardHooks, NoSync
from .parallelism import Parallelism

# An ordered set, since all ranks must exchange in the same order.
_in_pipelines: "weakref.WeakKeyDictionary[EndOfBackward, None]" = weakref.WeakKeyDictionary()


class EndOfBackward:
    """Calls the hooks after each backward pass that does not merely accumulate gradients.

    The step() of a pipeline schedule counts as one pass, however many micro-batches it has.
    """

    def __init__(
        self, parallelism: Parallelism, parameters: Sequence[nn.Parameter], hooks: BackwardHooks
    ) -> None:
        self._ddp = parallelism.ddp
        self._parameters = parameters
        self._hooks = hooks
        has_own_switch = parallelism.ddp or parallelism.units
        self._no_sync = None if has_own_switch else NoSync(parallelism.module, hooks)
        self._is_in_schedule = False
        # Only its callback keeps this alive, so a pass that fails leaves nothing behind.
        self._queued: weakref.ref[Callable[[], None]] | None = None
        # FSDP2 calls the hooks of its parameters only in a pass that reduces their gradients.
        watched = filter(is_dtensor, parameters) if parallelism.units else parameters
        self._handles = [each.register_post_accumulate_grad_hook(self._after_gradient) for each in watched]
        if parallelism.may_have_stages() and "torch.distributed.pipelining" in sys.modules:
            _watch_schedules()
            _in_pipelines[self] = None

    def remove(self) -> None:
        _in_pipelines.pop(self, None)
        for handle in self._handles:
            handle.remove()
        if self._no_sync:
            self._no_sync.remove()

    def _synchronizes(self) -> bool:
        return not self._no_sync or self._no_sync.synchronizes()

    @torch.compiler.disable
    def _after_gradient(self, _: torch.Tensor) -> None:
        if self._is_in_schedule or (self._queued and self._queued()) or not self._synchronizes():
            return
        if self._ddp and not self._ddp.require_forward_param_sync:  # after a forward pass under no_sync()
            return
        if _torch_private.current_backward_pass() == -1:  # the program makes FSDP2 reduce by hand
            return
        exchange = functools.partial(EndOfBackward._exchange, self)
        self._queued = weakref.ref(exchange)
        # A callback that a callback queues runs after those of DDP and FSDP2.
        _torch_private.call_after_outermost_backward(lambda: _torch_private.call_after_backward(exchange))

    def _exchange(self) -> None:
        self._queued = None
        self._hooks.begin_backward()
        self._hooks.end_backward()

    def _gradient_versions(self) -> list[tuple[int, int]]:
        gradients = [each.grad for each in self._parameters if each.grad is not None]
        return [(id(each), _torch_private.version_counter(local(each))) for each in gradients]

    def run_schedule(self, step: Callable[[], object]) -> object:
        """A schedule may compute gradients without any hook, and scales them after its last backward pass."""
        before = self._gradient_versions()
        self._is_in_schedule = True
        try:
            result = step()
        finally:
            self._is_in_schedule = False
        if self._gradient_versions() != before and self._synchronizes():
            self._exchange()
        return result


def _watched(original: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(original)
    def step(*arguments: Any, **keywords: Any) -> object:
        call = functools.partial(original, *arguments, **keywords)
        for each in _in_pipelines:
            call = functools.partial(each.run_schedule, call)
        return call()

    return step


@functools.cache
def _watch_schedules() -> None:
    from torch.distributed.pipelining import schedules

    for kind in (schedules.PipelineScheduleSingle, schedules.PipelineScheduleMulti):
        setattr(kind, "step", _watched(kind.step))  # noqa: B010 (a schedule has no hooks)
