"""Notices that a program has put other weights into its model, as when it rolls back after a loss spike.

The run must then start again, since the method would take the jump for progress, and its outer momentum would repeat it. That needs all
ranks, and each decides alone whether to meet the others. So the decision follows what the program *does*, which is the same on all ranks,
and not whether the weights have changed, which they have not on the replica that wrote the checkpoint.

Programs also load an EMA for an evaluation, on any rank, and then put the weights back. Such a *swap* is no load.
"""
import dataclasses
import weakref

import torch

from .groups import local

_watches = weakref.WeakKeyDictionary()  # by module, so that a copy of a model, which has the hooks too, has no watch


def _watch_of(module):
    reference = _watches.get(module)
    return reference and reference()


def _load_pre_hook(module, _state, _prefix, _metadata, _strict, missing_keys, *_):
    if watch := _watch_of(module):
        watch.note_load(call=missing_keys)  # all modules of one call get the same list


def _load_post_hook(module, _):
    if watch := _watch_of(module):
        watch.after_load()


def note_load_in_place(tensors):
    """torch.distributed.checkpoint is about to write to these tensors, which may belong to any model."""
    addresses = {local(each).data_ptr() for each in tensors if torch.is_tensor(each)} - {0}
    for watch in {_watch_of(module) for module in list(_watches)} - {None}:
        if any(local(each).data_ptr() in addresses for each in watch.replica.parameters):
            watch.note_load(call=None)


@dataclasses.dataclass
class _Loads:
    """The loads since the last step."""

    first_sample: torch.Tensor  # before the first
    last_call: object = None
    count: int = 0
    has_checkpoint: bool = False  # whether one was by torch.distributed.checkpoint, which set_state_dict() then repeats
    farthest: float = 0  # the largest distance from the weights of the last step at which one of them began


class LoadWatch:
    """Watches one replica. It calls before_load() for each load, and after_load() when the whole module has been loaded."""

    def __init__(self, run, before_load, after_load):
        self.replica, self._before_load, self.after_load = run.replica, before_load, after_load
        self._run, self._after_step, self._loads = run, None, None
        self._before_step = self._movement = self._has_jumped = None  # on the device of the model
        root = run.parallelism.module
        modules = [each for each in root.modules() if each is root or any(one.requires_grad for one in each.parameters(recurse=False))]
        modules = [each for each in modules if not isinstance(each, torch.jit.ScriptModule)]
        _watches.update(dict.fromkeys(modules, weakref.ref(self)))
        self._hooks = [each.register_load_state_dict_pre_hook(_load_pre_hook) for each in modules]
        self._hooks += [each.register_load_state_dict_post_hook(_load_post_hook) for each in modules if each is root]

    def remove(self):
        self._after_step = None
        for hook in self._hooks:
            hook.remove()

    def remember(self):
        """Call it when a step or the engine has changed the weights. bsp keeps no model, so it needs no restart."""
        if self._run.traits.is_bulk_synchronous:
            return
        self._after_step, self._loads = self.replica.sample(), None
        if self._before_step is not None:
            self._movement, self._before_step = (self._after_step - self._before_step).norm(), None

    def _distance(self, sample):
        return float((sample.cpu() - self._after_step.cpu()).nan_to_num().norm())

    def note_load(self, call):
        if self._after_step is None or (call is not None and self._loads and self._loads.last_call is call):
            return
        sample = self.replica.sample()
        loads = self._loads = self._loads or _Loads(sample)
        loads.last_call, loads.count, loads.has_checkpoint = call, loads.count + 1, loads.has_checkpoint or call is None
        loads.farthest = max(loads.farthest, self._distance(sample))
        self._before_load()

    def has_weights_of_last_step(self):
        return self._after_step is not None and self.replica.has_weights(self._after_step)

    def has_loaded(self):
        """Whether the program has loaded weights since the last step, and not only swapped them."""
        loads = self._loads
        if not loads:
            return False
        # It may also have clamped them after the step, so they need not be exactly those again.
        is_back = loads.farthest > 0 and self._distance(self.replica.sample()) <= 0.1 * loads.farthest
        has_loaded_twice = loads.count > 1 and not loads.has_checkpoint
        return not is_back and not (has_loaded_twice and self.replica.has_weights(loads.first_sample))

    # ---- Writes in place, which no hook announces. Ranks cannot agree on those, so they are an error where they would do harm.

    def before_step(self):
        if not self._run.traits.has_outer_momentum or self._after_step is None or self._before_step is not None:
            return
        self._before_step = self.replica.sample()
        jump = self._before_step - self._after_step
        limit = max(0.001, self.replica.rounding()) * self._after_step.norm() + (0 if self._movement is None else 20 * self._movement)
        # Clamping and sparse updates change few values, and a projection changes them about as much as a step does. But the first projection,
        # such as that of an embedding with max_norm, may be large.
        has_jumped = (jump.norm() > limit) & (jump.count_nonzero() > (0.9 if self._movement is None else 0.25) * len(jump))
        self._has_jumped = has_jumped if self._has_jumped is None else self._has_jumped | has_jumped
        if jump.is_cpu:
            self.require_no_jump()

    def require_no_jump(self):
        """On a GPU it waits, so call it only after an exchange."""
        has_jumped, self._has_jumped = self._has_jumped, None
        if has_jumped is not None and has_jumped:
            self._before_step = None
            raise RuntimeError(f"synchronize: the program has overwritten the weights between two steps, and the outer momentum of "
                               f"{self._run.method!r} would repeat that jump; load them with model.load_state_dict() on all ranks, or call "
                               "model.load_state_dict(model.state_dict()) after writing them")
