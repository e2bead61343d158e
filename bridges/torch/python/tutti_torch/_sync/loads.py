"""Notices that a program has put other weights into its model, as when it rolls back after a loss spike.

The method would take the jump for progress, and its outer momentum could amplify the jump. Only the
program knows what a load means, so the next step raises an error unless restart() has been called.

Programs also load an EMA for an evaluation, on any rank, and then put the weights back exactly.
Such a *swap* needs no restart.
"""

import contextlib
import weakref
from collections.abc import Callable, Iterable, Iterator

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from .._backend.groups import local
from .._model import optimizers
from .run import Run

# The hooks look their watch up here, so that a copy of a model, which has the hooks too, has no watch.
_watches: "weakref.WeakKeyDictionary[nn.Module, weakref.ref[LoadWatch]]" = weakref.WeakKeyDictionary()


def _watch_of(module: nn.Module) -> "LoadWatch | None":
    reference = _watches.get(module)
    return reference() if reference else None


def _load_pre_hook(
    module: nn.Module, state: object, prefix: str, metadata: object, strict: bool, missing: object, *_: object
) -> None:
    if watch := _watch_of(module):
        watch.note_load(call=missing)  # all modules of one call get the same list of missing keys


def _load_post_hook(module: nn.Module, _: object) -> None:
    if watch := _watch_of(module):
        watch.note_end_of_load()


def note_load_in_place(values: Iterable[object]) -> None:
    """torch.distributed.checkpoint is about to write to these values, which may belong to any model."""
    addresses = {local(each).data_ptr() for each in values if isinstance(each, torch.Tensor)} - {0}
    for watch in {_watch_of(module) for module in list(_watches)}:
        if watch and any(local(each).data_ptr() in addresses for each in watch.replica.parameters):
            watch.note_load(call=None)


class LoadWatch:
    """Watches one replica, by comparing samples of its weights."""

    _before_load: Callable[[], None]  # attach() sets these two
    _after_load: Callable[[], None]

    def __init__(self, run: Run) -> None:
        self._run = run
        self.replica = run.replica
        self._hooks: list[RemovableHandle] = []
        self._has_begun = False
        self._is_paused = False
        self._after_step: torch.Tensor | None = None  # a sample; None if loads need no restart

        # Loads
        self.has_seen_load = False  # since the last step, even if the load has changed nothing
        self._last_call: object = None  # identifies the last call of load_state_dict()
        self._replaced: torch.Tensor | None = None  # a sample from before the first load that is not undone
        self._has_been_away = False  # whether the weights have differed from that sample

        # Writes in place. The tensors stay on the device of the model, so that the host need not wait.
        self._steps = 0
        self._before_step: torch.Tensor | None = None  # a sample
        self._movement: torch.Tensor | None = None  # how far the last step has moved the sample
        self._has_jumped: torch.Tensor | None = None
        self._has_jumped_on_host: torch.Tensor | None = None  # a copy, if the engine is on a GPU
        if self.replica.gpu:
            self._has_jumped_on_host = torch.zeros((), dtype=torch.bool, device="cpu", pin_memory=True)

    def attach(self, before_load: Callable[[], None], after_load: Callable[[], None]) -> None:
        """From now on, each load calls before_load(), and a load of the whole module also after_load()."""
        self._before_load = before_load
        self._after_load = after_load
        root = self._run.parallelism.module
        for module in root.modules():
            is_trained = any(each.requires_grad for each in module.parameters(recurse=False))
            if isinstance(module, torch.jit.ScriptModule) or not (is_trained or module is root):
                continue
            _watches[module] = weakref.ref(self)
            self._hooks.append(module.register_load_state_dict_pre_hook(_load_pre_hook))
            if module is root:
                self._hooks.append(module.register_load_state_dict_post_hook(_load_post_hook))

    def remove(self) -> None:
        self._after_step = None
        self._replaced = None
        self._has_begun = False
        for hook in self._hooks:
            hook.remove()

    def remember(self) -> None:
        """Call it when a step or the engine has changed the weights."""
        self._has_begun = True
        self._replaced = None
        self.has_seen_load = False
        if self._run.traits.is_bulk_synchronous and not self._run.membership:
            return  # bsp keeps no model, so a load between steps means what it means in DDP
        self._after_step = self.replica.sample()
        if self._before_step is not None:
            self._movement = (self._after_step - self._before_step).norm()
            self._before_step = None
            self._steps += 1

    @contextlib.contextmanager
    def while_engine_writes(self) -> Iterator[None]:
        """A context for exchanges between the program's steps, which must not overwrite loaded weights."""
        if self._after_step is None:
            yield
        elif self.has_loaded():
            with self.replica.keeping_weights():
                yield
        else:
            before = self.replica.sample()
            yield
            if not self.replica.has_weights(before):
                self.remember()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """A context for averaged_model(), which checks the loads inside its block itself."""
        self._is_paused = True
        try:
            yield
        finally:
            self._is_paused = False

    def note_load(self, call: object) -> None:
        if call is not None and call is self._last_call:
            return
        self._last_call = call
        self._before_load()
        if not self._has_begun or self._is_paused:
            return
        self.has_seen_load = True
        self.forget_swap()
        if self._replaced is None:
            self._replaced = self.replica.sample()
            self._has_been_away = False

    def note_end_of_load(self) -> None:
        self._after_load()
        self.forget_swap()

    def forget_swap(self) -> None:
        """Forgets the loads so far if the program has put its weights back."""
        if self._replaced is None or self._is_paused:
            return
        self._has_been_away |= not self.replica.has_weights(self._replaced)
        is_certain = self._has_been_away or self._after_step is not None
        if is_certain and not self.has_other_weights():
            self._replaced = None

    def has_weights_of_last_step(self) -> bool:
        return self._after_step is not None and self.replica.has_weights(self._after_step)

    def has_loaded(self) -> bool:
        """Whether the next step needs a restart."""
        return self._after_step is not None and self.has_other_weights()

    def has_other_weights(self) -> bool:
        """Whether the program has loaded weights since the last step, and not only swapped them."""
        if self._replaced is None or self.has_weights_of_last_step():
            return False
        if self._after_step is None:
            return not self.replica.has_weights(self._replaced)
        # The program may have clamped its weights between the step and a swap.
        return not (self._has_been_away and self.replica.has_weights(self._replaced))

    def require_no_load(self) -> None:
        if self.has_loaded():
            raise RuntimeError(
                f"synchronize: other weights were loaded after step {self._run.step()}, and "
                f"{self._run.method!r} would take that jump for progress; {self._remedy()}. After "
                "an evaluation of other weights, put this rank's own weights back exactly"
            )

    def _remedy(self) -> str:
        if self._run.membership:
            return "with a membership, load weights before the first step or after finish()"
        return "to continue from the new weights, call sync.restart() on all ranks"

    # ---- Writes in place, which no hook announces. Ranks cannot agree on them, so harmful ones are errors.

    def _is_watching_writes(self) -> bool:
        """Other methods take a jump as it is, but these multiply deltas."""
        traits = self._run.traits
        return (traits.amplifies_jumps or traits.skips_steps) and self._after_step is not None

    def _is_jump(self, sample: torch.Tensor) -> torch.Tensor:
        assert self._after_step is not None
        jump = sample.to(self._after_step.device) - self._after_step
        limit = max(0.001, self.replica.rounding()) * self._after_step.norm()
        if self._movement is not None:
            limit = limit + 20 * self._movement
        # Clamping and sparse updates change few values, and a projection changes them about as much as a step
        # does. But the first projection may be large: in the first forward pass for an embedding with
        # max_norm, and otherwise after the first step.
        fraction = {0: 0.9, 1: 1}.get(self._steps, 0.25)
        return (jump.norm() > limit) & (jump.count_nonzero() > fraction * len(jump))

    def before_finish(self) -> None:
        """Weights that were overwritten after the last step, as by an EMA, count as loaded."""
        switches_mode = optimizers.modes_of(self.replica.optimizers)  # which writes in place too
        if self._is_watching_writes() and not switches_mode and self._is_jump(self.replica.sample()):
            self.has_seen_load = True
            self._replaced = self._after_step

    def before_step(self) -> None:
        if not self._is_watching_writes() or self._before_step is not None:
            return
        self._before_step = self.replica.sample()
        has_jumped = self._is_jump(self._before_step)
        self._has_jumped = has_jumped if self._has_jumped is None else self._has_jumped | has_jumped
        if has_jumped.is_cpu:
            self.require_no_jump()
        elif self._has_jumped_on_host is not None:
            # The engine waits for the GPU in each exchange, so this copy needs no wait of its own.
            self._has_jumped_on_host.copy_(self._has_jumped, non_blocking=True)

    def require_no_jump(self) -> None:
        """On a GPU, call it only after an exchange."""
        if self._has_jumped is None:
            return
        has_jumped = self._has_jumped_on_host if self.replica.gpu else self._has_jumped
        if has_jumped:
            self._before_step = None
            self._has_jumped = None
            raise RuntimeError(
                "synchronize: the program has overwritten the weights between two steps, and "
                f"{self._run.method!r} could amplify that jump; {self._remedy()}"
            )
