"""The synchronization methods of tutti for any model and optimizer. tutti::Synchronizer decides; hooks carry out its requests."""
import contextlib
import functools
import hashlib
import itertools
import operator
import os
import pathlib
import re
import time
import warnings
import weakref
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, TypeVar

import torch
from torch import distributed
from torch.nn.parallel import DistributedDataParallel

from . import advice, engine
from .bypass import Bypass
from .gradients import FOREVER, all_gather_numbers, copy_from, describe, from_state_dict, group_of_tutti, local, restore, to_state_dict, trained_parameters, tutti_backend
from .membership import Membership
from .sites import Site, is_rail, own_shard, sites_of_shards
from .values import broadcast_value, pack, unpack

_Batch = TypeVar("_Batch")
_FLOATS = (torch.float32, torch.bfloat16, torch.float16)
# The settings of an optimizer that schedulers change. Each travels as a fixed-point number, one byte in each total, since sums of those
# are exact.
_SCHEDULED = ("lr", "momentum", "betas", "weight_decay")
_SETTING_BYTES, _FRACTION_BITS = 14, 96
# The state of torch.optim that accumulates gradients, beyond _state_keys(). After a huge gradient it would stop all learning.
_ACCUMULATORS = ("max_exp_avg_sq", "sum", "square_avg", "acc_delta", "grad_avg", "row_var", "col_var", "variance")
_PURPOSES = ("the end of batches()", "common_model()", "state_dict()", "finish()")
_loaded_modules = weakref.WeakSet()


def _record_load(module, _):
    """A hook that refers to no Synchronizer, so that programs can still copy their model."""
    _loaded_modules.add(module)


def _flat(tensor):
    """Returns the elements of this rank in the order of their memory."""
    values = local(tensor).detach()
    if values.is_contiguous():
        return values.view(-1)
    return values.permute(sorted(range(values.dim()), key=values.stride, reverse=True)).view(-1)


class _Tensors:
    """Gives the engine access to the tensors of a model and its optimizers. With a site, it sees only this rank's shards."""

    def __init__(self, site):
        self.descriptions, self._getters, self._site = [], [], site
        self._is_written = {}  # by the number of each sharded tensor, since the last all_gather()

    def add(self, name, like, role, get, differs_in_site=False):
        """get() returns a tensor with the shape of `like`, or None for an optimizer state that does not exist yet."""
        is_sharded = self._site is not None and not differs_in_site
        if is_sharded:
            self._is_written[len(self._getters)] = False
            like = self._site.shard(like)
            try:
                _flat(like)
            except RuntimeError:
                raise ValueError(f"synchronize: the rows of {name} are not contiguous, so a site cannot share them out; "
                                 "make the parameter contiguous") from None
        self.descriptions.append(describe(name, like, role, is_fixed=role == engine.Role.parameter and not is_sharded))
        self._getters.append(get)

    def access(self, tensor, offset, view, writes):
        """Copies between the engine and a tensor that it cannot access directly. On a GPU, it waits for the current stream."""
        values = self._getters[tensor]()
        if values is None:
            if not writes:
                view.zero_()
            return
        if tensor in self._is_written:
            self._is_written[tensor] |= writes
            values = self._site.shard(values)
        part = _flat(values)[offset:offset + len(view)]
        if writes:
            part.copy_(view)
        else:
            view.copy_(part)

    def all_gather(self):
        """Passes what the engine has written to the other ranks of the site. All of them call it after the same calls of the engine."""
        if self._site is None:
            return
        # Shards differ in size, so a fragment has other tensors on each rank.
        for tensor in itertools.compress(self._is_written, self._site.on_any_rank(list(self._is_written.values()))):
            self._site.all_gather(self._getters[tensor]())
        self._is_written = dict.fromkeys(self._is_written, False)


def _state_keys(optimizer):
    """Returns the names of the momentum and the second moment in the state of an optimizer, as far as it has them."""
    settings = optimizer.param_groups[0]
    if "betas" in settings:
        return "exp_avg", "exp_inf" if isinstance(optimizer, torch.optim.Adamax) else "exp_avg_sq"
    return ("momentum_buffer" if settings.get("momentum") else None), ("square_avg" if isinstance(optimizer, torch.optim.RMSprop) else None)


def _scalar_of(setting):
    """Of Adam's betas, schedulers change only the first."""
    return float(setting[0] if isinstance(setting, (tuple, list)) else setting)


def _codec_in(method):
    """Returns the codec of METHOD+CODEC, or "". Options have a + only in a number, or in the path of a registry's secret."""
    return "" if "secret=" in method else "".join(re.split(r"\+(?=[a-z])", method, maxsplit=1)[1:])


def _unwrapped(optimizer):
    """Accelerate and Lightning wrap optimizers in objects that have no hooks of their own."""
    return _unwrapped(optimizer.optimizer) if hasattr(optimizer, "optimizer") else optimizer


class Synchronizer:
    """Keeps a model's replicas in sync. Created by `synchronize()`, which describes the arguments.

    All ranks call its methods in the same order, between steps. Some methods *meet* the other ranks: this rank keeps taking part in
    their exchanges until all have made the call, so ranks may have taken different numbers of steps. With a membership, only `finish()`
    meets the others, and any process may call the remaining methods on its own.
    """

    def __init__(self, model, optimizer, method, codec, group, steps, scheduler, scaler, seed, membership, journal, replay):
        if not membership and not distributed.is_initialized():
            raise ValueError('synchronize: call torch.distributed.init_process_group("tutti") first')
        self._optimizers = [_unwrapped(each) for each in (optimizer if isinstance(optimizer, (list, tuple)) else [optimizer])]
        self._optimizer_of = {parameter: each for each in self._optimizers for settings in each.param_groups
                              for parameter in settings["params"]}
        self._scheduler, self._scaler, self._method, self._membership = scheduler, scaler, method, membership
        self._ddp = next((module for module in model.modules() if isinstance(module, DistributedDataParallel)), None)
        module = self._ddp.module if self._ddp else model
        self._module = getattr(module, "_orig_mod", module)  # so that torch.compile changes no name
        self._reshard()
        named = trained_parameters(self._module, self._ddp)
        self._parameters = [parameter for _, parameter in named]
        self._frozen = [(name, parameter) for name, parameter in self._module.named_parameters() if not parameter.requires_grad]
        self._check(named, group)
        if membership:
            self._require_portable_parts()
        self._waiting = membership._waiting.lock if membership else contextlib.nullcontext()
        self._group, self._site = (None, None) if membership else self._find_ranks(group)

        self._tensors = self._list_tensors(named, engine.Role)
        # The totals count the ranks that have a gradient at all, then those of each parameter, and add up their settings.
        self._totals = 1 + len(named) + _SETTING_BYTES * len(self._settings())
        proxy = weakref.proxy(self)  # the garbage collector cannot see references of the engine
        transfer = {"pack_state": functools.partial(Synchronizer._pack_state, proxy),
                    "unpack_state": functools.partial(Synchronizer._unpack_state, proxy)} if membership else {}
        self._engine = engine.Synchronizer(membership._engine if membership else tutti_backend(self._group), self._tensors.descriptions,
                                           method=method, codec=codec or "", steps=steps, seed=seed, totals=self._totals, uneven_data=True,
                                           access=self._tensors.access, journal=os.fspath(journal or ""),
                                           replay=pathlib.Path(replay).read_text() if replay else "", **transfer)
        if membership:  # _unpack_state() needs the same objects
            membership._engine.add_identity(self._describe_parts())
        self.depends_on_time = self._engine.depends_on_time()
        """Whether results depend on the speed of ranks."""
        self._traits = self._engine.traits()
        self.steps_differ = not self._traits.is_lockstep or self._traits.skips_steps
        """Whether ranks may take different steps. Then call collectives only after batches() and inside common_model()."""
        if self.depends_on_time and any(local(parameter) is not parameter for parameter in self._parameters):
            raise ValueError(f"synchronize: the method {method!r} depends on time, so each shard of FSDP2 would decide differently; use "
                             "bsp, local, easgd or gossip:wait=on")
        if self._site and (self.depends_on_time or self._traits.depends_on_gradients):
            raise ValueError(f"synchronize: with the method {method!r}, the ranks of a site would exchange in different steps; use bsp, "
                             "local, easgd or gossip:wait=on")
        for each in self._optimizers:
            if self._traits.changes_momentum and not any(_state_keys(each)) and not isinstance(each, torch.optim.SGD):
                raise ValueError(f"synchronize: the momentum of {type(each).__name__} is unknown; leave out momentum= in the method")
        advice.watch("synchronize", codec or _codec_in(method), self._module, self._optimizers)
        self._tensors.all_gather()
        self._share_integer_buffers()

        self._request, self._until, self._seconds = None, FOREVER, 0.0
        self._has_begun = self._has_stepped = self._is_in_batches = self._is_finished = self._has_common_model = False
        self._must_join = membership is not None  # it joins late, so that the program can first load a checkpoint
        self._is_dropped = False  # whether the members have changed since the gradient of the current step was computed
        self._scheduled_steps = self._steps_without_data = self._drops = 0
        self._depth = 0  # of calls of step(), which a subclass of an optimizer may nest
        self._stepped = set()  # the optimizers that have taken the current step
        self._sent_settings = self._own_settings = None  # those that went with the gradient; those that common ones have replaced
        self._unsent = None  # during backward with DDP, the numbers of the gradients that the engine does not have yet
        self._forward_hook = None
        self._loading_hook = self._module.register_load_state_dict_post_hook(_record_load)  # until the first step
        self._hooks = [Bypass(self._ddp, self._parameters, self)] if self._ddp and not self._site else []
        for each in self._optimizers:
            self._hooks += [each.register_step_pre_hook(self._before_step), each.register_step_post_hook(self._after_step)]
        if scaler:
            scaler.update = functools.partial(self._update_scaler, scaler.update)
        self._resume()

    # ---- For programs

    @property
    def step(self) -> int:
        """The number of steps the run has completed. It can stall or jump if `steps_differ`, or with a membership.

        With a membership, reading it joins the run if this process has not joined yet.
        """
        if self._membership and not self._has_begun:
            self._open_request()
        return self._engine.step()

    @property
    def plan(self) -> str:
        """What the method "auto" now runs, as a string that `synchronize()` accepts as its method. Empty for other methods."""
        return self._engine.statistics().plan

    def statistics(self) -> dict[str, float]:
        """Returns this rank's totals: `exchanges`, `sent_bytes`, and the `seconds` spent in tutti instead of computing.

        `drops` counts how often its replica was found bad and reset, and `pace` is the fraction of the run's steps that it now takes.
        """
        now = self._engine.statistics()
        return {"exchanges": now.exchanges, "sent_bytes": now.sent_bytes, "seconds": self._seconds, "drops": now.drops, "pace": now.pace}

    def batches(self, loader: Iterable[_Batch], until: int | None = None) -> Iterator[_Batch]:
        """Yields batches until the run has completed `until` steps or all ranks are out of data, then meets the other ranks.

        Fast ranks take more batches than slow ones if the method allows it. Pass an iterator to pick up where the last call stopped.
        """
        self._require_training("batches")
        until = FOREVER if until is None else operator.index(until)
        if not 0 <= until <= FOREVER:
            raise ValueError(f"batches: until={until} is out of range; expected a number of steps")
        if self._request and (self.steps_differ or self.step >= until):
            self._meet("the end of batches()")
        iterator, end = iter(loader), object()
        self._until, self._is_in_batches = until, True
        try:
            while self._request or self._advance():
                batch = next(iterator, end)
                if batch is end:
                    self._meet("the end of batches()")
                    break
                yield batch
        finally:
            self._is_in_batches = False
            if not self._request or self._traits.is_lockstep:  # rounds that have begun keep their end
                self._until = FOREVER
        self._resume()

    @contextlib.contextmanager
    def common_model(self) -> Iterator[None]:
        """A context manager in which all ranks have the same model, to evaluate or save it. Meets the other ranks.

        On exit, each rank gets its own replica back. The common model is the mean of the replicas; with a codec, their
        changes are sent once as int4. With a membership nothing is sent. It is then the center, which lacks the steps since the last
        exchanges, or without one this rank's replica, which equals the common model right after each exchange.
        """
        if self._is_finished or self._has_common_model:
            yield
            return
        self._meet("common_model()")
        integers = [(buffer, buffer.clone()) for buffer in self._integer_buffers()]
        self._engine.use_common_model()
        self._tensors.all_gather()
        self._share_integer_buffers()
        self._has_common_model = True
        try:
            yield
        finally:
            self._has_common_model = False
            self._reshard()
            self._engine.use_own_model()
            self._tensors.all_gather()
            for buffer, own in integers:
                buffer.copy_(own)
        self._resume()

    def finish(self) -> None:
        """Ends training: meets the other ranks, leaves the mean of the replicas on all of them, and removes the hooks."""
        if self._is_finished:
            return
        self._require_training("finish")
        self._meet("finish()")
        self._timed(self._engine.finish)
        self._timed(self._tensors.all_gather)
        self._share_integer_buffers()
        self._is_finished = True
        advice.forget(self._module)
        for hook in [*self._hooks, *filter(None, [self._forward_hook])]:
            hook.remove()
        if self._scaler:
            del self._scaler.update

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's state, including the scheduler's. Replicas differ, so store it with this rank's own model and optimizer.

        Meets the other ranks, but sends no tensors. If all ranks have taken the same steps, it does not affect the results. Otherwise
        it may update the model, so call it before you write the model to a file.
        """
        self._require_training("state_dict")
        self._meet("state_dict()")
        state = {"method": self._method, **to_state_dict(self._engine.save(False), "step"),
                 "scheduler": self._scheduler and self._scheduler.state_dict()}
        self._resume()
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resumes from this rank's `state_dict()`, bit for bit unless the method depends on timing.

        First call `synchronize()`, which broadcasts rank 0's model, then load this rank's own model and optimizer, then call this.

        With a membership, call it before the first step; the run resumes from the newest state that any process has. That state omits
        codec residuals and in-flight exchanges, so with a codec or a delay the run is not bit-identical.

        Raises:
            ValueError: On all ranks, if a state is incomplete or belongs to a different rank, method, model or step.
        """
        self._require_training("load_state_dict")
        if self._loading_hook:
            self._stop_recording_loads()
        self._complete_update()
        self._reshard()
        restore(self._engine, lambda saved: from_state_dict(saved, "step"), state)
        self._tensors.all_gather()
        self._request, self._scheduled_steps = None, self._engine.step()
        if self._scheduler and state.get("scheduler"):
            self._scheduler.load_state_dict(state["scheduler"])
        self._resume()

    # ---- The model

    def _find_ranks(self, group):
        """Returns the process group of the replicas, and the Site of this rank, if DDP averages inside of one."""
        inner = self._ddp.process_group if self._ddp else None
        replicas = group_of_tutti(group or inner or distributed.group.WORLD)
        ddp_site = Site(inner, self._ddp.device) if inner and group and is_rail(group, inner) else None
        for site in [ddp_site] if ddp_site else sites_of_shards(self._parameters):
            site.require_matching_rails("synchronize", replicas)
        return replicas, ddp_site if ddp_site and inner.size() > 1 else None

    def _check(self, named, group):
        if self._membership is not None and not isinstance(self._membership, Membership):
            raise TypeError(f"synchronize: membership= is a {type(self._membership).__name__}; expected tutti_torch.Membership(store)")
        is_sharded = any(local(parameter) is not parameter for _, parameter in named)
        if self._membership and (self._ddp or group or is_sharded):
            raise ValueError("synchronize: a membership cannot be used with group=, DDP or FSDP2, whose process groups end when a rank "
                             "fails; pass the plain module")
        for name, parameter in named:
            if parameter.dtype not in _FLOATS:
                raise ValueError(f"synchronize: the parameter {name} is {parameter.dtype}; expected float32, bfloat16 or float16")
            if group is None and local(parameter) is not parameter:
                raise ValueError(f"synchronize: the parameter {name} is sharded; pass group=, the ranks that have the same shard, such as "
                                 'mesh["replicate"].get_group()')
            if local(parameter) is not parameter:
                self._check_group(name, parameter, group)
            if parameter not in self._optimizer_of:
                raise ValueError(f"synchronize: no optimizer has the parameter {name}; pass a list of all optimizers, which must be created "
                                 "after fully_shard(), or freeze it with requires_grad_(False)")
        if not set(self._optimizer_of) <= set(self._module.parameters()):
            raise ValueError("synchronize: the optimizer has a parameter that the model does not have; pass a module that contains all")

    def _check_group(self, name, parameter, group):
        """Replicas must have the same shard, or one shard would overwrite the others."""
        others = set(distributed.get_process_group_ranks(group)) - {distributed.get_rank()}
        for dimension, placement in enumerate(parameter.placements):
            sharers = others & set(distributed.get_process_group_ranks(parameter.device_mesh.get_group(dimension)))
            if sharers and not placement.is_replicate():
                raise ValueError(f"synchronize: rank {min(sharers)} is in group=, but has another shard of {name}; pass the ranks that have "
                                 'the same shard, such as mesh["replicate"].get_group()')

    def _stop_recording_loads(self):
        """Returns whether weights were loaded since synchronize()."""
        self._loading_hook.remove()
        self._loading_hook, was_loaded = None, self._module in _loaded_modules
        _loaded_modules.discard(self._module)
        return was_loaded

    def _require_known_weights(self):
        """Methods keep state that began as the model, such as a center, and would pull loaded weights back to it."""
        if self._loading_hook and self._stop_recording_loads() and self._traits.remembers_model:
            raise RuntimeError(f"synchronize: weights were loaded after synchronize(), so {self._method!r} has begun with other ones; load "
                               "them before synchronize(), or call sync.load_state_dict() after loading them")

    def _buffers(self):
        """Yields the name of each buffer that a checkpoint has, and a function that returns it. Modules may replace their buffers."""
        ignored = getattr(self._ddp, "parameters_to_ignore", ())
        for prefix, module in self._module.named_modules():
            for key, _ in module.named_buffers(recurse=False):
                name = f"{prefix}.{key}".lstrip(".")
                if key not in module._non_persistent_buffers_set and name not in ignored:
                    yield name, functools.partial(getattr, module, key)

    def _integer_buffers(self):
        """Returns the buffers that are not averaged, such as counters. The common model has those of rank 0."""
        return [get() for _, get in self._buffers() if get().dtype not in _FLOATS]

    def _share_integer_buffers(self):
        if self._group:  # with a membership, they are part of _pack_state()
            copy_from(0, self._integer_buffers(), self._group)

    def _pack_state(self, for_training):
        """Returns what another process needs beyond the floating-point tensors of the model; see SyncOptions::pack_state."""
        state = {"buffers": self._integer_buffers()}
        if for_training:
            state.update(parts=[part.state_dict() for part in self._stateful_parts()], scheduled_steps=self._scheduled_steps)
        return pack(state)

    @torch.inference_mode(False)  # optimizers could not update tensors that were created in that mode
    @torch.no_grad()
    def _unpack_state(self, packed):
        state = unpack(packed)
        for buffer, values in zip(self._integer_buffers(), state["buffers"]):
            buffer.copy_(values)
        for part, values in zip(self._stateful_parts(), state.get("parts", ())):
            part.load_state_dict(values)
        for optimizer, sent in zip(self._optimizers, state.get("parts", ())):  # it has cast its state to the type of the parameters
            for number, parameter in enumerate(each for group in optimizer.param_groups for each in group["params"]):
                loaded = optimizer.state.get(parameter, {})
                for key, values in sent["state"].get(number, {}).items():
                    if torch.is_tensor(values) and torch.is_tensor(loaded.get(key)) and loaded[key].dtype != values.dtype:
                        loaded[key] = values.to(loaded[key].device)
        self._scheduled_steps = state.get("scheduled_steps", self._scheduled_steps)

    def _stateful_parts(self):
        return [*self._optimizers, *filter(None, [self._scheduler, self._scaler])]

    def _require_portable_parts(self):
        """Otherwise the first newcomer would end the process that sends it the state."""
        for part in self._stateful_parts():
            state = part.state_dict()
            try:
                unpack(pack(state["param_groups"] if part in self._optimizers else state))
            except Exception as error:
                raise ValueError(f"synchronize: the state_dict() of {type(part).__name__} cannot be sent to a newcomer; make it return only "
                                 "tensors, numbers, strings, lists and dictionaries, without functions") from error

    def _describe_parts(self):
        def short_hash(values):
            return hashlib.sha256(repr(values).encode()).hexdigest()[:8]

        names = {parameter: name for name, parameter in self._module.named_parameters()}
        dtypes = [str(tensor.dtype) for tensor in [*names, *(get() for _, get in self._buffers())]]
        lines = [f"tensors of {' and '.join(sorted(set(dtypes)))} (hash of all types {short_hash(dtypes)})"]
        for each in self._optimizers:  # their state is matched by position
            groups = [[names[parameter] for parameter in group["params"]] for group in each.param_groups]
            lines.append(f"the optimizer {type(each).__name__} with groups of {list(map(len, groups))} parameters (hash of their order "
                         f"{short_hash(groups)})")
        lines += [f"a {role} {type(part).__name__}" if part else f"no {role}"
                  for role, part in (("scheduler", self._scheduler), ("scaler", self._scaler))]
        lines += [f"the buffer {name} of {get().dtype}{list(get().shape)}" for name, get in self._buffers() if get().dtype not in _FLOATS]
        return "\n".join(lines)

    def _list_tensors(self, named, roles):
        def constant(tensor):
            return lambda: tensor

        def state_of(parameter, key):
            optimizer = self._optimizer_of[parameter]
            return lambda: optimizer.state.get(parameter, {}).get(key)

        tensors = _Tensors(self._site)
        for name, parameter in named:
            tensors.add(name, parameter, roles.parameter, constant(parameter))
        ignored = getattr(self._ddp, "parameters_to_ignore", ())
        for name, parameter in self._frozen:
            if name not in ignored and parameter.dtype in _FLOATS:
                tensors.add(name, parameter, roles.buffer, constant(parameter))
        for name, get in self._buffers():
            if get().dtype in _FLOATS:
                tensors.add(name, get(), roles.buffer, get, differs_in_site=True)
        for name, parameter in named:
            for key, role in zip(_state_keys(self._optimizer_of[parameter]), (roles.momentum, roles.second_moment)):
                if key:
                    tensors.add(f"{key} of {name}", parameter, role, state_of(parameter, key))
        return tensors

    def _reshard(self):
        """Makes FSDP2 drop the whole parameters that a forward pass without backward has left, so that it uses the shards again."""
        for module in self._module.modules():
            if hasattr(module, "reshard") and hasattr(module, "unshard"):
                module.reshard()

    # ---- Requests. The engine asks for a gradient or for an optimizer step. `_request` is the open request, and _next() completes it.
    # Normally a gradient request is open while the program runs forward and backward. The optimizer's pre-hook submits the gradient and
    # gets the request for the step; the post-hook completes that. _advance() takes any further steps itself, as on a rank without data.

    def _require_training(self, call):
        if self._is_finished or self._has_common_model:
            raise RuntimeError(f"synchronize: {call} {'after finish()' if self._is_finished else 'inside common_model()'}")

    def _timed(self, function, *arguments):
        begin = time.perf_counter()
        with self._waiting:
            result = function(*arguments)
        self._seconds += time.perf_counter() - begin
        return result

    def _next(self, has_data=True):
        if self._membership:  # if the call raises an error, the process is in no generation
            self._request, self._has_begun, self._must_join = None, True, True
        self._request = self._timed(self._engine.next if has_data else self._engine.next_without_data, self._until)
        self._timed(self._tensors.all_gather)
        if self._traits.remembers_model and (drops := self._engine.statistics().drops) != self._drops:
            self._drops = drops
            self._clear_optimizers()
        if self._membership:
            self._must_join = False
            self._membership._report_change()
        return self._request

    @torch.no_grad()
    def _clear_optimizers(self):
        """The engine has reset a bad replica, and cleared the moments that it knows. Other state may be weights, and must not become 0."""
        for parameter, optimizer in self._optimizer_of.items():
            state, is_adam = optimizer.state.get(parameter, {}), _state_keys(optimizer)[0] == "exp_avg"
            for key, values in state.items():
                if not torch.is_tensor(values) or not values.is_floating_point():
                    continue
                if not self._site and (key in _ACCUMULATORS or (key == "step" and is_adam and "exp_avg" in state)):
                    values.zero_()
                else:
                    local(values).nan_to_num_(0, 0, 0)

    def _follow_schedule(self):
        if not self._scheduler:
            return
        current_step = self._request.step if self._request else self.step
        for _ in range(self._scheduled_steps, current_step):
            if self._scheduled_steps == 0 and self.steps_differ:
                with warnings.catch_warnings():  # this rank may have skipped the first step
                    warnings.filterwarnings("ignore", "Detected call of `lr_scheduler.step")
                    self._scheduler.step()
            else:
                self._scheduler.step()
            self._scheduled_steps += 1

    def _submit_gradient(self):
        """Completes the request for a gradient. Returns whether an optimizer step with a common gradient follows."""
        request = self._next()
        if self._membership and (not request or request.wants_gradient):
            self._drop_step()
        return not self._is_dropped and request.shares_gradient

    def _drop_step(self):
        """The program's call of step() cannot be cancelled, but optimizers leave parameters without a gradient alone."""
        self._is_dropped = True
        self._follow_schedule()
        for parameter in self._parameters:
            parameter.grad = None

    def _advance(self, has_data=True):
        """Completes the open request, and takes optimizer steps until the engine wants a gradient or nothing. Returns that request."""
        self._stepped.clear()
        while True:
            request = self._next(has_data)
            self._follow_schedule()
            if not request and not self._is_in_batches:
                self._until = FOREVER
            if not request or request.wants_gradient:
                return request
            self._step_with_common_gradient()
            self._steps_without_data += not has_data

    def _complete_update(self):
        """Ends a step whose gradient was averaged in backward, but whose optimizer step all ranks have skipped."""
        if self._request and not self._request.wants_gradient:
            self._use_own_settings()
            self._advance()

    def _skip_step(self):
        """Counts a step that this rank has not taken, so that it stays in the same iteration as the others."""
        if self._request and self._request.wants_gradient:
            if self._request.shares_gradient:
                self._write_gradients([None] * len(self._parameters))
            if self._submit_gradient():
                self._step_with_common_gradient()
            self._is_dropped = False
        self._complete_update()

    @torch.inference_mode(False)  # a rank without data may take its first optimizer step here, which creates state
    def _meet(self, purpose):
        self._require_known_weights()
        self._complete_update()
        self._reshard()
        until = self._until
        if self._membership:
            # Only finish() waits for the others. Otherwise the open request is just withdrawn.
            self._until = FOREVER if purpose == "finish()" else self._engine.step()
            if self._request or purpose == "finish()":
                self._advance(has_data=False)
            else:  # a new request could change the members, and so the model, while the program saves or evaluates it
                self._must_join = True
            self._until = until
            return
        self._advance(has_data=False)
        if self.step >= until:  # the other ranks need not be here, and this one has taken the same steps as they
            return
        purposes, idle_steps = zip(*all_gather_numbers([_PURPOSES.index(purpose), self._steps_without_data], self._group))
        for rank, other in enumerate(purposes):
            if other != purposes[0]:
                raise RuntimeError(f"synchronize: rank 0 is at {_PURPOSES[purposes[0]]}, but rank {rank} is at {_PURPOSES[other]}; all ranks "
                                   "must make these calls equally often, for example after each `for batch in sync.batches(…)`")
        self._steps_without_data = 0
        if self._traits.is_lockstep and max(idle_steps) > 0 and self._engine.are_replicas_identical():
            self._repair_idle_replicas(idle_steps.index(min(idle_steps)))

    def _repair_idle_replicas(self, source):
        """A program may clip the average before a step, or clamp weights after it, which a rank without data has not done."""
        states = [values for parameter in self._parameters for values in self._optimizer_of[parameter].state.get(parameter, {}).values()]
        copy_from(source, [*self._parameters, *filter(torch.is_tensor, states)], self._group)
        if self._scaler and self._scaler.is_enabled():
            self._scaler.load_state_dict(broadcast_value(self._scaler.state_dict(), source, self._group))

    def _resume(self):
        """Goes on after the ranks have met. Rounds, skipped steps and measurements begin with the next forward pass."""
        if self._request or self._is_finished:
            return
        if not (self.steps_differ or self.depends_on_time or self._must_join):
            self._advance()
        elif not self._forward_hook:  # a hook of the model itself would keep programs from copying it
            self._forward_hook = torch.nn.modules.module.register_module_forward_pre_hook(torch.compiler.disable(self._before_forward))

    def _before_forward(self, module, _):
        if module is self._module and torch.is_grad_enabled() and module.training and not self._has_common_model:
            self._open_request()

    def _open_request(self):
        """Asks for the next gradient if that has not been done. Steps for other ranks must not touch what backward has added up."""
        if self._forward_hook:
            self._forward_hook.remove()
            self._forward_hook = None
        if self._request:
            return
        gradients = [parameter.grad for parameter in self._parameters]
        for parameter in self._parameters:
            parameter.grad = None
        if not self._advance():  # the program steps beyond the end of batches()
            self._until = FOREVER
            self._advance()
        for parameter, gradient in zip(self._parameters, gradients):
            parameter.grad = gradient

    # ---- Gradients, and the settings that go with them

    def _settings(self):
        return [(group, key) for each in self._optimizers for group in each.param_groups for key in _SCHEDULED if group.get(key) is not None]

    def _write_totals(self, has_gradients):
        totals = [1, *has_gradients]
        self._sent_settings = [_scalar_of(group[key]) for group, key in self._settings()]
        for number in self._sent_settings:
            totals += int(number * 2**_FRACTION_BITS).to_bytes(_SETTING_BYTES, "little")
        if len(totals) != self._totals:
            raise ValueError("synchronize: the optimizer's parameter groups have changed; call finish(), and synchronize() again")
        self._engine.write_totals(totals)

    def _write_gradients(self, gradients, numbers=None):
        """Without `numbers`, writes all gradients and the totals."""
        if numbers is None:
            self._write_totals([gradient is not None for gradient in gradients])
            gradients, numbers = gradients[::-1], list(reversed(range(len(gradients))))
        shards = [each if each is None else own_shard(self._site, local(each).to_dense()) for each in gradients]
        self._timed(self._engine.write_gradients, numbers, shards)

    def _read_gradients(self):
        counts = self._engine.read_totals()[1:]
        numbers = [number for number in range(len(self._parameters)) if counts[number] > 0.5]
        for parameter, count in zip(self._parameters, counts):
            if count < 0.5:
                parameter.grad = None  # no rank has used it, so the optimizer leaves it alone
            elif parameter.grad is None or parameter.grad.is_sparse:
                parameter.grad = torch.empty_like(parameter)
        gradients = [local(self._parameters[number].grad) for number in numbers]
        self._timed(self._engine.read_gradients, numbers, [own_shard(self._site, gradient) for gradient in gradients])
        for gradient in gradients if self._site else ():
            self._timed(self._site.all_gather, gradient)
        for parameter in self._parameters:
            if parameter.grad is not None and isinstance(self._optimizer_of[parameter], torch.optim.SparseAdam):
                parameter.grad = parameter.grad.to_sparse(1)

    def _use_common_settings(self, sent):
        """Sets the mean learning rate, momentum and weight decay of the ranks that have contributed.

        Replicas that apply the same gradient must use the same ones, although their schedulers may have counted different steps. But a
        setting stays as it is if the program has changed it since it was `sent`, which with DDP was in backward.
        """
        totals, settings = self._engine.read_totals(), self._settings()
        ranks, at = round(totals[0]), 1 + len(self._parameters)
        self._own_settings = [(group, key, group[key]) for group, key in settings]
        for number, (group, key) in enumerate(settings):
            digits = totals[at + number * _SETTING_BYTES:][:_SETTING_BYTES]
            mean = sum(round(digit) << 8 * place for place, digit in enumerate(digits)) / (ranks << _FRACTION_BITS)
            if key == "lr":
                mean *= self._request.rate_factor
            own = _scalar_of(group[key])
            if mean != own and (sent is None or sent[number] == own):
                group[key] = (mean, *group[key][1:]) if key == "betas" else mean

    def _use_own_settings(self):
        for group, key, value in self._own_settings or ():
            group[key] = value
        self._own_settings = None

    def _prepare_update(self, sent):
        if self._request.shares_gradient and self._own_settings is None:
            self._use_common_settings(sent)
        if not self._traits.is_lockstep:
            self._engine.set_learning_rate(float(self._optimizers[0].param_groups[0].get("lr") or 0))

    def _step_with_common_gradient(self):
        self._read_gradients()
        self._prepare_update(None)
        self._depth += 1
        try:
            for optimizer in self._optimizers:
                optimizer.step()
        finally:
            self._depth -= 1
            self._use_own_settings()
        for parameter in self._parameters:
            parameter.grad = None  # the program may have cleared its gradients already

    def _unscale(self, optimizer):
        """GradScaler leaves it to a fused optimizer to unscale and to skip, but each rank has a scale and overflows of its own."""
        scale, overflow = getattr(optimizer, "grad_scale", None), getattr(optimizer, "found_inf", None)
        if overflow is None:
            return
        if len(self._optimizers) > 1:
            raise ValueError("synchronize: with GradScaler, several optimizers cannot be fused; pass fused=False")
        optimizer.grad_scale, optimizer.found_inf = None, torch.zeros_like(overflow)
        for gradient in (parameter.grad for parameter in self._parameters if parameter.grad is not None):
            if overflow:
                gradient.zero_()
            elif scale is not None:
                gradient.div_(scale)

    # ---- Backward with DDP; see Bypass. In rounds it stays local, so that clipping sees one gradient, as it does in a plain module.

    def _wants_backward(self):
        if not self._traits.is_lockstep or self._has_common_model:
            return False
        return not self._request or not self._request.wants_gradient or self._request.shares_gradient

    def _begin_backward(self, overlaps):
        self._complete_update()
        self._open_request()
        if self._request.shares_gradient and overlaps:
            self._write_totals([True] * len(self._parameters))
            self._unsent = set(range(len(self._parameters)))
        return self._request.shares_gradient

    def _send_gradient(self, number):
        if number not in self._unsent:
            raise RuntimeError("synchronize: backward has completed a gradient twice, as reentrant checkpointing does; use "
                               "use_reentrant=False, or static_graph=True for DDP")
        self._unsent.remove(number)
        self._write_gradients([self._parameters[number].grad], [number])

    def _end_backward(self):
        numbers = None if self._unsent is None else sorted(self._unsent, reverse=True)
        self._unsent = None
        parameters = self._parameters if numbers is None else [self._parameters[number] for number in numbers]
        self._write_gradients([parameter.grad for parameter in parameters], numbers)
        self._exchange_gradient()

    # ---- Hooks of the optimizers and the scaler

    def _exchange_gradient(self):
        if self._submit_gradient():
            self._read_gradients()

    def _after_backward(self, optimizer):
        if self._is_dropped:  # by an earlier optimizer of this step
            return
        joins = self._must_join
        self._open_request()
        if not self._request:
            raise distributed.DistBackendError(f"synchronize: other processes have ended the run after step {self.step}; call finish(), "
                                               "and end the loop by sync.step instead of by the data")
        if joins:  # no hook has seen the forward pass, so the gradient belongs to the model from before
            self._drop_step()
        elif self._request.wants_gradient:
            if self._request.shares_gradient:
                self._unscale(optimizer)
                self._write_gradients([parameter.grad for parameter in self._parameters])
            self._exchange_gradient()
        if not self._is_dropped:
            self._prepare_update(self._sent_settings)

    def _before_step(self, optimizer, arguments, keywords):
        self._depth += 1
        if self._depth > 1:
            return None
        try:
            self._require_training("optimizer.step()")
            self._require_known_weights()
            for name, parameter in self._frozen:
                if parameter.requires_grad:
                    raise RuntimeError(f"synchronize: {name} was frozen when training began; call finish(), and synchronize() again")
            closure = arguments[1] if len(arguments) > 1 else keywords.get("closure")
            if closure is None:
                return self._after_backward(optimizer)
            self._open_request()
        except BaseException:
            self._depth = 0
            raise
        return arguments[:1], {**keywords, "closure": functools.partial(self._run_closure, optimizer, closure, [])}

    def _run_closure(self, optimizer, closure, calls):
        try:
            if calls and self._request.shares_gradient:
                raise ValueError(f"synchronize: {type(optimizer).__name__} computes several gradients in a step, but {self._method!r} "
                                 "averages one; use local")
            calls.append(None)
            loss = closure()
            self._after_backward(optimizer)
            return loss
        except BaseException:
            self._depth = 0
            raise

    def _after_step(self, optimizer, *_):
        self._depth -= 1
        if self._depth > 0:
            return
        self._stepped.add(optimizer)
        if len(self._stepped) < len(self._optimizers):
            return
        self._use_own_settings()
        if getattr(optimizer, "found_inf", None) is not None and not self._traits.is_lockstep:
            optimizer.grad_scale, optimizer.found_inf = None, None  # for the steps with gradients of other ranks
        self._has_stepped = True
        if self._is_dropped:  # the next request is open already
            self._is_dropped = False
            self._stepped.clear()
        else:
            self._advance()

    def _update_scaler(self, update, *arguments, **keywords):
        update(*arguments, **keywords)
        if not self._has_stepped:
            self._skip_step()
        self._has_stepped = False


def synchronize(model: torch.nn.Module, optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer], method: str = "bsp",
                codec: str | None = None, *, group: distributed.ProcessGroup | None = None, steps: int = 0,
                scheduler: torch.optim.lr_scheduler.LRScheduler | None = None, scaler: torch.amp.GradScaler | None = None,
                seed: int = 0, membership: Membership | None = None, journal: str | os.PathLike | None = None,
                replay: str | os.PathLike | None = None) -> Synchronizer:
    """Trains a model across ranks with a synchronization method. From now on, `optimizer.step()` exchanges what the method needs.

    Collective. Call it before the first step; all ranks receive rank 0's model. After the last step, call `Synchronizer.finish()` on
    every rank.

    Args:
        model: A module with float32, bfloat16 or float16 parameters. It may be wrapped in DistributedDataParallel or sharded by FSDP2.
        optimizer: Your optimizer, or a list of optimizers that all take every step. Its state stays local unless the method has the
            `momentum=` option.
        method: A method and its options, such as "local:period=16:fragments=4:delay=3"; see docs/methods.md. "auto" chooses a method
            and a codec from the speed of steps and link. With it, and with `pace=`, slow ranks skip steps, so end the loop by
            `sync.batches(loader, until=…)` or by `sync.step`, and pass the scheduler.
        codec: Compresses the gradients or changes that the method sends, such as "int4". If it must not be combined with the
            momentum of your optimizer, you get a warning.
        group: The ranks that hold a replica. Defaults to DDP's group, or to all ranks. With FSDP2, the ranks that hold the same shard.
            If DDP spans only one site, pass the rail, which has one rank from each site; DDP then keeps averaging gradients within the
            site.
        steps: The planned number of steps. Required by sync-switch and smooth-switch.
        scheduler: A learning-rate scheduler that should follow the run's step. Do not step it yourself.
        scaler: The GradScaler, if any. A step that it skips on one rank then still counts, so that all ranks exchange in the same
            iteration. Otherwise a loop with its own collectives could deadlock.
        seed: Seeds the random choices of the method and the codec.
        membership: Makes the run elastic; requires bsp, local or auto, and an unwrapped module. Processes may then fail and join at
            any time, and a newcomer receives the model, optimizer, scheduler, scaler and step. A step interrupted by a failure changes
            nothing, so end the loop based on `sync.step`. The process joins when it first reads `sync.step`, or at its first forward
            pass.
        journal: A file to which rank 0 appends the decisions that depend on timing.
        replay: Such a file, which all ranks can read. The run repeats its decisions, and has the same bits if it has the same data.

    Raises:
        ValueError: If an argument is invalid.
        DistBackendError: If ranks disagree or fail.
    """
    return Synchronizer(model, optimizer, method, codec, group, steps, scheduler, scaler, seed, membership, journal, replay)
