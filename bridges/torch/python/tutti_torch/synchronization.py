"""The synchronization methods of tutti for any model and optimizer. tutti::Synchronizer decides; hooks carry out its requests."""
import contextlib
import functools
import time

import torch
from torch import distributed
from torch.nn.parallel import DistributedDataParallel

from .gradients import FOREVER, BucketHook, checked_arrays, checked_number, describe, local, restore, trained_parameters, tutti_backend

_FLOATS = (torch.float32, torch.bfloat16, torch.float16)
# A learning rate travels as a fixed-point number, one byte in each total, since sums of those are exact.
_RATE_BYTES, _RATE_FRACTION_BITS = 14, 96


def _flat(tensor):
    """Returns the elements of this rank in the order of their memory."""
    values = local(tensor).detach()
    if values.is_contiguous():
        return values.view(-1)
    return values.permute(sorted(range(values.dim()), key=values.stride, reverse=True)).view(-1)


def _access(getters, tensor, offset, view, writes):
    """Copies between the engine and a tensor that it cannot access directly."""
    values = getters[tensor]()
    if values is None:  # the optimizer has not created this state yet
        if not writes:
            view.zero_()
    elif writes:
        _flat(values)[offset:offset + len(view)].copy_(view)
    else:
        view.copy_(_flat(values)[offset:offset + len(view)])


def _state_keys(optimizer):
    """Returns the names of the momentum and the second moment in the state of an optimizer, as far as it has them."""
    settings = optimizer.param_groups[0]
    if "betas" in settings:
        return "exp_avg", "exp_avg_sq"
    return ("momentum_buffer" if settings.get("momentum") else None), ("square_avg" if isinstance(optimizer, torch.optim.RMSprop) else None)


def _group_of_tutti(group):
    """Returns a process group of the same ranks whose backend for the CPU is tutti."""
    if tutti_backend(group) is not None:
        return group
    return distributed.new_group(distributed.get_process_group_ranks(group), backend="tutti", use_local_synchronization=True)


class Synchronizer:
    """Keeps the replicas of a model together. Create it with synchronize(), which describes the arguments.

    All ranks call its functions in the same order, between two steps. Those that meet the other ranks let this one take part in their
    exchanges until all have called them, so ranks may have taken different numbers of steps.
    """

    def __init__(self, model, optimizer, method, codec, group, steps, scheduler, seed):
        from . import engine
        if not distributed.is_initialized():
            raise ValueError('synchronize: call torch.distributed.init_process_group("tutti") first')
        while hasattr(optimizer, "optimizer"):  # a wrapper of Accelerate or Lightning, which has no hooks of its own
            optimizer = optimizer.optimizer
        self._optimizer, self._scheduler, self._method = optimizer, scheduler, method
        self._ddp = next((module for module in model.modules() if isinstance(module, DistributedDataParallel)), None)
        module = self._ddp.module if self._ddp else model
        self._module = getattr(module, "_orig_mod", module)  # so that torch.compile changes no name
        self._reshard()
        named = trained_parameters(self._module, self._ddp)
        self._parameters = [parameter for _, parameter in named]
        self._check(named, group)
        self._group = _group_of_tutti(group or (self._ddp.process_group if self._ddp else distributed.group.WORLD))

        tensors, getters = self._tensors(named, engine.Role)
        # The totals count the ranks that have a gradient at all, then those of each parameter, and add up their learning rates.
        self._totals = 1 + len(named) + _RATE_BYTES * len(optimizer.param_groups)
        self._engine = engine.Synchronizer(tutti_backend(self._group), tensors, method=method, codec=codec or "", steps=steps, seed=seed,
                                           totals=self._totals, uneven_data=True, access=functools.partial(_access, getters))
        self.depends_on_time = self._engine.depends_on_time()
        """Whether results depend on the speed of ranks. Then call collectives only after batches() and inside common_model()."""
        if self.depends_on_time and any(local(parameter) is not parameter for parameter in self._parameters):
            raise ValueError(f"synchronize: the method {method!r} depends on time, so each shard of FSDP2 would decide differently; use "
                             "bsp, local, easgd or gossip:wait=on")
        self._copy_from(0, self._integer_buffers())

        self._request, self._until, self._seconds = None, FOREVER, 0.0
        self._own_rates = None  # the learning rates of this rank while the optimizer has common ones
        self._is_stepping = self._is_finished = self._has_common_model = False
        self._steps_without_data = 0
        self._bucket_hook = self._forward_hook = None
        self._model = model
        if self._ddp:
            self._broadcast_buffers, self._ddp.broadcast_buffers = self._ddp.broadcast_buffers, False
            self._ddp.require_backward_grad_sync = False
        self._hooks = [optimizer.register_step_pre_hook(self._before_step), optimizer.register_step_post_hook(self._after_step)]
        self._resume()

    # ---- For programs

    @property
    def step(self):
        """The completed steps of the run. With methods that depend on time, it can stand still or jump."""
        return self._engine.step()

    def statistics(self):
        """Returns this rank's exchanges, the bytes that it has sent, and the seconds that it has spent in tutti instead of computing."""
        exchanges, sent_bytes = self._engine.statistics()
        return {"exchanges": exchanges, "sent_bytes": sent_bytes, "seconds": self._seconds}

    def batches(self, loader, until=None):
        """Yields batches until the run has completed `until` steps, or no rank has any left. Then all ranks have met.

        Fast ranks take more batches than slow ones if the method permits it. To go on with the same data, pass an iterator.
        """
        self._require_training("batches")
        until = FOREVER if until is None else checked_number(until)
        if self._request and (self.depends_on_time or self.step >= until):
            self._meet()
        self._until = until
        if not self._request:
            self._advance()
        iterator, end = iter(loader), object()
        while self._request:
            batch = next(iterator, end)
            if batch is end:
                self._meet()
            else:
                yield batch
        self._resume()

    @contextlib.contextmanager
    def common_model(self):
        """Gives all ranks the same model, to evaluate or save it, and their own ones back afterwards. It meets the other ranks.

        That model is the mean of the replicas. If `local` has a codec, fragments or a delay, it is the center instead, which costs no
        message but lacks the steps since the last exchanges.
        """
        if self._is_finished or self._has_common_model:
            yield
            return
        self._meet()
        integers = [(buffer, buffer.clone()) for buffer in self._integer_buffers()]
        self._engine.use_common_model()
        self._copy_from(0, self._integer_buffers())
        self._has_common_model = True
        try:
            yield
        finally:
            self._has_common_model = False
            self._reshard()
            self._engine.use_own_model()
            for buffer, own in integers:
                buffer.copy_(own)
        self._resume()

    def finish(self):
        """Ends training: meets the other ranks, sends what is unsent, and leaves the same model on all. Removes the hooks."""
        if self._is_finished:
            return
        self._require_training("finish")
        self._meet()
        self._timed(self._engine.finish)
        self._copy_from(0, self._integer_buffers())
        self._is_finished = True
        for hook in [*self._hooks, *filter(None, [self._forward_hook])]:
            hook.remove()
        if self._bucket_hook:
            self._bucket_hook.is_active = False
        if self._ddp:
            self._ddp.require_backward_grad_sync, self._ddp.broadcast_buffers = True, self._broadcast_buffers

    def state_dict(self):
        """Returns the state of this rank. Store it beside this rank's own model and optimizer, since replicas differ.

        It changes no result and sends no tensor. Methods that depend on time first meet the other ranks, which may update the model,
        so call it before you write the model to a file.
        """
        self._require_training("state_dict")
        if self.depends_on_time:
            self._meet()
            self._resume()
        self._complete_update()
        self._reshard()
        step, updates, batch, ranks_differ, arrays, (codec_step, ranks, codec_arrays, _), _, checksum = self._engine.save(False)
        return {"method": self._method, "step": step, "updates": updates, "batch": batch, "ranks_differ": ranks_differ,
                "arrays": tuple(arrays), "codec_step": codec_step, "codec_ranks": ranks, "codec_arrays": tuple(codec_arrays),
                "checksum": checksum}

    def load_state_dict(self, state):
        """Continues from this rank's result of state_dict(); to the bit, unless the method depends on time.

        First call synchronize(), which copies the model of rank 0, then load this rank's own model and optimizer, and then call this.
        Raises ValueError on all ranks if a state is incomplete, or belongs to another rank, method, model or step.
        """
        def fields_of(state):
            codec = checked_number(state["codec_step"]), checked_number(state["codec_ranks"], 0, 2**31), checked_arrays(state["codec_arrays"]), 0
            return (*(checked_number(state[key]) for key in ("step", "updates", "batch")), bool(state["ranks_differ"]),
                    checked_arrays(state["arrays"]), codec, False, checked_number(state["checksum"], 1))

        self._require_training("load_state_dict")
        self._complete_update()
        self._reshard()
        restore(self._engine, fields_of, state)
        self._request, self._until = None, FOREVER
        self._resume()

    def catch_up(self, step):
        """Counts the steps up to `step` that this rank has skipped, as GradScaler does after an overflow.

        Optional, for loops whose ranks must exchange in the same iteration because they have collectives of their own.
        """
        self._complete_update()
        while self._request and self.step < step:
            if self._request.shares_gradient:
                self._write_gradients([None] * len(self._parameters))
            self._request = self._timed(self._engine.next, self._until)
            if self._request.shares_gradient:
                self._step_with_common_gradient()
            self._advance()

    # ---- The model

    def _check(self, named, group):
        for name, parameter in named:
            if parameter.dtype not in _FLOATS:
                raise ValueError(f"synchronize: the parameter {name} is {parameter.dtype}; expected float32, bfloat16 or float16")
            if group is None and local(parameter) is not parameter:
                raise ValueError(f"synchronize: the parameter {name} is sharded; pass group=, the ranks that have the same shard, such as "
                                 'mesh["replicate"].get_group()')
        known = set(self._module.parameters())
        if any(parameter not in known for settings in self._optimizer.param_groups for parameter in settings["params"]):
            raise ValueError("synchronize: the optimizer has a parameter that the model does not have; pass a module that contains all, "
                             "and create the optimizer after fully_shard()")
        changes_momentum = any(f"momentum={how}" in self._method.split(":") for how in ("average", "reset", "rescale"))
        if changes_momentum and not any(_state_keys(self._optimizer)) and not isinstance(self._optimizer, torch.optim.SGD):
            raise ValueError(f"synchronize: the momentum of {type(self._optimizer).__name__} is unknown; leave out momentum= in the method")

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

    def _tensors(self, named, roles):
        """Returns the descriptions of all tensors for the engine, and a function that returns each."""
        def constant(tensor):
            return lambda: tensor

        def state_of(parameter, key, optimizer=self._optimizer):
            return lambda: optimizer.state.get(parameter, {}).get(key)

        rows = [(describe(name, parameter, roles.parameter, is_fixed=True), constant(parameter)) for name, parameter in named]
        ignored = getattr(self._ddp, "parameters_to_ignore", ())
        frozen = [(name, constant(parameter)) for name, parameter in self._module.named_parameters()
                  if not parameter.requires_grad and name not in ignored]
        rows += [(describe(name, get(), roles.buffer), get) for name, get in [*frozen, *self._buffers()] if get().dtype in _FLOATS]
        for key, role in zip(_state_keys(self._optimizer), (roles.momentum, roles.second_moment)):
            rows += [(describe(f"{key} of {name}", parameter, role), state_of(parameter, key)) for name, parameter in named if key]
        return [description for description, _ in rows], [get for _, get in rows]

    def _reshard(self):
        """Makes FSDP2 drop the whole parameters that a forward pass without backward has left, so that it uses the shards again."""
        for module in self._module.modules():
            if hasattr(module, "reshard") and hasattr(module, "unshard"):
                module.reshard()

    def _copy_from(self, rank, tensors):
        for tensor in tensors:
            values = local(tensor).detach()
            on_cpu = values.cpu()
            distributed.broadcast(on_cpu, distributed.get_global_rank(self._group, rank), self._group)
            values.copy_(on_cpu)

    # ---- Requests

    def _require_training(self, call):
        if self._is_finished or self._has_common_model:
            raise RuntimeError(f"synchronize: {call} {'after finish()' if self._is_finished else 'inside common_model()'}")

    def _timed(self, function, *arguments):
        begin = time.perf_counter()
        result = function(*arguments)
        self._seconds += time.perf_counter() - begin
        return result

    def _advance(self, has_data=True):
        """Completes the open request, and takes optimizer steps until the engine wants a gradient or returns nothing."""
        ask = self._engine.next if has_data else self._engine.next_without_data
        while True:
            request = self._request = self._timed(ask, self._until)
            if self._scheduler:
                step = request.step if request else self.step
                while self._scheduler.last_epoch < step:
                    self._scheduler.step()
            if not request:
                self._until = FOREVER
                return
            if request.wants_gradient:
                break
            self._step_with_common_gradient()
            self._steps_without_data += not has_data
        if self._ddp and not self.depends_on_time:
            self._let_ddp_overlap(request.shares_gradient)

    def _let_ddp_overlap(self, shares_gradient):
        """In rounds, DDP stays silent, so that clipping sees this rank's own gradient, as it does in a plain module."""
        self._ddp.require_backward_grad_sync = shares_gradient
        if shares_gradient and not self._bucket_hook:
            numbers = {parameter: number for number, parameter in enumerate(self._parameters)}
            self._bucket_hook = BucketHook(self._ddp, self._engine, numbers, self._before_buckets, self._after_buckets)

    def _complete_update(self):
        """Ends a step whose gradient DDP has averaged, but whose optimizer step all ranks have skipped."""
        if self._request and not self._request.wants_gradient:
            self._advance()

    def _meet(self):
        self._complete_update()
        self._reshard()
        self._advance(has_data=False)
        if self._bucket_hook and self._engine.are_replicas_identical():
            self._repair_idle_replicas()

    def _repair_idle_replicas(self):
        """With DDP, the program may clip or unscale the average before it steps, which a rank without data has not done."""
        idle = [torch.zeros(1, dtype=torch.int64) for _ in range(self._group.size())]
        distributed.all_gather(idle, torch.tensor([self._steps_without_data]), self._group)
        self._steps_without_data = 0
        if max(idle) == 0:
            return
        states = [values for parameter in self._parameters for values in self._optimizer.state.get(parameter, {}).values()]
        self._copy_from(idle.index(min(idle)), [*self._parameters, *filter(torch.is_tensor, states)])

    def _resume(self):
        """Goes on after the ranks have met. Rounds begin with the next forward pass, so that nothing changes the model until then."""
        if self._request or self._is_finished:
            return
        if not self.depends_on_time:
            self._advance()
        elif not self._forward_hook:
            self._forward_hook = self._model.register_forward_pre_hook(torch.compiler.disable(self._before_forward))

    def _before_forward(self, *_):
        if torch.is_grad_enabled() and self._module.training and not self._has_common_model:
            self._forward_hook.remove()
            self._forward_hook = None
            self._open_request()

    def _open_request(self):
        """Asks for the next gradient if that has not been done. Steps for other ranks must not touch what backward has added up."""
        if self._request:
            return
        gradients = [parameter.grad for parameter in self._parameters]
        for parameter in self._parameters:
            parameter.grad = None
        self._advance()
        for parameter, gradient in zip(self._parameters, gradients):
            parameter.grad = gradient

    # ---- Gradients

    def _write_totals(self, has_gradients):
        totals = [1, *has_gradients]
        for settings in self._optimizer.param_groups:
            totals += int(float(settings.get("lr") or 0) * 2**_RATE_FRACTION_BITS).to_bytes(_RATE_BYTES, "little")
        if len(totals) != self._totals:
            raise ValueError("synchronize: the optimizer has got another number of parameter groups; add them before synchronize()")
        self._engine.write_totals(totals)

    def _write_gradients(self, gradients):
        self._write_totals([gradient is not None for gradient in gradients])
        dense = [gradient if gradient is None else local(gradient).to_dense() for gradient in reversed(gradients)]
        self._timed(self._engine.write_gradients, list(reversed(range(len(gradients)))), dense)

    def _read_gradients(self):
        counts = self._engine.read_totals()[1:]
        numbers = [number for number in range(len(self._parameters)) if counts[number] > 0.5]
        for parameter, count in zip(self._parameters, counts):
            if count < 0.5:
                parameter.grad = None  # no rank has used it, so the optimizer leaves it alone
            elif parameter.grad is None or parameter.grad.is_sparse:
                parameter.grad = torch.empty_like(parameter)
        self._timed(self._engine.read_gradients, numbers, [local(self._parameters[number].grad) for number in numbers])

    def _use_common_rates(self):
        """Sets the mean learning rates of the ranks that have contributed.

        Replicas that apply the same gradient must use the same rate, although their schedulers may have counted different steps.
        """
        totals = self._engine.read_totals()
        ranks, at = round(totals[0]), 1 + len(self._parameters)
        self._own_rates = [settings.get("lr") for settings in self._optimizer.param_groups]
        for settings in self._optimizer.param_groups:
            total = sum(round(digit) << 8 * place for place, digit in enumerate(totals[at:at + _RATE_BYTES]))
            at += _RATE_BYTES
            if settings.get("lr") is not None:
                settings["lr"] = total / (ranks << _RATE_FRACTION_BITS) * self._request.rate_factor

    def _use_own_rates(self):
        for settings, rate in zip(self._optimizer.param_groups, self._own_rates):
            if rate is not None:
                settings["lr"] = rate
        self._own_rates = None

    def _prepare_update(self):
        if self._request.shares_gradient:
            self._use_common_rates()
        if self.depends_on_time:
            self._engine.set_learning_rate(float(self._optimizer.param_groups[0].get("lr") or 0))

    def _step_with_common_gradient(self):
        self._read_gradients()
        self._prepare_update()
        self._is_stepping = True
        try:
            self._optimizer.step()
        finally:
            self._is_stepping = False
            self._use_own_rates()
        for parameter in self._parameters:
            parameter.grad = None  # the program may have cleared its gradients already

    def _unscaled_gradients(self):
        """GradScaler leaves it to a fused optimizer to unscale and to skip, but each rank has a scale and overflows of its own."""
        gradients = [parameter.grad for parameter in self._parameters]
        scale, overflow = getattr(self._optimizer, "grad_scale", None), getattr(self._optimizer, "found_inf", None)
        if overflow is None:
            return gradients
        self._optimizer.grad_scale, self._optimizer.found_inf = None, torch.zeros_like(overflow)
        for gradient in gradients:
            if gradient is not None and overflow:
                gradient.zero_()
            elif gradient is not None and scale is not None:
                gradient.div_(scale)
        return gradients

    # ---- Hooks

    def _before_buckets(self):
        self._complete_update()
        self._open_request()
        if self._request.shares_gradient:
            self._write_totals([True] * len(self._parameters))
        return self._request.shares_gradient

    def _after_buckets(self):
        self._request = self._timed(self._engine.next, self._until)
        return self._request.shares_gradient

    def _after_backward(self):
        self._open_request()
        if self._request.wants_gradient:
            if self._request.shares_gradient:
                self._write_gradients(self._unscaled_gradients())
            self._request = self._timed(self._engine.next, self._until)
            if self._request.shares_gradient:
                self._read_gradients()
        if self._own_rates is None:
            self._prepare_update()

    def _before_step(self, _, arguments, keywords):
        if self._is_stepping:
            return None
        self._require_training("optimizer.step()")
        closure = arguments[1] if len(arguments) > 1 else keywords.get("closure")
        if closure is None:
            return self._after_backward()
        self._open_request()

        def then_exchange():
            loss = closure()
            self._after_backward()
            return loss

        return arguments[:1], {**keywords, "closure": then_exchange}

    def _after_step(self, *_):
        if self._is_stepping:
            return
        if self._own_rates is not None:
            self._use_own_rates()
        if getattr(self._optimizer, "found_inf", None) is not None and self.depends_on_time:
            self._optimizer.grad_scale, self._optimizer.found_inf = None, None  # for the steps with gradients of other ranks
        self._advance()


def synchronize(model, optimizer, method="bsp", codec=None, *, group=None, steps=0, scheduler=None, seed=0):
    """Trains a model on all ranks by a synchronization method. From now on, optimizer.step() exchanges what the method needs.

    All ranks call it together, before the first step, and get the model of rank 0. After the last step, all call finish() of the
    result.

    model: a module, also wrapped in DistributedDataParallel or sharded by FSDP2, with float32, bfloat16 or float16 parameters.
    optimizer: stays the program's own. Its state stays on its rank, unless the method has the option momentum=.
    method: such as "local:period=16:fragments=4:delay=3"; docs/methods.md describes all.
    codec: compresses the gradients or changes that the method sends, such as "int4".
    group: the ranks that have a replica. By default, those of DDP or all. With FSDP2, those that have the same shard.
    steps: the planned number of steps, which sync-switch and smooth-switch need.
    scheduler: a schedule of the learning rate that is to follow the steps of the run. The program must then not call its step().
    seed: of random choices of the method and the codec.

    Raises ValueError for invalid arguments, and DistBackendError if ranks disagree or fail.
    """
    return Synchronizer(model, optimizer, method, codec, group, steps, scheduler, seed)
