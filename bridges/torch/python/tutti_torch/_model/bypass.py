"""Keeps DistributedDataParallel and HSDP from averaging gradients between replicas, which is tutti's task.

Their users expect the average to be there when backward returns, for example to clip it. So if a method
shares the gradient of a step, the exchange also takes place in backward; see backward.py and
end_of_backward.py. Each class here has remove(), which undoes what it has changed.
"""

import inspect
import warnings
import weakref
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from .. import _torch_private
from .backward import BackwardHooks, BackwardWatch, NoSync
from .end_of_backward import EndOfBackward
from .hsdp import NarrowedGroup, replicate_group_of
from .parallelism import Parallelism

# The modules of torch.distributed.algorithms whose hooks only average the gradients, perhaps with a loss.
_AVERAGING_HOOKS = tuple(
    f"ddp_comm_hooks.{name}" for name in ("default_hooks", "powerSGD_hook", "quantization_hooks")
)
# By model, so that a copy of a model has none.
_bypasses: "weakref.WeakKeyDictionary[object, weakref.ref[_Bypass]]" = weakref.WeakKeyDictionary()


class Removable(Protocol):
    def remove(self) -> None: ...


def refuse_lost_features(parallelism: Parallelism) -> None:
    """Raises an error for options of DDP that would silently stop working."""
    ddp = parallelism.ddp
    if not ddp:
        return
    # DDP lists such parameters as ignored, so they would never leave their replica.
    features = {"delay_all_reduce_named_params=": _torch_private.delays_all_reduce(ddp)}
    features["optimizers in backward"] = any(
        map(_torch_private.is_marked_for_optimizer_in_backward, ddp.parameters())
    )
    if parallelism.across and parallelism.crosses(ddp.process_group):
        features["mixed_precision= (use torch.autocast)"] = bool(ddp.mixed_precision)
        features["the Python reducer of torch.compile"] = _torch_private.uses_python_reducer(ddp)
        features["manual finalization of backward"] = getattr(
            ddp, "require_manual_backward_finalization", False
        )
    for feature, is_used in features.items():
        if is_used:
            raise ValueError(
                "synchronize: tutti takes over DDP's communication, and cannot keep "
                f"{feature}; create DistributedDataParallel without that"
            )
    if parallelism.across and not parallelism.part_inside(ddp.process_group):
        _check_hooks(ddp)


def _only_averages(hook: object) -> bool:
    """Looks into wrappers too, such as the result of fp16_compress_wrapper()."""
    captured = inspect.getclosurevars(hook).nonlocals.values() if inspect.isfunction(hook) else ()
    is_known = getattr(hook, "__module__", "").endswith(_AVERAGING_HOOKS)
    return is_known and all(_only_averages(each) for each in captured if callable(each))


def _check_hooks(ddp: DistributedDataParallel) -> None:
    """PyTorch's own hooks compute the mean, as tutti does. Any other hook may compute something else."""
    if hasattr(ddp, "buffer_hook"):
        raise ValueError(
            "synchronize: DDP's hook for buffers would not be called, since all ranks take the buffers of "
            "one; remove the hook, and combine the buffers in the module instead"
        )
    for hook in _torch_private.python_comm_hooks(ddp):
        if not _only_averages(hook):
            raise ValueError(
                f"synchronize: DDP's communication hook {getattr(hook, '__name__', hook)} would not be "
                "called, since tutti averages the gradients; remove the hook. Pass codec= to compress the "
                "gradients, and change them with Tensor.register_hook() or after backward()"
            )
    if _torch_private.has_comm_hook(ddp):
        warnings.warn(
            "synchronize: DDP's communication hook is not called any more, since tutti "
            "averages the gradients; to compress them, pass codec=",
            stacklevel=1,
        )


class _BypassedForward(_torch_private.BypassableDdp):
    """A mixin for the class of a bypassed DDP. A copy of the model has this class too, but no bypass."""

    def is_bypassed(self) -> bool:
        return _bypass_of(self) is not None

    def after_bypassed_forward(self) -> None:
        _bypass_of(self).after_forward()

    def register_comm_hook(self, state: object, hook: Callable[..., object]) -> None:
        if self.is_bypassed():
            raise RuntimeError(
                "synchronize: DDP's communication hook would not be called, since "
                "tutti averages the gradients; to compress them, pass codec="
            )
        return super().register_comm_hook(state, hook)  # type: ignore[misc]

    def join_hook(self, **keywords: object) -> Any:
        if self.is_bypassed():
            raise RuntimeError(
                "synchronize: ranks may have uneven data anyway, and Join would wait for them forever; "
                "remove model.join()"
            )
        return super().join_hook(**keywords)  # type: ignore[misc]


class BypassedDataParallel(_BypassedForward, DistributedDataParallel):
    pass


@torch.compiler.disable
def _bypass_of(model: object) -> "_Bypass | None":
    reference = _bypasses.get(model)
    return reference() if reference else None


class _Bypass:
    """Takes the place of DDP's communication, if each of its ranks is a replica.

    DDP has collectives that no hook replaces: for buffers, for the order of buckets, for unused parameters.
    Each of them would hang if a rank has run out of data, or cost a message in a local step. So its forward
    pass is bypassed, which leaves its reducer idle. What remains of it is no_sync(), which tells whether a
    backward pass is the last one of its step.
    """

    def __init__(self, parallelism: Parallelism, hooks: BackwardHooks) -> None:
        model = parallelism.ddp
        assert model
        self._parallelism = parallelism
        self._model = model
        self._type = type(model)
        self._hooks = hooks
        self._expected_in: int | None = None  # the step in which each further pass averages the gradients
        _BypassedForward.require_support()
        # DDP's buckets are as large as the gradients. A new reducer would lack the program's hook, though.
        self._frees_buckets = not _torch_private.has_comm_hook(model)
        if self._frees_buckets:
            _torch_private.replace_ddp_reducer(model, [nn.Parameter(torch.zeros(1))], [False])
        self._reducer = model.reducer
        model.reducer = _torch_private.IdleReducer(model.reducer, lambda _: self._expect_backward(True))
        if self._type is DistributedDataParallel:
            model.__class__ = BypassedDataParallel
        else:
            model.__class__ = type(self._type.__name__, (_BypassedForward, self._type), {})
        _bypasses[model] = weakref.ref(self)

    def remove(self) -> None:
        self._model.__class__ = self._type
        self._model.reducer = self._reducer
        del _bypasses[self._model]
        trained = list(self._parallelism.trained().values())
        if self._frees_buckets and trained:
            sparse = self._parallelism.sparse_parameters()
            _torch_private.replace_ddp_reducer(self._model, trained, [each in sparse for each in trained])

    def synchronizes(self) -> bool:
        return self._expected_in == self._hooks.steps_of_program

    def _expect_backward(self, is_last: bool) -> None:
        self._expected_in = self._hooks.steps_of_program if is_last else None

    @torch.compiler.disable
    def after_forward(self) -> None:
        if torch.is_grad_enabled():
            self._expect_backward(self._model.require_backward_grad_sync)
        elif not self._model.module.training:
            self._hooks.after_evaluation()


class NarrowedDdp:
    """Makes a DDP that spans several replicas average only inside its own."""

    def __init__(self, parallelism: Parallelism) -> None:
        assert parallelism.ddp
        self._ddp = parallelism.ddp
        self._group = parallelism.ddp.process_group
        inside = parallelism.part_inside(self._group)
        assert inside
        _torch_private.set_ddp_group(self._ddp, inside)

    def remove(self) -> None:
        _torch_private.set_ddp_group(self._ddp, self._group)


class NarrowedHsdp:
    """Makes all units of HSDP that span several replicas average only inside their own."""

    def __init__(self, parallelism: Parallelism) -> None:
        self._originals = {
            each: group for each in parallelism.fsdp_groups() if (group := each.replicate_group())
        }
        crossing = {
            parameters: whole
            for parameters in self._originals
            if (whole := replicate_group_of(parameters)) and parallelism.crosses(whole)
        }
        if any(parameters.has_custom_allreduce() for parameters in crossing):
            raise ValueError(
                f"{parallelism.call}: the allreduce from set_custom_all_reduce() would average the gradients "
                "between the replicas, which is up to tutti; remove that call, and use a codec to compress"
            )
        for parameters, whole in crossing.items():
            parameters.set_replicate_group(NarrowedGroup(whole, parallelism.part_inside(whole)))

    def remove(self) -> None:
        for parameters, group in self._originals.items():
            parameters.set_replicate_group(group)


def take_over_backward(
    parallelism: Parallelism, parameters: Sequence[nn.Parameter], hooks: BackwardHooks
) -> list[Removable]:
    """Confines DDP or HSDP to this replica, and makes backward call the hooks.

    Returns handles whose remove() undoes that.
    """
    ddp = parallelism.ddp
    # The schedule of a pipeline has a backward pass for each microbatch, and may compute gradients by hand.
    if parallelism.is_plain() and not parallelism.may_have_stages():
        no_sync = NoSync(parallelism.module, hooks)
        return [no_sync, BackwardWatch(parameters, hooks, no_sync.synchronizes)]
    if not parallelism.across:  # the whole job is this replica
        return [EndOfBackward(parallelism, parameters, hooks)]
    if not ddp:
        return [NarrowedHsdp(parallelism), EndOfBackward(parallelism, parameters, hooks)]
    if not parallelism.part_inside(ddp.process_group):
        bypass = _Bypass(parallelism, hooks)
        return [BackwardWatch(parameters, hooks, bypass.synchronizes), bypass]
    end = EndOfBackward(parallelism, parameters, hooks)
    return [NarrowedDdp(parallelism), end] if parallelism.crosses(ddp.process_group) else [end]
