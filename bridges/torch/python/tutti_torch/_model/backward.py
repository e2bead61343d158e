"""Follows the backward passes of a model, so that its gradients can be averaged while backward runs.

One class serves plain modules and modules in DistributedDataParallel. They differ only in how the program
marks the passes that merely accumulate gradients.
"""

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

import torch
from torch import nn
from torch.autograd.graph import get_gradient_edge

from .. import _torch_private

_FLAG = "require_backward_grad_sync"  # false under no_sync()


class BackwardHooks(Protocol):
    """What this folder calls in the class Hooks of _sync/hooks.py, which documents the methods."""

    @property
    def steps_of_program(self) -> int: ...
    def is_evaluating(self) -> bool: ...
    def begin_accumulation(self) -> None: ...
    def begin_backward(self) -> bool: ...
    def begin_sending(self, is_expected: list[bool]) -> None: ...
    def write_gradient(self, number: int) -> None: ...
    def end_backward(self) -> None: ...
    def after_evaluation(self) -> None: ...


class _Pass:
    """One call of backward(), together with the nested passes of reentrant checkpointing.

    Attributes:
        is_in_graph: For each parameter, whether it is in the graph. Empty if no gradient can be sent early.
        additions: For each parameter, how often the pass has added to its gradient.
    """

    def __init__(self, parameter_count: int) -> None:
        self.is_in_graph: list[bool] = []
        self.additions = [0] * parameter_count
        self._expected: list[int] = []

    def expect(self, is_in_graph: list[bool], additions: list[int]) -> None:
        """`additions` is empty if they cannot be predicted."""
        self.is_in_graph = is_in_graph
        self._expected = additions

    def count_addition(self, number: int) -> bool:
        """Returns whether the gradient of the parameter is known to be complete."""
        self.additions[number] += 1
        return bool(self._expected) and self.additions[number] >= self._expected[number]


class BackwardWatch:
    """Tells the hooks when a backward pass begins, when each gradient is complete, and when the pass ends.

    The graph of a pass shows which parameters will get a gradient, so unused parameters delay no bucket. But
    reentrant checkpointing hides parts of the graph, and may add to a gradient several times. The watch
    therefore remembers how many additions it has seen for each parameter, both when the parameter was in the
    graph and when it was not. A pass with a combination that is new, such as the first pass, sends all
    gradients at its end.

    On CUDA, only the first pass does so, unless there are nested passes. A combination can be new on just one
    rank, which would then launch tutti's NCCL calls after those that the program makes in backward, such as
    those of SyncBatchNorm, while the other ranks launch them before.

    A pass that changes no parameter's gradient, such as that of torch.autograd.grad(), does not count.

    Args:
        parameters: The trained parameters, in the order of the engine.
        hooks: Receives the events.
        synchronizes: Returns whether the pass that is now beginning should average the gradients.
    """

    def __init__(
        self, parameters: Sequence[nn.Parameter], hooks: BackwardHooks, synchronizes: Callable[[], bool]
    ) -> None:
        self._hooks = hooks
        self._synchronizes = synchronizes
        self._accumulators = [get_gradient_edge(each).node for each in parameters]
        self._additions_seen: dict[tuple[int, bool], int] = {}
        self._has_nested_passes = False
        # The graph and the additions of the last pass, if the same pass would now be as expected.
        self._usual: tuple[list[bool], list[int]] | None = None
        self._is_on_cuda = any(each.is_cuda for each in parameters)
        # Only the callback at the end of a pass keeps it alive, so a pass that fails leaves nothing behind.
        self._running: weakref.ref[_Pass] | None = None
        # Unlike hooks on the parameters, these run after all hooks of the program, as those of DDP do.
        self._handles = [
            node.register_hook(functools.partial(self._after_gradient, number))
            for number, node in enumerate(self._accumulators)
        ]

    def remove(self) -> None:
        for handle in self._handles:
            handle.remove()
        self._accumulators.clear()

    @torch.compiler.disable
    def _after_gradient(self, number: int, _: object, added: tuple[torch.Tensor | None]) -> None:
        if added[0] is None:  # a custom function may return None as a gradient
            return
        current = (self._running and self._running()) or self._begin()
        if current.count_addition(number):
            self._hooks.write_gradient(number)

    def _begin(self) -> _Pass:
        current = _Pass(len(self._accumulators))
        synchronizes = self._synchronizes()
        self._running = weakref.ref(current)
        _torch_private.call_after_outermost_backward(functools.partial(self._end, current, synchronizes))
        if not synchronizes:
            self._hooks.begin_accumulation()
        elif self._hooks.begin_backward():
            is_in_graph = _torch_private.will_backward_execute(self._accumulators)
            expected = self._expected_additions(is_in_graph)
            current.expect(is_in_graph, expected)
            if expected:
                self._hooks.begin_sending([count > 0 for count in expected])
        return current

    def _expected_additions(self, is_in_graph: list[bool]) -> list[int]:
        if self._usual and self._usual[0] == is_in_graph:
            return self._usual[1]
        keys = list(enumerate(is_in_graph))
        trusts_graph = self._is_on_cuda and self._additions_seen and not self._has_nested_passes
        if not trusts_graph and not all(key in self._additions_seen for key in keys):
            return []
        expected = [self._additions_seen.get(key, int(key[1])) for key in keys]
        # A parameter that seems unused may be in a nested pass that earlier steps have left out.
        return [] if self._has_nested_passes and 0 in expected else expected

    def _end(self, current: _Pass, synchronizes: bool) -> None:
        self._running = None
        if current.is_in_graph and self._usual != (current.is_in_graph, current.additions):
            self._learn_from(current)
        if synchronizes:
            self._hooks.end_backward()

    def _learn_from(self, current: _Pass) -> None:
        for number, is_in_graph in enumerate(current.is_in_graph):
            count = max(current.additions[number], self._additions_seen.get((number, is_in_graph), 0))
            self._has_nested_passes |= count > is_in_graph
            if count > 0 or not is_in_graph:
                self._additions_seen[number, is_in_graph] = count
        self._usual = None
        if self._expected_additions(current.is_in_graph) == current.additions:
            self._usual = current.is_in_graph, current.additions


class NoSync:
    """Gives a plain module the no_sync() and the require_backward_grad_sync of DistributedDataParallel.

    DDP reads that flag in the forward pass. A program need not call the forward() of a plain module, so here
    the flag counts when backward begins.
    """

    def __init__(self, module: nn.Module, hooks: BackwardHooks) -> None:
        self._attributes = vars(module)
        self._hooks = hooks
        added = {_FLAG: True, "no_sync": self}
        self._added = {name: value for name, value in added.items() if not hasattr(module, name)}
        self._attributes.update(self._added)

    @contextlib.contextmanager
    def __call__(self) -> Iterator[None]:
        before = self._attributes[_FLAG]
        self._attributes[_FLAG] = False
        try:
            yield
        finally:
            self._attributes[_FLAG] = before

    def __reduce__(self) -> tuple[object, ...]:
        """A copy or a pickle of the module gets a no_sync() that does nothing, and that needs no tutti."""
        return functools.partial, (contextlib.nullcontext,)

    def synchronizes(self) -> bool:
        """A program evaluates the module inside DDP, often on one rank, and DDP ignores those passes."""
        return bool(self._attributes.get(_FLAG, True)) and not self._hooks.is_evaluating()

    def remove(self) -> None:
        for name in self._added:
            self._attributes.pop(name, None)
