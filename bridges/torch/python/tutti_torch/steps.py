"""The hooks that carry out the requests of the engine.

The engine asks for a gradient or for an optimizer step, and _next() completes the open request. Normally a gradient request is open while
the program runs forward and backward. The optimizer's pre-hook submits the gradient and gets the request for the step; the post-hook
completes that. _advance() takes any further steps itself, as on a rank without data.

Whatever starts the run or meets the other ranks is collective. So is any call of the engine that may complete an exchange.
"""
import contextlib
import enum
import functools
import sys
import warnings
import weakref

import torch
from torch import distributed

from . import optimizers
from .bypass import keep_gradients_in_replica
from .common_model import CommonModel
from .loads import LoadWatch
from .run import FOREVER


class Phase(enum.Enum):
    """Where a rank is in the run.

        WAITING ──start──▶ MET ◀──────meeting────── COMPUTING ◀──step ends── UPDATING or DROPPED
                            │ ╲──next forward pass──▶   │                             ▲
                            ▼                           ╰─────gradient submitted──────╯
                     COMMON or FINISHED

    An elastic run has JOINING in place of MET wherever the next request may bring other members.
    """

    WAITING = enum.auto()  # the run has not begun, so the program may load weights and states in any order
    MET = enum.auto()  # no request is open
    JOINING = enum.auto()  # likewise, but the next one may replace the model
    COMPUTING = enum.auto()  # the engine waits for a gradient
    UPDATING = enum.auto()  # it waits for the optimizer step
    DROPPED = enum.auto()  # the members have changed since the gradient was computed, so the current optimizer step must do nothing
    COMMON = enum.auto()  # inside common_model()
    FINISHED = enum.auto()


class Meeting(enum.Enum):
    """Why ranks wait for each other. All must have the same reason."""

    BATCHES = "the end of batches()"
    COMMON_MODEL = "common_model()"
    STATE = "state_dict()"
    FINISH = "finish()"
    RESTART = "a restart from loaded weights"


_steps_by_module = weakref.WeakKeyDictionary()  # so that a copy of a model, which has the hooks too, has no run


@torch.compiler.disable
def _forward_hook(module, _):
    for steps in list(_steps_by_module.get(module, ())):
        steps._before_forward()


def _forward_hook_unless_compiled(module, inputs):
    if not torch.compiler.is_compiling():  # a graph break would be an error under fullgraph=True
        _forward_hook(module, inputs)


def _running_steps():
    """Counts the calls of step() with hooks on this thread's stack."""
    frame, count = sys._getframe(), 0
    while frame := frame.f_back:
        count += frame.f_code.co_name == "wrapper" and frame.f_globals.get("__name__") == torch.optim.Optimizer.__module__
    return count


class Steps:
    """Drives a run from the hooks of its model, optimizers and scaler."""

    def __init__(self, run, gradients, state, checks):
        self._run, self._replica, self._gradients, self._state, self._checks = run, run.replica, gradients, state, checks
        self.phase, self._request, self._common = Phase.WAITING, None, None
        self._until, self._is_in_batches = FOREVER, False
        self._depth = 0  # of calls of step(), which a subclass of an optimizer may nest
        self._steps_on_stack = 0  # in the outermost of them, which may be called by the step of another optimizer
        self._takes_own_step = False  # whether _advance() is calling it
        self._request_of_step = None  # the request that the current call of step() answers
        self._stepped = set()  # the optimizers that have taken the current step
        self._is_empty_step = False  # whether the current one only creates the optimizer's state
        self._steps_of_program = self._steps_at_scaler = self._steps_without_data = self._drops = self._exchanges = 0
        # Rounds, skipped steps and measurements must not begin while the program evaluates or saves, so they wait for a forward pass.
        self._is_lazy = run.steps_differ or run.depends_on_time
        self._forward_hooks = []
        self._hooks = keep_gradients_in_replica(run.parallelism, run.replica.parameters, self)
        self._loads = LoadWatch(run, self.watch_forward, state.after_load_of_model)
        for each in run.replica.optimizers:
            self._hooks += [each.register_step_pre_hook(self._before_step), each.register_step_post_hook(self._after_step)]
        if run.scaler:
            run.scaler.update = functools.partial(self._update_scaler, run.scaler.update)
        self.watch_forward()

    def remove_hooks(self):
        self.phase = Phase.FINISHED
        with contextlib.suppress(RuntimeError):  # a closed group has ended the engine
            self._run.last_step = self._run.step()
        self._stop_watching_forward()
        for hook in [*self._hooks, self._checks, self._loads]:
            hook.remove()
        if self._run.scaler:
            del self._run.scaler.update

    def require_training(self, call):
        if self.phase in (Phase.FINISHED, Phase.COMMON):
            raise RuntimeError(f"synchronize: {call} {'inside common_model()' if self.phase is Phase.COMMON else 'after the run has ended'}")

    # ---- The start

    def watch_forward(self):
        """Makes the next forward pass in training, of any part of the model, start the run or open a request."""
        if self._forward_hooks:
            return
        hook = _forward_hook if self._is_lazy or self._run.membership else _forward_hook_unless_compiled
        for module in self._run.parallelism.model.modules():
            if not isinstance(module, torch.jit.ScriptModule):
                _steps_by_module.setdefault(module, weakref.WeakSet()).add(self)
                self._forward_hooks.append(module.register_forward_pre_hook(hook, prepend=True))  # before FSDP2 gathers the shards

    def _stop_watching_forward(self):
        for hook in self._forward_hooks:
            hook.remove()
        self._forward_hooks = []

    def _before_forward(self):
        if self._forward_hooks and torch.is_grad_enabled() and self._run.parallelism.module.training and self.phase is not Phase.COMMON:
            self.open_request()

    def _start_if_due(self, has_computed=False):
        """Begins the run, or begins it again from a loaded state."""
        if self.phase is not Phase.WAITING and self._state.pending:
            with self._keeping_weights():
                self._meet(Meeting.RESTART)
        if self.phase is Phase.WAITING or self._state.pending:
            self._start(has_computed)

    def _meet_with_loaded_weights(self, reason, has_loaded):
        """Meets the others, and starts again if the weights that some have loaded are other ones than they had."""
        is_changed = has_loaded and not self._loads.has_weights_of_last_step()
        with self._keeping_weights() if has_loaded else contextlib.nullcontext():
            self._meet(reason)
        flags = [[flag for flag, in replica] for replica in self._run.gather_from_job([is_changed])]
        # Before finish(), only the host of replica 0 may have had the best checkpoint.
        if any(map(any, flags[:1] if reason is Meeting.FINISH else flags)):
            self._start(has_computed=False)

    @contextlib.contextmanager
    def _keeping_weights(self):
        """A meeting may merge the steps of other ranks, which belong to the weights from before."""
        self._run.parallelism.reshard()
        loaded = self._replica.snapshot()
        yield
        self._replica.write(loaded)

    def _start(self, has_computed):
        self._run.parallelism.reshard()
        self._checks.before_start()
        self._state.start(0 if self.phase is Phase.WAITING else self._run.step(), has_computed)
        self._request, self.phase = None, Phase.JOINING if self._run.membership else Phase.MET
        self._checks.after_start()
        self._loads.remember()

    def open_request(self, has_computed=False):
        """Asks for the next gradient if that has not been done. Steps for other ranks must not touch what backward has added up."""
        self._stop_watching_forward()
        has_loaded = not self._state.pending and self._loads.has_loaded()
        if has_loaded and self._run.membership:
            self._loads.remember()
            raise RuntimeError("synchronize: weights were loaded after this process had joined the run, and the others do not have them; "
                               "load them before the first step")
        if self._request and not has_loaded and not self._state.pending:
            return
        starts = has_loaded or self._state.pending or self.phase is Phase.WAITING
        gradients, before = [parameter.grad for parameter in self._replica.parameters], self._replica.sample()
        self._gradients.clear()
        self._meet_with_loaded_weights(Meeting.RESTART, True) if has_loaded else self._start_if_due(has_computed)
        if starts and has_computed and not self._run.membership and not self._replica.has_weights(before):
            warnings.warn("synchronize: no hook has seen the first forward pass, so its gradient belongs to weights that replica 0 has now "
                          "replaced, and is left out; use the same seed on all ranks, or call model.train(), and torch.compile() before "
                          "synchronize()", stacklevel=1)
            gradients = [each if each is None else torch.zeros_like(each) for each in gradients]
        if not self._advance():  # the program steps beyond the end of batches()
            self._until = FOREVER
            self._advance()
        if starts or not self._replica.has_weights(before):
            self._loads.remember()
        for parameter, gradient in zip(self._replica.parameters, gradients):
            parameter.grad = gradient

    # ---- Requests

    def _next(self, has_data=True):
        run = self._run
        if run.membership:  # if the call raises an error, the process is in no generation
            self._request, self.phase = None, Phase.JOINING
        until = min(self._until + run.extra_exchanges, FOREVER)
        self._request = run.change_model(run.engine.next if has_data else run.engine.next_without_data, until)
        self._follow_request()
        if run.membership:
            run.membership._report_change()
        if run.traits.remembers_model:
            self._follow_statistics(run.engine.statistics())
        return self._request

    def _follow_statistics(self, now):
        if now.drops != self._drops:
            for optimizer in self._replica.optimizers:
                optimizers.clear(optimizer, self._run.parallelism.sharers)
        has_exchanged, self._drops, self._exchanges = now.exchanges != self._exchanges, now.drops, now.exchanges
        if has_exchanged:
            self._loads.require_no_jump()

    def _follow_request(self):
        self.phase = Phase.MET if not self._request else Phase.COMPUTING if self._request.wants_gradient else Phase.UPDATING

    def _follow_schedule(self):
        self._run.schedule.follow(self._request.step - self._run.extra_exchanges if self._request else self._run.step())

    def _submit_gradient(self):
        """Completes the request for a gradient. Returns whether an optimizer step with a common gradient follows."""
        self._next()
        self._checks.after_exchange_of_gradients()
        if self._run.membership and self.phase is not Phase.UPDATING:
            self._drop_step()
        return self.phase is Phase.UPDATING and self._request.shares_gradient

    def _drop_step(self):
        """The program's call of step() cannot be cancelled, but optimizers leave parameters without a gradient alone."""
        self.phase = Phase.DROPPED
        self._follow_schedule()
        self._gradients.clear()

    def _advance(self, has_data=True):
        """Completes the open request, and takes optimizer steps until the engine wants a gradient or nothing. Returns that request."""
        self._stepped.clear()
        while True:
            request = self._next(has_data)
            self._follow_schedule()
            if not request and not self._is_in_batches:
                self._until = FOREVER
            if self.phase is not Phase.UPDATING:
                return request
            self._step_with_common_gradient()
            self._steps_without_data += not has_data

    def _complete_update(self, counts=False):
        """Ends an exchange in backward that no optimizer step has followed, as when the program accumulates, or all ranks skip a step."""
        if self.phase is Phase.UPDATING:
            self._run.extra_exchanges += not counts and not self._stepped
            self._gradients.use_own_settings()
            self._advance()

    def skip_step(self):
        """Counts a step that this rank has not taken, so that it stays in the same iteration as the others."""
        if self.phase is Phase.COMPUTING:
            if self._request.shares_gradient:
                self._gradients.write_all(is_zero=True)
            if self._submit_gradient():
                self._step_with_common_gradient()
            self._follow_request()
        self._complete_update(counts=True)
        self._loads.remember()

    def _prepare_update(self, has_contributed):
        if self._request.shares_gradient:
            self._gradients.use_common_settings(self._request.rate_factor, has_contributed)
        if not self._run.traits.is_lockstep:
            self._run.engine.set_learning_rate(float(self._replica.optimizers[0].param_groups[0].get("lr") or 0))

    def _step_with_common_gradient(self):
        self._gradients.read()
        self._checks.stop_comparing_drift()
        self._prepare_update(has_contributed=False)
        self._takes_own_step = True
        try:
            for optimizer in self._replica.optimizers:
                optimizer.step()
        finally:
            self._takes_own_step = False
            self._gradients.use_own_settings()
        self._gradients.clear()  # the program may have cleared its gradients already

    # ---- Meetings

    def meet(self, reason):
        """Takes part in the exchanges of the other ranks until all have called this. With a membership, only finish() waits."""
        if self._run.membership and self.phase is Phase.WAITING and reason is not Meeting.FINISH:
            return
        self._start_if_due()
        before, has_loaded = self._replica.sample(), self._loads.has_loaded()
        self._meet(reason)
        if not has_loaded and not self._replica.has_weights(before):
            self._loads.remember()

    @torch.inference_mode(False)  # a rank without data may take its first optimizer step here, which creates state
    def _meet(self, reason):
        run, until = self._run, self._until
        self._complete_update()
        run.parallelism.reshard()
        if run.membership:
            self._until = FOREVER if reason is Meeting.FINISH else run.step()  # otherwise the open request is just withdrawn
            if self._request or reason is Meeting.FINISH:
                self._advance(has_data=False)
            else:  # a new request could change the members, and so the model, while the program saves or evaluates it
                self.phase = Phase.JOINING
            self._until = until
            return
        self._advance(has_data=False)
        if run.step() >= until:  # the other ranks need not be here, and this one has taken the same steps as they
            return
        reasons = list(Meeting)
        numbers, idle_steps, extra = zip(*run.gather_from_rail([reasons.index(reason), self._steps_without_data, run.extra_exchanges]))
        for rank, other in enumerate(numbers):
            if other != numbers[0]:
                raise RuntimeError(f"synchronize: replica 0 is at {reasons[numbers[0]].value}, but replica {rank} is at {reasons[other].value}; "
                                   "all ranks must make these calls equally often, for example after each `for batch in sync.batches(…)`")
        self._steps_without_data, run.extra_exchanges = 0, max(extra)
        if max(idle_steps) > 0:
            self._checks.stop_comparing_drift()
            if run.traits.is_lockstep and run.engine.are_replicas_identical():
                self._repair_idle_replicas(idle_steps.index(min(idle_steps)))

    def _repair_idle_replicas(self, source):
        """A program may clip the average before a step, or clamp weights after it, which a rank without data has not done."""
        replica, scaler = self._replica, self._run.scaler
        states = [values for each in replica.parameters for values in replica.optimizer_of[each].state.get(each, {}).values()]
        self._run.copy_from(source, [*replica.parameters, *filter(torch.is_tensor, states)])
        if scaler and scaler.is_enabled():
            state = scaler.state_dict()
            self._run.copy_from(source, [numbers := torch.tensor(list(state.values()), dtype=torch.float64, device="cpu")])
            scaler.load_state_dict({key: type(state[key])(number) for key, number in zip(state, numbers.tolist())})

    def resume(self):
        """Goes on after the ranks have met."""
        if self.phase is Phase.MET and not self._is_lazy and not self._state.pending:
            self._advance()
        elif self.phase in (Phase.MET, Phase.JOINING, Phase.WAITING):
            self.watch_forward()

    def batches(self, loader, until):
        if self._request and (self._run.steps_differ or self._run.step() >= until):
            self.meet(Meeting.BATCHES)
        self._start_if_due()
        iterator, end = iter(loader), object()
        self._until, self._is_in_batches = until, True
        try:
            while self._request or self._advance():
                batch = next(iterator, end)
                if batch is end:
                    self.meet(Meeting.BATCHES)
                    break
                yield batch
        finally:
            self._is_in_batches = False
            if not self._request or self._run.traits.is_lockstep:  # rounds that have begun keep their end
                self._until = FOREVER
        self.resume()

    @contextlib.contextmanager
    def common_model(self):
        if self.phase in (Phase.FINISHED, Phase.COMMON):
            yield
            return
        self.meet(Meeting.COMMON_MODEL)
        self._common, phase, self.phase = CommonModel(self._run), self.phase, Phase.COMMON
        try:
            yield
        finally:
            common, self._common, self.phase = self._common, None, phase
            is_intact = common.leave(self._loads)
        self.resume()
        if not is_intact:
            raise RuntimeError("synchronize: weights were changed inside common_model(), and each rank has now got its own replica back "
                               "instead; load weights outside the block, and undo a swap, such as that of an EMA, in the block that made it")

    def state_dict(self, with_replica=True):
        has_begun = self.phase is not Phase.WAITING
        if self.phase is Phase.FINISHED:
            return self._state.save(has_begun)
        if self._common:
            with self._common.own_model():
                return self._state.save(has_begun, with_replica)
        meets = has_begun and not self._state.pending and (self._run.steps_differ or self._run.membership)
        if meets:
            self.meet(Meeting.STATE)
        else:
            self._complete_update()
            self._run.parallelism.reshard()
        state = self._state.save(has_begun, with_replica)
        if meets:
            self.resume()
        return state

    def finish(self):
        run = self._run
        self._start_if_due()
        if run.membership or run.traits.is_bulk_synchronous:
            self._meet(Meeting.FINISH)
        else:  # loaded weights, such as the best ones of early stopping, are the result as they are
            self._meet_with_loaded_weights(Meeting.FINISH, self._loads.has_loaded())
        run.merge_buffers_in_replica()
        run.change_model(run.engine.finish)
        run.share_integer_buffers()
        self.remove_hooks()

    # ---- Backward, if DDP or HSDP would have averaged the gradients in it; see bypass.py. In rounds it stays local, so that clipping sees
    # one gradient, as it does in a plain module.

    def wants_backward(self):
        if not self._run.traits.is_lockstep or self.phase is Phase.COMMON:
            return False
        return self.phase is not Phase.COMPUTING or self._request.shares_gradient

    def begin_backward(self, overlaps):
        """Returns whether end_backward() must follow. If it `overlaps`, write_gradient() must be called for each gradient."""
        if self.phase is Phase.UPDATING and not self._stepped and not self._run.scaler and self._steps_of_program < 2:
            warnings.warn("synchronize: each backward pass exchanges the gradients, and this step has several; run all but the last under DDP's "
                          "no_sync(), or with set_requires_gradient_sync(False) of FSDP2", stacklevel=1)
        self._complete_update()
        self.open_request(has_computed=True)
        if self._request.shares_gradient and overlaps:
            self._gradients.begin_backward()
        return self._request.shares_gradient

    def write_gradient(self, number):
        self._gradients.write_early(number)

    def end_backward(self):
        self._gradients.write_all()
        if self._submit_gradient():
            self._gradients.read()

    # ---- Hooks of the optimizers and the scaler

    def _with_gradient(self, optimizer):
        """Submits the gradient unless backward has done so, and prepares the optimizer's step."""
        if self.phase is Phase.DROPPED:  # by an earlier optimizer of this step
            return
        joins = self._run.membership and self.phase in (Phase.WAITING, Phase.JOINING)
        self.open_request(has_computed=True)
        self._loads.before_step()
        if not self._request:
            raise distributed.DistBackendError(f"synchronize: other processes have ended the run after step {self._run.step()}; call "
                                               "finish(), and end the loop by sync.step instead of by the data")
        if joins:  # no hook has seen the forward pass, so the gradient belongs to the model from before
            self._drop_step()
        elif self.phase is Phase.COMPUTING:
            if self._request.shares_gradient:
                self._gradients.unscale(optimizer)
                self._gradients.write_all()
            if self._submit_gradient():
                self._gradients.read()
        elif self._request.shares_gradient:
            self._checks.before_common_step(optimizer)
        if self.phase is not Phase.DROPPED:
            self._prepare_update(has_contributed=True)
        self._request_of_step = self._request

    def _before_step(self, optimizer, arguments, keywords):
        if self._takes_own_step:
            return None
        if self._depth > 0 and _running_steps() > self._steps_on_stack:
            self._depth += 1
            return None
        if self._depth > 0 and self._request is self._request_of_step:  # the last step has raised an exception, so its post-hook never ran
            self._complete_update(counts=True)
        self._depth, self._steps_on_stack, self._request_of_step = 1, _running_steps(), None
        closure = arguments[1] if len(arguments) > 1 else keywords.get("closure")
        self._is_empty_step = closure is None and optimizers.is_empty_step(optimizer)
        if self._is_empty_step:
            return None
        self.require_training("optimizer.step()")
        self._checks.before_step()
        if closure is None:
            return self._with_gradient(optimizer)
        self.open_request()
        return arguments[:1], {**keywords, "closure": functools.partial(self._run_closure, optimizer, closure, [])}

    def _run_closure(self, optimizer, closure, calls):
        if calls and self._request.shares_gradient:
            raise ValueError(f"synchronize: {type(optimizer).__name__} computes several gradients in a step, but {self._run.method!r} averages "
                             "one; use local")
        calls.append(None)
        self._checks.before_step()
        loss = closure()
        self._with_gradient(optimizer)
        return loss

    def _after_step(self, optimizer, *_):
        if self._takes_own_step:
            return
        self._depth -= 1
        if self._depth > 0 or self._is_empty_step:
            return
        self._stepped.add(optimizer)
        if waiting := [each for each in self._replica.optimizers if each not in self._stepped]:
            self._checks.after_part_of_step(waiting)
            return
        self._gradients.use_own_settings()
        if getattr(optimizer, "found_inf", None) is not None and not self._run.traits.is_lockstep:
            optimizer.grad_scale, optimizer.found_inf = None, None  # for the steps with gradients of other ranks
        self._steps_of_program += 1
        self._checks.after_step()
        if self.phase is Phase.DROPPED:  # the next request is open already
            self._stepped.clear()
            self._follow_request()
        else:
            self._advance()
        self._loads.remember()

    def _update_scaler(self, update, *arguments, **keywords):
        update(*arguments, **keywords)
        if self._steps_at_scaler == self._steps_of_program:
            self.skip_step()
        self._steps_at_scaler = self._steps_of_program
