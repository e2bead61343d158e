"""Carries out the requests of the engine. This is the only place that calls the engine's next().

The engine asks for a gradient or for an optimizer step. Its next() completes the open request, and returns
the following one. A normal step goes like this:

1. A request for a gradient is open while the program runs forward and backward.
2. exchange_gradient() gets the request for the optimizer step. With bsp, the engine averages the gradients
   in that call, at the end of backward. In a local step, the optimizer's pre-hook makes the call.
3. The optimizer's post-hook calls end_step(), which gets the next request for a gradient. With local SGD, the
   engine merges and starts its exchanges in that call, also delayed ones.

In an elastic run, and within a node or site, backward calls average_pass() instead, which leaves the request
open. exchange_gradient() then follows in the optimizer's pre-hook. So only optimizer.step() can change the
workers and the model, and it drops the step if a failure has interrupted a pass.

advance() takes any further optimizer steps itself, as on a rank without data. Each call that completes a
request may wait for other ranks, and may change the model.
"""

import contextlib
import enum
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import torch
from torch.optim import Optimizer

from .. import engine
from .._backend.groups import local
from .._model.buffers import checksum_of
from . import site
from .checks import Checks, explaining_timeouts
from .epochs import Epoch
from .gradients import Gradients
from .loads import LoadWatch
from .rates import LocalRates
from .run import FOREVER, Run


class Phase(enum.Enum):
    """Where a rank is in the run. Only these methods of Steps change the phase:

        from                  method                        to
        NOT_STARTED, IDLE     start()                       IDLE
        IDLE                  advance(), open_request()     COMPUTING
        COMPUTING             exchange_gradient()           UPDATING or DROPPED
        COMPUTING             abandon_exchange()            UPDATING, unless `averages_in_passes`
        COMPUTING             drop_step()                   DROPPED
        UPDATING, DROPPED     end_step()                    COMPUTING, or IDLE at the end of batches()
        UPDATING              complete_update()             likewise
        COMPUTING, UPDATING   skip_step()                   likewise
        COMPUTING, UPDATING   wait_at()                     IDLE
        IDLE                  averaged()                    AVERAGED, and back
        any                   finish()                      FINISHED

    An elastic run has JOINING in place of IDLE wherever the next request may bring other members, as after
    start() and join().
    """

    NOT_STARTED = enum.auto()  # the program may still load weights and states in any order
    IDLE = enum.auto()  # no request is open
    JOINING = enum.auto()  # no request is open, and the next one may replace the model
    COMPUTING = enum.auto()  # the engine waits for a gradient
    UPDATING = enum.auto()  # the engine waits for the optimizer step
    DROPPED = enum.auto()  # the members have changed since backward, so the optimizer step must do nothing
    AVERAGED = enum.auto()  # inside averaged_model()
    FINISHED = enum.auto()


class SyncPoint(enum.Enum):
    """A synchronization point: a call in which ranks wait for each other. All must be in the same one."""

    BATCHES = "the end of batches()"
    AVERAGED_MODEL = "averaged_model()"
    STATE = "state_dict()"
    FINISH = "finish()"
    RESTART = "restart(), or the first step after load_state_dict()"


class _Arrival(NamedTuple):
    """What a rank tells the others at a synchronization point."""

    point: int  # an index into SyncPoint
    steps_without_data: int
    extra_exchanges: int


class Steps:
    """The open request of this rank, and the ways to complete it."""

    def __init__(self, run: Run, gradients: Gradients, checks: Checks, loads: LoadWatch) -> None:
        self._run = run
        self._replica = run.replica
        self._gradients = gradients
        self._checks = checks
        self._loads = loads
        self.phase = Phase.NOT_STARTED
        self.request: engine.Request | site.Request | None = None
        self.epoch = Epoch(run)
        self.local_rates = LocalRates()
        self.stepped: set[Optimizer] = set()  # the optimizers that have taken the current step
        self.takes_own_step = False  # whether this class is calling the optimizers, instead of the program
        self.is_stopped = False  # whether the request of any rank to stop has arrived
        self.is_averaged = False  # whether average_pass() has given all ranks the current gradient
        self.has_seen_idle_rank = False  # in an exchange of gradients since the last synchronization point
        self._wants_stop = False  # until the engine has been told
        self._until = FOREVER  # the step at which the engine stops making requests
        self._is_in_batches = False
        self._joined_at: int | None = None  # the step of an elastic run, until the first step or epoch
        self._has_submitted = False
        self._contributors_of_pass = 0  # the last one for the open request, in an elastic run
        self._has_run_backward = False  # for the gradient that this rank has submitted last
        self._steps_without_data = 0  # since the last synchronization point
        self._drops = 0  # as last seen in the engine's statistics
        self._exchanges = 0  # likewise
        self._has_notice: Callable[[], bool] = lambda: False
        if run.membership:
            run.membership._waiting.attach(self._while_waiting)

    @property
    def shares_gradient(self) -> bool:
        """Whether a request is open, and the ranks average the gradient of its step."""
        return self.request is not None and self.request.shares_gradient

    @property
    def replica_ranks(self) -> int:
        """Above 1 in a local step that the ranks of a node or site take together."""
        return self.request.replica_ranks if isinstance(self.request, engine.Request) else 1

    @property
    def averages_in_passes(self) -> bool:
        """Whether backward calls average_pass() for a shared gradient, instead of exchange_gradient()."""
        return self.replica_ranks > 1 or self._run.membership is not None

    @property
    def _has_all_contributed(self) -> bool:
        ranks = self._run.membership.size if self._run.membership else self.replica_ranks
        return self._gradients.contributors == ranks

    @property
    def shares_between_replicas(self) -> bool:
        """Like `shares_gradient`, but false in a local step that a node or site takes together."""
        return self.shares_gradient and self.replica_ranks == 1

    @property
    def is_synchronous(self) -> bool:
        """Whether all ranks of a fixed job take the current step together, with the same gradient."""
        return self.shares_between_replicas and self._run.traits.is_lockstep and not self._run.membership

    @property
    def is_local_update(self) -> bool:
        """Whether the engine waits for an optimizer step with this replica's own gradient."""
        return self.phase is Phase.UPDATING and not self.shares_between_replicas

    @property
    def is_running(self) -> bool:
        return self.phase not in (Phase.NOT_STARTED, Phase.FINISHED)

    def require_training(self, call: str) -> None:
        if self.phase is Phase.AVERAGED:
            raise RuntimeError(f"synchronize: {call} inside averaged_model()")
        if self.phase is Phase.FINISHED:
            raise RuntimeError(f"synchronize: {call} after the run has ended")

    # ---- Between steps

    def start(self) -> None:
        """Call it when the engine has got its first state, or a new one."""
        self.request = None
        self.phase = Phase.JOINING if self._run.membership else Phase.IDLE

    def join(self) -> None:
        """Joins an elastic run without opening a request, for which a slow member would skip steps."""
        self._advance_until(self._run.step(), has_data=True)
        self.phase = Phase.JOINING
        self._joined_at = self._run.step()

    def open_request(self) -> None:
        """Gets a request for a gradient, even if the program steps beyond the end of batches()."""
        if not self.advance():
            self._until = FOREVER
            self.advance()

    def skip_no_further_than(self, step: int) -> None:
        """Limits a loop without batches(), whose slow rank would skip steps beyond the schedule."""
        self._until = step
        self.epoch.note_limit_by_framework()

    def request_stop(self) -> None:
        """Does not enter the engine, which a signal handler may have interrupted."""
        self._wants_stop = not self.is_stopped

    def leave_wait_if(self, has_notice: Callable[[], bool]) -> None:
        """Makes this member leave the run if `has_notice()` is true while it waits for a generation."""
        self._has_notice = has_notice

    def _while_waiting(self) -> None:
        """Passes on a stop request or a preemption notice that has arrived during the engine's call."""
        if self._has_notice():
            self._run.waiting_engine.leave()
        elif self._wants_stop:
            self._wants_stop = False
            self._run.waiting_engine.request_stop()

    def begin_epoch(self, loader: Iterable, until: int) -> None:
        self._until = until
        self._is_in_batches = True
        first_step = self._run.step() if self._joined_at is None else self._joined_at
        self._joined_at = None
        self.epoch.begin(loader, first_step, until)

    def leave_epoch(self) -> None:
        """Call it when the program leaves batches(), at its end or earlier."""
        self._is_in_batches = False
        if not self.request or self._run.traits.is_lockstep:  # rounds that have begun keep their end
            self._until = FOREVER

    @contextlib.contextmanager
    def averaged(self) -> Iterator[None]:
        """A context in which the tensors hold the averaged model, so that no step is allowed."""
        before = self.phase
        self.phase = Phase.AVERAGED
        try:
            yield
        finally:
            self.phase = before

    def finish(self) -> None:
        self.phase = Phase.FINISHED

    # ---- A step of the program

    def _submit_gradient(self) -> bool:
        """Completes the request for a gradient. Returns whether a step with an averaged gradient follows."""
        if not self._is_in_batches and self._has_submitted:  # a loop may read the step at its end
            self.epoch.note_step_outside()
        self._has_submitted = True
        self.epoch.note_own_step()
        self._joined_at = None
        self._next(has_data=True)
        self._checks.after_exchange_of_gradients()
        if self._run.membership and self.phase is not Phase.UPDATING:
            self.drop_step()
        is_shared = self.phase is Phase.UPDATING and self.shares_gradient
        if is_shared:
            self._gradients.read_totals()
        return is_shared

    def exchange_gradient(self) -> None:
        """Completes the request for a gradient. If the step shares it, the parameters get the average."""
        self._has_run_backward = self._replica.has_gradient()
        is_late = self._run.membership and self.shares_gradient and not self._has_run_backward
        is_averaged = self.is_averaged and not is_late
        if self.shares_gradient and not is_averaged:
            self._gradients.write_all()
        if is_late:  # the other workers will send their gradient again when they have clipped it
            self._complete_pass()
        if not self._submit_gradient():
            return
        if self.is_synchronous:
            self._gradients.require_same_passes()
        if not is_averaged or not self._has_all_contributed:  # other ranks may have made further passes
            self._gradients.read()

    def abandon_exchange(self) -> None:
        """Completes the exchange of a backward pass that has failed, and ignores the result."""
        self._gradients.write_all(is_zero=True)
        if self.averages_in_passes:
            self._complete_pass()
        else:
            self._submit_gradient()

    def _complete_pass(self) -> bool:
        """Returns false if a failure has interrupted this step of an elastic run."""
        run = self._run
        try:
            with explaining_timeouts():
                run.timed(run.engine.average_in_replica)
        except BaseException:
            self._forget_request_of_member()
            raise
        self._gradients.note_exchanged()
        return not (run.membership and run.engine.is_late())

    def average_pass(self) -> None:
        """Gives the parameters the mean gradient, and leaves the request open.

        If a rank is without data, or a worker has left out backward, the gradient is sent again in
        optimizer.step(). That rank needs the gradient after the program has unscaled and clipped it.
        """
        self._gradients.write_all(is_scaled=True)
        is_complete = self._complete_pass()
        self._checks.after_exchange_of_gradients()
        if is_complete:
            self._gradients.read_totals()
            if self._run.membership:
                self._require_same_workers_in_passes()
            self._gradients.read(is_scaled=True)
            has_late_worker = self._run.membership and self._gradients.may_lack_backward
            self.is_averaged = self._has_all_contributed and not has_late_worker

    def _require_same_workers_in_passes(self) -> None:
        """A worker that has gone on to optimizer.step() has no share in the further passes of the others."""
        if self._gradients.contributors < self._contributors_of_pass:
            raise RuntimeError(
                f"synchronize: in step {self._run.step() + 1}, this worker has made more backward passes "
                "than another one. As with DDP, run any pass that not all workers make under "
                "model.no_sync(), and skip optimizer.step() on all workers or on none"
            )
        self._contributors_of_pass = self._gradients.contributors

    def note_new_gradient(self) -> None:
        self.is_averaged = False

    def prepare_update(self, has_contributed: bool) -> None:
        """Call it just before an optimizer step."""
        if self.request and self.request.shares_gradient:
            factor = self.request.rate_factor if self.shares_between_replicas else 1  # see LocalRates
            self._gradients.use_mean_settings(factor, has_contributed)
        if not self._run.traits.is_lockstep:
            first_group = self._replica.optimizers[0].param_groups[0]
            self._run.own_engine.set_learning_rate(float(first_group.get("lr") or 0))

    def scale_local_rate(self, optimizer: Optimizer) -> None:
        """Call it just before the step of each optimizer."""
        if self.request and self.is_local_update:
            self.local_rates.scale(optimizer, self.request.rate_factor)

    def note_stepped(self, optimizer: Optimizer) -> list[Optimizer]:
        """Returns the optimizers that have yet to take the current step."""
        self.stepped.add(optimizer)
        return [each for each in self._replica.optimizers if each not in self.stepped]

    def end_step(self) -> None:
        """Completes the request that the program's optimizer step has answered."""
        if self.phase is Phase.DROPPED:  # the next request is open already
            self.stepped.clear()
            self._follow_request()
        else:
            self._advance(has_data=True)
        self._loads.remember()

    def drop_step(self) -> None:
        """Makes the program's call of step() do nothing: optimizers skip parameters without a gradient."""
        self.phase = Phase.DROPPED
        self._follow_schedule()
        self._replica.clear_gradients()

    def complete_update(self, counts_as_step: bool = False) -> None:
        """Ends an exchange in backward that no optimizer step has followed.

        That happens when the program accumulates gradients, or when all ranks skip a step.
        """
        if self.phase is not Phase.UPDATING:
            return
        if self.shares_between_replicas and not counts_as_step and not self.stepped:
            self._run.count_extra_exchange()
        self.local_rates.restore()
        self._gradients.use_own_settings()
        self.advance()

    def skip_step(self) -> None:
        """Counts a step that this rank has not taken, to stay in the same iteration as the others."""
        if self.phase is Phase.COMPUTING:
            if self.shares_gradient:
                self._gradients.write_all(is_zero=True)
            if self._submit_gradient():
                self._step_with_averaged_gradient()
            self._follow_request()
        self.complete_update(counts_as_step=True)

    # ---- Calls of the engine

    def advance(self, has_data: bool = True) -> bool:
        """Completes the open request, and takes the optimizer steps for which the engine asks.

        Returns whether the engine then wants a gradient. Otherwise no request is open.
        """
        with self._loads.while_engine_writes():
            self._advance(has_data)
        return self.request is not None

    def _advance_until(self, step: int, has_data: bool) -> None:
        before = self._until
        self._until = step
        self.advance(has_data)
        self._until = before

    def _advance(self, has_data: bool) -> None:
        if self.phase is Phase.UPDATING:
            self._agree_on_update(has_stepped=bool(self.stepped))
            self._repair_steps_without_backward(has_stepped=bool(self.stepped))
        self.stepped.clear()
        while True:
            self._next(has_data)
            self._follow_schedule()
            if not self.request and not self._is_in_batches:
                self._until = FOREVER
            if self.phase is not Phase.UPDATING:
                return
            self._gradients.read_totals()
            self._has_run_backward = False
            if has_stepped := self._agree_on_update(has_stepped=False):
                self._step_with_averaged_gradient()
            self._repair_steps_without_backward(has_stepped, has_data=False)
            if not has_data:
                self._steps_without_data += 1

    def _agree_on_update(self, has_stepped: bool) -> bool:
        """Returns whether a rank without data should apply the averaged gradient.

        The other ranks may have gone on to another backward pass instead, or skipped the step. They tell
        it so, which costs a collective only in exchanges that a rank has had no data for.
        """
        run = self._run
        if not self.is_synchronous or self._gradients.contributors == run.rail.size():
            return True
        self.has_seen_idle_rank = True
        steps, extra_exchanges = zip(*run.gather_from_rail([has_stepped, run.extra_exchanges]))
        run.adopt_extra_exchanges(max(extra_exchanges))
        return any(steps)

    def _repair_steps_without_backward(self, has_stepped: bool, has_data: bool = True) -> None:
        """A rank that calls step() without backward gets the averaged gradient only in that call.

        If the program has changed that gradient on the other ranks, as by clipping it, this rank takes over
        the result of their step.
        """
        run = self._run
        if not self.is_synchronous or not self._gradients.may_lack_backward:
            return
        is_late = has_data and not self._has_run_backward
        steps, passes, late = zip(*run.gather_from_rail([has_stepped, self._has_run_backward, is_late]))
        if not (all(steps) and any(passes) and any(late) and run.own_engine.are_replicas_identical()):
            return
        rows = run.gather_from_rail([checksum_of(local(each)) for each in self._updated_tensors()])
        if any(each != rows[0] for each in rows):
            self._checks.stop_comparing_drift()
            run.copy_from(passes.index(True), self._updated_tensors())

    def _next(self, has_data: bool) -> None:
        """Gets the next request. A new generation of an elastic run may then be several steps ahead."""
        may_jump = self._run.membership and self.request and has_data
        expected_step = self._run.step() + 1 if may_jump else None
        self._next_across_pauses(has_data)
        if expected_step is not None:
            self.epoch.note_jump(self._run.step() - expected_step)

    def _next_across_pauses(self, has_data: bool) -> None:
        """Of the pauses of an epoch, the program notices only the last; see epochs.py."""
        while True:
            self._call_engine(has_data)
            if not self.request and not self.is_stopped and self._run.engine.is_stopped():
                self.is_stopped = True
                self._wants_stop = False
                if not has_data and not self._run.membership:
                    continue  # the other ranks have yet to come to the synchronization point
            if self.request or self._run.step() < self.epoch.pause:
                return
            self.epoch.pass_pause()
            ends_loop = self.epoch.is_over and self._is_in_batches and has_data
            if ends_loop or self._run.step() >= self._until or self._run.engine.is_stopped():
                return

    def _forget_request_of_member(self) -> None:
        """If a call of the engine raises an error, the process is in no generation."""
        if self._run.membership:
            self.request = None
            self.phase = Phase.JOINING
            self._gradients.note_exchanged()

    def _call_engine(self, has_data: bool) -> None:
        run = self._run
        self._forget_request_of_member()
        if self._wants_stop:
            self._wants_stop = False
            run.engine.request_stop()
        until = min(min(self._until, self.epoch.pause) + run.extra_exchanges, FOREVER)
        self.is_averaged = False
        self._contributors_of_pass = 0
        get_request = run.engine.next if has_data else run.engine.next_without_data
        with explaining_timeouts():
            self.request = run.change_model(get_request, until)
        self._follow_request()
        if run.membership:
            run.follow_method()
            run.membership._report_change()
        if run.traits.remembers_model:
            self._follow_statistics()

    def _follow_request(self) -> None:
        if not self.request:
            self.phase = Phase.IDLE
        elif self.request.wants_gradient:
            self.phase = Phase.COMPUTING
        else:
            self.phase = Phase.UPDATING

    def _follow_statistics(self) -> None:
        now = self._run.engine.statistics()
        self.epoch.note_pace(now.pace)
        if now.drops != self._drops:  # the replica has diverged, and the engine has reset it
            self._drops = now.drops
            self._replica.clear_optimizers()
        if now.exchanges != self._exchanges:
            self._exchanges = now.exchanges
            self._loads.require_no_jump()

    def _follow_schedule(self) -> None:
        step = self.request.step - self._run.extra_exchanges if self.request else self._run.step()
        self._run.schedule.follow(step)

    def _step_with_averaged_gradient(self) -> None:
        self._gradients.read()
        self.prepare_update(has_contributed=False)
        self.takes_own_step = True
        try:
            for optimizer in self._replica.optimizers:
                self.scale_local_rate(optimizer)
                optimizer.step()
        finally:
            self.local_rates.restore()
            self.takes_own_step = False
            self._gradients.use_own_settings()
        self._replica.clear_gradients()  # the program may have called zero_grad() already

    # ---- Synchronization points

    # A rank without data may take its first optimizer step here, which creates the optimizer's state.
    @torch.inference_mode(False)
    def wait_at(self, point: SyncPoint) -> None:
        """Takes part in the exchanges of the other ranks until all have reached the point.

        In an elastic run, only finish() waits.
        """
        until = self._until  # advance() may reset it
        self.complete_update()
        self._run.parallelism.reshard()
        if self._run.membership:
            self._stop_member_at(point)
            self._until = until
            return
        self.advance(has_data=False)
        if self._run.step() >= until:
            # The other ranks need not be here. But they come if a replica needs a repair.
            if not self.has_seen_idle_rank:
                return
            self._advance_until(FOREVER, has_data=False)
        self._compare_arrivals(point)

    def _stop_member_at(self, point: SyncPoint) -> None:
        if self._gradients.is_in_transit:  # an exception, such as that of Ctrl-C, has ended a backward pass
            if point in (SyncPoint.STATE, SyncPoint.AVERAGED_MODEL):  # neither may wait for other workers
                return
            self.abandon_exchange()
        if point is SyncPoint.FINISH:
            if not self._run.engine.is_stopped():  # directly after a stop, not even a newcomer may go on
                self._advance_until(FOREVER, has_data=False)
        elif self.request:
            self._advance_until(self._run.step(), has_data=False)  # only withdraws the request
        else:
            # A new request could change the members, and so the model, while the program saves or evaluates.
            self.phase = Phase.JOINING

    def _compare_arrivals(self, point: SyncPoint) -> None:
        run = self._run
        points = list(SyncPoint)
        own = _Arrival(points.index(point), self._steps_without_data, run.extra_exchanges)
        arrivals = [_Arrival(*row) for row in run.gather_from_rail(own)]
        first = arrivals[0]
        for replica, other in enumerate(arrivals):
            if other.point != first.point:
                raise RuntimeError(
                    f"synchronize: replica 0 is at {points[first.point].value}, but replica {replica} is at "
                    f"{points[other.point].value}; all ranks must make these calls equally often, for "
                    "example after each `for batch in sync.batches(…)`"
                )
        self._steps_without_data = 0
        self.has_seen_idle_rank = False
        run.adopt_extra_exchanges(max(each.extra_exchanges for each in arrivals))
        idle_steps = [each.steps_without_data for each in arrivals]
        if max(idle_steps) > 0:
            self._checks.stop_comparing_drift()
            source = idle_steps.index(min(idle_steps))
            if run.traits.is_lockstep:
                self._copy_scaler(source)
                if run.own_engine.are_replicas_identical():
                    # A program may clip gradients or clamp weights, which a rank without data has not done.
                    run.copy_from(source, self._updated_tensors())

    def _updated_tensors(self) -> list[torch.Tensor]:
        """Returns the trained parameters and their optimizer state."""
        replica = self._replica
        states = [
            values
            for each in replica.parameters
            for values in replica.optimizer_of[each].state.get(each, {}).values()
        ]
        return [*replica.parameters, *filter(torch.is_tensor, states)]

    def _copy_scaler(self, source: int) -> None:
        """A rank without data has not updated its loss scale, but needs the same one as the others."""
        scaler = self._run.scaler
        if scaler and scaler.is_enabled():
            own = scaler.state_dict()
            numbers = torch.tensor(list(own.values()), dtype=torch.float64, device="cpu")
            self._run.copy_from(source, [numbers])
            scaler.load_state_dict({key: type(own[key])(each) for key, each in zip(own, numbers.tolist())})
