"""Takes the place of DistributedDataParallel's communication while synchronize() is in effect.

DDP has collectives of its own that no hook replaces: for buffers, for the order of buckets, for unused parameters. Each of them would hang
if a rank has run out of data, or cost a message in a local step. So its forward pass is bypassed, which leaves its reducer idle. What
remains of it is no_sync(), which tells whether a backward pass is the last one of its step.
"""
import weakref

import torch
from torch.distributed.utils import _to_kwargs
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_leaves

_bypasses = weakref.WeakKeyDictionary()  # by model, so that a copy of a model has none


class _BypassedForward:
    def forward(self, *inputs, **keywords):
        bypass = _bypass_of(self)
        if bypass is None:
            return super().forward(*inputs, **keywords)
        is_watched = bypass.before_forward(self)
        if self.device_ids:
            (inputs,), (keywords,) = _to_kwargs(inputs, keywords, torch.device(self.device_type, self.device_ids[0]), False)
        output = self.module(*inputs, **keywords)
        if is_watched:
            bypass.after_forward(output)
        return output

    def join_hook(self, **keywords):
        if _bypass_of(self):
            raise RuntimeError("synchronize: ranks may have uneven data anyway, and Join would wait for them forever; remove model.join()")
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


class Bypass:
    """Notifies a Synchronizer of the last backward pass of each step: its start, the gradients that may be sent early, and its end."""

    def __init__(self, model, parameters, synchronizer):
        self._model, self._type, self._parameters, self._synchronizer = model, type(model), parameters, synchronizer
        self._hooks = None  # of the parameters, during backward
        is_plain = type(model) is DistributedDataParallel
        model.__class__ = BypassedDataParallel if is_plain else type(type(model).__name__, (_BypassedForward, type(model)), {})
        _bypasses[model] = weakref.ref(self)
        self._watches = []  # hooks of the parameters that notice a backward pass whose outputs are unknown
        model.reducer = _IdleReducer(model.reducer, self._prepare_for_backward)

    def remove(self):
        self._stop_watching()
        self._model.__class__, self._model.reducer = self._type, self._model.reducer._reducer
        del _bypasses[self._model]

    @torch.compiler.disable
    def before_forward(self, model):
        return torch.is_grad_enabled() and model.require_backward_grad_sync and self._synchronizer._wants_backward()

    @torch.compiler.disable
    def after_forward(self, output):
        for tensor in tree_leaves(output):
            if torch.is_tensor(tensor) and tensor.requires_grad:
                tensor.register_hook(self._begin)

    def _prepare_for_backward(self, _):
        self._stop_watching()
        if self._synchronizer._wants_backward():
            self._watches = [parameter.register_hook(self._begin) for parameter in self._parameters if parameter.requires_grad]

    def _stop_watching(self):
        for watch in self._watches:
            watch.remove()
        self._watches = []

    def _begin(self, _):
        # These two options say that a gradient may be missing, or be added to several times.
        overlaps = not self._model.find_unused_parameters and not self._model.static_graph
        if self._hooks is not None or not self._synchronizer._begin_backward(overlaps):
            return
        self._hooks = [parameter.register_post_accumulate_grad_hook(lambda _, number=number: self._synchronizer._send_gradient(number))
                       for number, parameter in enumerate(self._parameters) if overlaps and parameter.requires_grad]
        torch.autograd.Variable._execution_engine.queue_callback(self._end)

    def _end(self):
        for hook in self._hooks:
            hook.remove()
        self._hooks = None
        self._stop_watching()
        self._synchronizer._end_backward()
