"""How a run starts, pauses for an evaluation or a checkpoint, starts again from loaded weights, and ends.

Starting and pausing are collective, except with a membership.
"""

import contextlib
import warnings
import weakref

import torch

from .averaged_model import AveragedModel
from .run import FOREVER
from .steps import Meeting, Phase

_lifecycles = weakref.WeakKeyDictionary()  # so that a copy of a model, which has the hooks too, has no run


@torch.compiler.disable
def _forward_hook(module, _):
    for lifecycle in list(_lifecycles.get(module, ())):
        lifecycle._before_forward()


def _forward_hook_unless_compiled(module, inputs):
    if not torch.compiler.is_compiling():  # a graph break would be an error under fullgraph=True
        _forward_hook(module, inputs)


class Lifecycle:
    """Everything that happens between steps."""

    def __init__(self, run, steps, state, checks, loads):
        self._run, self._replica, self._steps, self._state, self._checks, self._loads = (
            run,
            run.replica,
            steps,
            state,
            checks,
            loads,
        )
        # Rounds, skipped steps and measurements must not begin while the program evaluates or saves, so they wait for a forward pass.
        self._is_lazy = run.steps_differ or run.depends_on_time
        self._forward_hooks, self._common = [], None
        self._has_left_loop = False  # whether the program has left batches() before its end
        loads.attach(self._before_load, state.after_load_of_model)
        self.watch_forward()

    def _before_load(self):
        self._state.before_load_of_model()
        self.watch_forward()

    def close(self):
        self._steps.phase = Phase.FINISHED
        with contextlib.suppress(RuntimeError):  # a closed group has ended the engine
            self._run.last_step = self._run.step()
        self._stop_watching_forward()
        self._state.positions.load({})  # ends the workers of a loader
        self._checks.remove()
        self._loads.remove()

    # ---- The start

    def watch_forward(self):
        """Makes the next forward pass in training, of any part of the model, start the run or open a request."""
        if self._forward_hooks:
            return
        hook = _forward_hook if self._is_lazy or self._run.membership else _forward_hook_unless_compiled
        for module in self._run.parallelism.model.modules():
            if not isinstance(module, torch.jit.ScriptModule):
                _lifecycles.setdefault(module, weakref.WeakSet()).add(self)
                self._forward_hooks.append(
                    module.register_forward_pre_hook(hook, prepend=True)
                )  # before FSDP2 gathers the shards

    def _stop_watching_forward(self):
        for hook in self._forward_hooks:
            hook.remove()
        self._forward_hooks = []

    def _before_forward(self):
        if (
            self._forward_hooks
            and torch.is_grad_enabled()
            and self._run.parallelism.module.training
            and self._steps.phase is not Phase.COMMON
        ):
            self.open_request()

    def _start_if_due(self, has_computed=False):
        """Begins the run, or begins it again from a loaded state."""
        if self._steps.phase is not Phase.WAITING and self._state.pending:
            with self._replica.keeping_weights():  # the meeting may merge steps of other ranks
                self._steps.meet(Meeting.RESTART)
        if self._steps.phase is Phase.WAITING or self._state.pending:
            self._start(has_computed)

    def _require_no_load(self):
        if not self._state.pending:
            self._loads.require_no_load()

    def _start(self, has_computed):
        self._run.parallelism.reshard()
        self._checks.before_start()
        self._state.start(0 if self._steps.phase is Phase.WAITING else self._run.step(), has_computed)
        self._steps.request, self._steps.phase = None, Phase.JOINING if self._run.membership else Phase.MET
        self._checks.after_start()
        self._loads.remember()
        if self._run.membership and self._run.traits.skips_steps:
            self._steps.join()

    def open_request(self, has_computed=False):
        """Asks for the next gradient if that has not been done. Steps for other ranks must not touch what backward has added up."""
        self._stop_watching_forward()
        self._loads.forget_swap()
        if has_computed or not self._steps.request:  # a forward pass alone may be an evaluation
            self._require_no_load()
        if self._steps.request and not self._state.pending:
            return
        starts = self._state.pending or self._steps.phase is Phase.WAITING
        gradients, before = [parameter.grad for parameter in self._replica.parameters], self._replica.sample()
        self._replica.clear_gradients()
        self._start_if_due(has_computed)
        if starts and has_computed and not self._run.membership and not self._replica.has_weights(before):
            warnings.warn(
                "synchronize: no hook has seen the first forward pass, so its gradient belongs to weights that the start of the run "
                "has replaced, and is left out; call model.train(), and torch.compile() before synchronize(), or else use the same "
                "seed on all ranks, and load the state of tutti last",
                stacklevel=1,
            )
            gradients = [each if each is None else torch.zeros_like(each) for each in gradients]
        if not self._steps.advance():  # the program steps beyond the end of batches()
            self._steps.until = FOREVER
            self._steps.advance()
        for parameter, gradient in zip(self._replica.parameters, gradients):
            parameter.grad = gradient

    # ---- The calls of the program

    def _meet(self, reason):
        if self._run.membership and self._steps.phase is Phase.WAITING:
            return
        if (
            self._run.site and reason is not Meeting.BATCHES
        ):  # one of its ranks may be here alone, so the request stays open
            self._run.parallelism.reshard()
            return
        self._start_if_due()
        self._steps.meet(reason)
        self._has_left_loop = False

    def _resume(self):
        """Goes on after the ranks have met."""
        if self._steps.phase is Phase.MET and not self._is_lazy and not self._state.pending:
            self._steps.advance()
        elif self._steps.phase in (Phase.MET, Phase.JOINING, Phase.WAITING):
            self.watch_forward()

    def batches(self, loader, until):
        self._require_no_load()  # a slow rank may reach the next exchange without a step
        run = self._run
        steps = self._steps
        must_meet = steps.request and (run.steps_differ or run.step() >= until)
        if must_meet or self._has_left_loop:
            self._meet(Meeting.BATCHES)
        self._start_if_due()
        iterator = self._state.positions.one_pass(loader) if run.steps_differ else iter(loader)
        steps.begin_epoch(loader, until)
        try:
            yield from self._take_batches(iterator, until)
            steps.epoch.end()
        finally:
            steps.is_in_batches = False
            # At the end of an epoch no request is open, but other ranks may have left earlier.
            self._has_left_loop = steps.epoch.is_over and run.step() < until
            if not steps.request or run.traits.is_lockstep:  # rounds that have begun keep their end
                steps.until = FOREVER
        self._resume()

    def _take_batches(self, iterator, until):
        run = self._run
        steps = self._steps
        epoch = steps.epoch
        end = object()
        while True:
            # After the end of an epoch, a request could skip steps. So a batch must come first.
            if not steps.request and not epoch.is_over:
                steps.advance()
            if not steps.request and (not epoch.is_over or run.step() >= until):
                return
            batch = next(iterator, end) if epoch.wants_batch() else end
            if not (run.site.has_batch(batch is not end) if run.site else batch is not end):
                self._meet(Meeting.BATCHES)
                return
            if not steps.request and not steps.advance():
                return
            step = run.step()
            epoch.count_batch(batch)
            yield batch
            if run.step() != step:
                epoch.count_step()

    @contextlib.contextmanager
    def averaged_model(self):
        if self._steps.phase in (Phase.FINISHED, Phase.COMMON):
            yield
            return
        self._meet(Meeting.AVERAGED_MODEL)
        self._common, phase, self._steps.phase = AveragedModel(self._run), self._steps.phase, Phase.COMMON
        try:
            with self._loads.paused():
                yield
        finally:
            common, self._common, self._steps.phase = self._common, None, phase
            is_intact = common.leave(self._loads)
        self._resume()
        if not is_intact:
            raise RuntimeError(
                "synchronize: weights were changed inside averaged_model(), and each rank has now got its own replica back "
                "instead; load weights outside the block, and undo a swap, such as that of an EMA, in the block that made it"
            )

    def state_dict(self, with_replica=True):
        if self._common:
            with self._common.own_model():
                return self._save(with_replica)
        is_running = self._steps.phase not in (Phase.WAITING, Phase.FINISHED) and not self._state.pending
        meets = is_running and (self._run.steps_differ or self._run.membership)
        if meets:
            self._meet(Meeting.STATE)
        elif is_running:
            self._steps.complete_update()
            self._run.parallelism.reshard()
        state = self._save(with_replica)
        if meets:
            self._resume()
        return state

    def _save(self, with_replica):
        # After a load, the method's state belongs to other weights, and the next step would discard it.
        has_method_state = (
            self._steps.phase not in (Phase.WAITING, Phase.FINISHED) and not self._loads.has_loaded()
        )
        return self._state.save(has_method_state, with_replica)

    def restart(self):
        if self._run.membership:
            if self._steps.phase is Phase.WAITING:
                return
            raise RuntimeError(
                "synchronize: restart() after this process has joined an elastic run, whose other "
                "members keep training; to roll the run back, end all members, and start them "
                "from the checkpoint with a new store"
            )
        with self._replica.keeping_weights():  # the meeting may merge steps of other ranks
            self._meet(Meeting.RESTART)
        self._start(has_computed=False)
        self._resume()

    def _meet_for_result(self):
        """Loaded weights, such as the best ones of early stopping, are the result as they are.

        Only the host of replica 0 may have the checkpoint. And a checkpoint of the last step may
        change all replicas but replica 0, which has written it.
        """
        has_seen_load = self._loads.has_seen_load
        has_loaded = self._loads.has_other_weights()
        self._run.parallelism.reshard()
        weights = self._replica.snapshot_after_load() if has_seen_load else {}
        self._steps.meet(Meeting.FINISH)
        replicas = self._run.gather_from_job([has_seen_load, has_loaded])
        is_any_changed = any(changed for ranks in replicas for _, changed in ranks)
        if is_any_changed and any(seen for seen, _ in replicas[0]):
            self._replica.write(weights)
            self._start(has_computed=False)

    def finish(self):
        run = self._run
        self._start_if_due()
        self._loads.before_finish()
        if run.membership:
            self._require_no_load()
            self._steps.meet(Meeting.FINISH)
        else:
            self._meet_for_result()
        run.merge_buffers_in_replica()
        run.change_model(run.engine.finish)
        run.share_integer_buffers()
