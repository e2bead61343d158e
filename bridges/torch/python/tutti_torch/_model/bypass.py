"""Keeps DistributedDataParallel and HSDP from averaging gradients between replicas, which is now tutti's task.

Their users expect the average to be there when backward returns, for example to clip it. So if a method shares the gradient of a step,
the exchange also takes place in backward. Each class here has remove(), which undoes what it has changed.
"""

import dataclasses
import enum
import functools
import warnings
import weakref

import torch
from torch import distributed
from torch.distributed.utils import _to_kwargs
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_leaves

from .parallelism import groups_of_unit, replicate_group_of

_bypasses = weakref.WeakKeyDictionary()  # by model, so that a copy of a model has none


def refuse_lost_features(parallelism):
    """Raises an error for options of DDP that would silently stop working."""
    ddp = parallelism.ddp
    if not ddp:
        return
    # DDP lists such parameters as ignored, so they would never leave their replica.
    features = {"delay_all_reduce_named_params=": ddp._delay_all_reduce_params}
    features["optimizers in backward"] = any(
        hasattr(each, "_in_backward_optimizers") for each in ddp.parameters()
    )
    if parallelism.across and parallelism.crosses(ddp.process_group):
        features["mixed_precision= (use torch.autocast)"] = ddp.mixed_precision
        features["the Python reducer of torch.compile"] = getattr(ddp, "_use_python_reducer", False)
        features["manual finalization of backward"] = getattr(
            ddp, "require_manual_backward_finalization", False
        )
    for feature, is_used in features.items():
        if is_used:
            raise ValueError(
                "synchronize: tutti takes over DDP's communication, and cannot keep "
                f"{feature}; create DistributedDataParallel without that"
            )


def _warn_of_hooks(ddp):
    if ddp._comm_hooks or ddp._get_ddp_logging_data().get("comm_hook"):
        warnings.warn(
            "synchronize: DDP's communication hook is not called any more, since tutti "
            "averages the gradients; to compress them, pass codec=",
            stacklevel=1,
        )
    if hasattr(ddp, "buffer_hook"):
        warnings.warn(
            "synchronize: DDP's hook for buffers is not called any more, and all ranks "
            "take the buffers of one; combine them in the module instead",
            stacklevel=1,
        )


class _BypassedForward:
    """Leaves forward() itself alone, which subclasses override, and torch.compile looks for."""

    def _pre_forward(self, *inputs, **keywords):
        if _bypass_of(self) is None:
            return super()._pre_forward(*inputs, **keywords)
        if self.device_ids:
            (inputs,), (keywords,) = _to_kwargs(
                inputs, keywords, torch.device(self.device_type, self.device_ids[0]), False
            )
        return inputs, keywords

    def _post_forward(self, output):
        bypass = _bypass_of(self)
        if bypass is None:
            return super()._post_forward(output)
        bypass.after_forward(output)
        return output

    def register_comm_hook(self, state, hook):
        if _bypass_of(self):
            raise RuntimeError(
                "synchronize: DDP's communication hook would not be called, since "
                "tutti averages the gradients; to compress them, pass codec="
            )
        return super().register_comm_hook(state, hook)

    def join_hook(self, **keywords):
        if _bypass_of(self):
            raise RuntimeError(
                "synchronize: ranks may have uneven data anyway, and Join would wait for them forever; remove model.join()"
            )
        return super().join_hook(**keywords)


class BypassedDataParallel(_BypassedForward, DistributedDataParallel):
    pass


@torch.compiler.disable
def _bypass_of(model):
    reference = _bypasses.get(model)
    return reference and reference()


class _IdleReducer:
    """With manual optimization, Lightning wakes the reducer itself before each backward pass, and not through forward()."""

    def __init__(self, reducer, prepare_for_backward):
        self._reducer, self.prepare_for_backward = reducer, prepare_for_backward

    def _rebuild_buckets(self):
        return False

    def __getattr__(self, name):
        return getattr(self._reducer, name)


def _tensors_in(output):
    for leaf in tree_leaves(output):
        if torch.is_tensor(leaf):
            yield leaf
        elif dataclasses.is_dataclass(leaf):
            yield from _tensors_in([getattr(leaf, field.name, None) for field in dataclasses.fields(leaf)])


class _Backward(enum.Enum):
    IDLE = enum.auto()  # no exchange has begun
    SENDING = enum.auto()  # each gradient goes to the engine when it is complete
    COLLECTING = enum.auto()  # all go at the end


class _Bypass:
    """Takes the place of DDP's communication, if each of its ranks is a replica.

    DDP has collectives that no hook replaces: for buffers, for the order of buckets, for unused parameters. Each of them would hang if a
    rank has run out of data, or cost a message in a local step. So its forward pass is bypassed, which leaves its reducer idle. What remains
    of it is no_sync(), which tells whether a backward pass is the last one of its step.
    """

    def __init__(self, model, parameters, hooks):
        self._model, self._type, self._hooks = model, type(model), hooks
        self._state, self._expected_in = (
            _Backward.IDLE,
            None,
        )  # the step in which each further gradient begins an exchange
        self._is_end_queued = False
        _warn_of_hooks(model)
        is_plain = type(model) is DistributedDataParallel
        model.__class__ = (
            BypassedDataParallel
            if is_plain
            else type(type(model).__name__, (_BypassedForward, type(model)), {})
        )
        _bypasses[model] = weakref.ref(self)
        model.reducer = _IdleReducer(model.reducer, lambda outputs: self._expect_backward(True, outputs))
        self._handles = [
            parameter.register_post_accumulate_grad_hook(functools.partial(self._after_gradient, number))
            for number, parameter in enumerate(parameters)
        ]

    def remove(self):
        for hook in self._handles:
            hook.remove()
        self._model.__class__, self._model.reducer = self._type, self._model.reducer._reducer
        del _bypasses[self._model]

    def _expect_backward(self, is_last, outputs):
        self._expected_in = self._hooks.steps_of_program if is_last and self._hooks.wants_backward() else None
        self._state, self._is_end_queued = _Backward.IDLE, False
        # Reentrant checkpointing computes gradients in nested passes. An output gets its gradient in the outermost one.
        for tensor in outputs if self._expected_in is not None else ():
            if tensor.requires_grad:
                tensor.register_hook(self._queue_end)

    @torch.compiler.disable
    def after_forward(self, output):
        if torch.is_grad_enabled():
            self._expect_backward(self._model.require_backward_grad_sync, _tensors_in(output))
        elif not self._model.module.training:
            self._hooks.after_evaluation()

    def _queue_end(self, _=None):
        if not self._is_end_queued:
            self._is_end_queued = True
            torch.autograd.Variable._execution_engine.queue_callback(self._end)

    @torch.compiler.disable
    def _after_gradient(self, number, _):
        if (
            self._state is _Backward.IDLE
            and self._expected_in == self._hooks.steps_of_program
            and self._hooks.wants_backward()
        ):
            # These two options say that a gradient may be missing, or be added to several times.
            overlaps = not self._model.find_unused_parameters and not self._model.static_graph
            if self._hooks.begin_backward(overlaps):
                self._state = _Backward.SENDING if overlaps else _Backward.COLLECTING
                self._queue_end()
        if self._state is _Backward.SENDING:
            self._hooks.write_gradient(number)

    def _end(self):
        """A pass that has changed no gradient of a parameter, such as that of torch.autograd.grad(), does not count."""
        self._is_end_queued = False
        if self._state in (_Backward.SENDING, _Backward.COLLECTING):
            self._state = _Backward.IDLE
            self._hooks.end_backward()


class _EndOfBackward:
    """Exchanges the gradients after DDP or FSDP2 has averaged them inside the replica."""

    def __init__(self, hooks):
        self._hooks, self._task = hooks, None

    def request(self):
        """Call it at least once during the last backward pass of a step."""
        task = (
            torch._C._current_graph_task_id()
        )  # -1 outside of backward, where a pipeline schedule reduces its gradients
        if task not in (-1, self._task) and self._hooks.wants_backward():
            self._task = task
            # A callback that a callback queues runs after those of DDP and FSDP2.
            queue = torch.autograd.Variable._execution_engine.queue_callback
            queue(lambda: queue(self._exchange))

    def _exchange(self):
        if self._hooks.begin_backward(overlaps=False):
            self._hooks.end_backward()


class NarrowedDdp:
    """Makes a DDP that spans several replicas average only inside its own."""

    def __init__(self, parallelism, parameters=(), end=None):
        self._ddp, self._group, self._end = parallelism.ddp, parallelism.ddp.process_group, end
        self._ddp._update_process_group(parallelism.part_inside(self._group))
        self._handles = [
            parameter.register_post_accumulate_grad_hook(self._after_gradient) for parameter in parameters
        ]

    def _after_gradient(self, _):
        if self._ddp.require_forward_param_sync:  # it is false after a forward pass under no_sync()
            self._end.request()

    def remove(self):
        for hook in self._handles:
            hook.remove()
        self._ddp._update_process_group(self._group)


class NarrowedHsdp:
    """Replaces HSDP's allreduce of one unit by one within the replica, scaled as if all replicas had the same gradient."""

    def __init__(self, parallelism, name, unit, end=None):
        if not hasattr(unit, "set_custom_all_reduce") or len(groups_of_unit(unit)) > 1:
            reason = (
                "has several parameter groups"
                if len(groups_of_unit(unit)) > 1
                else f"has no way to do so in PyTorch {torch.__version__}"
            )
            raise ValueError(
                f"{parallelism.call}: HSDP must stop averaging between the replicas, but the unit '{name}' {reason}; shard over "
                'the rest of the mesh, as in fully_shard(module, mesh=mesh["shard"]), and pass across=mesh["replicate"]'
            )
        self._unit, self._inside, self._end = unit, parallelism.part_inside(replicate_group_of(unit)), end
        self._original = groups_of_unit(unit)[0]._all_reduce_comm
        unit.set_custom_all_reduce(self)

    def __call__(self, tensor, group, op, async_op=False):
        if self._inside:
            distributed.all_reduce(tensor, op, self._inside)
        if op == distributed.ReduceOp.SUM:  # FSDP2 or the program divides by the count of all ranks
            tensor.mul_(group.size() // (self._inside.size() if self._inside else 1))
        if self._end:
            self._end.request()

    def remove(self):
        self._unit.set_custom_all_reduce(self._original)


def narrow_hsdp(parallelism, end=None):
    """Returns a NarrowedHsdp for each unit whose allreduce would leave the replica."""
    units = {
        groups_of_unit(unit)[0]: (name, unit)
        for name, unit in parallelism.units.items()
        if (group := replicate_group_of(unit)) and parallelism.crosses(group)
    }
    return [NarrowedHsdp(parallelism, name, unit, end) for name, unit in units.values()]


def keep_gradients_in_replica(parallelism, parameters, hooks):
    """Confines DDP or HSDP to this replica. Returns handles whose remove() undoes that."""
    ddp, end = parallelism.ddp, _EndOfBackward(hooks)
    if not parallelism.across:  # the whole job is this replica
        return []
    if not ddp:
        return narrow_hsdp(parallelism, end)
    if not parallelism.part_inside(ddp.process_group):
        return [_Bypass(ddp, parameters, hooks)]
    return [NarrowedDdp(parallelism, parameters, end)] if parallelism.crosses(ddp.process_group) else []
