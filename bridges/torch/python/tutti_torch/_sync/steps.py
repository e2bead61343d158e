"""Carries out the requests of the engine. This is the only place that calls its next().

The engine asks for a gradient or for an optimizer step, and _next() completes the open request. Normally a gradient request is open while
the program runs forward and backward. The optimizer's pre-hook submits the gradient and gets the request for the step; the post-hook
completes that. advance() takes any further steps itself, as on a rank without data.

Each call that completes a request may wait for other ranks, and may change the model.
"""

import enum

import torch

from .._model import optimizers
from .epochs import Epoch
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
    COMMON = enum.auto()  # inside averaged_model()
    FINISHED = enum.auto()


class Meeting(enum.Enum):
    """Why ranks wait for each other. All must have the same reason."""

    BATCHES = "the end of batches()"
    AVERAGED_MODEL = "averaged_model()"
    STATE = "state_dict()"
    FINISH = "finish()"
    RESTART = "restart(), or the first step after load_state_dict()"


class Steps:
    """The open request of this rank, and the ways to complete it."""

    def __init__(self, run, gradients, checks, loads):
        self._run, self._replica, self._gradients, self._checks, self._loads = (
            run,
            run.replica,
            gradients,
            checks,
            loads,
        )
        self.phase, self.request = Phase.WAITING, None
        self.until, self.is_in_batches = (
            FOREVER,
            False,
        )  # the step at which the ranks meet, and whether batches() has set it
        self.epoch = Epoch(run)
        self._joined_at = None  # the step of an elastic run, until the first step or epoch
        self._has_submitted = False
        self.stepped = set()  # the optimizers that have taken the current step
        self.takes_own_step = False  # whether advance() is calling the optimizers
        self._steps_without_data = self._drops = self._exchanges = 0

    def require_training(self, call):
        if self.phase in (Phase.FINISHED, Phase.COMMON):
            raise RuntimeError(
                f"synchronize: {call} {'inside averaged_model()' if self.phase is Phase.COMMON else 'after the run has ended'}"
            )

    def _next(self, has_data=True):
        """Gets the next request. Of the pauses of an epoch, the program notices only the last."""
        while not self._next_before_pause(has_data) and self._run.step() >= self.epoch.pause:
            self.epoch.pass_pause()
            ends_loop = self.epoch.is_over and self.is_in_batches and has_data
            if ends_loop or self._run.step() >= self.until:
                break
        return self.request

    def _next_before_pause(self, has_data):
        run = self._run
        if run.membership:  # if the call raises an error, the process is in no generation
            self.request, self.phase = None, Phase.JOINING
        until = min(min(self.until, self.epoch.pause) + run.extra_exchanges, FOREVER)
        self.request = run.change_model(run.engine.next if has_data else run.engine.next_without_data, until)
        self._follow_request()
        if run.membership:
            run.membership._report_change()
        if run.traits.remembers_model:
            self._follow_statistics(run.engine.statistics())
        return self.request

    def _follow_statistics(self, now):
        self.epoch.note_pace(now.pace)
        if now.drops != self._drops:
            for optimizer in self._replica.optimizers:
                optimizers.clear(optimizer, self._run.parallelism.sharers)
        has_exchanged, self._drops, self._exchanges = (
            now.exchanges != self._exchanges,
            now.drops,
            now.exchanges,
        )
        if has_exchanged:
            self._loads.require_no_jump()

    def _follow_request(self):
        self.phase = (
            Phase.MET
            if not self.request
            else Phase.COMPUTING
            if self.request.wants_gradient
            else Phase.UPDATING
        )

    def _follow_schedule(self):
        self._run.schedule.follow(
            self.request.step - self._run.extra_exchanges if self.request else self._run.step()
        )

    def join(self):
        """Joins an elastic run without a request, for which a slow member would skip steps."""
        until = self.until
        self.until = self._run.step()
        self.advance()
        self.until = until
        self.phase = Phase.JOINING
        self._joined_at = self._run.step()

    def skip_no_further_than(self, step):
        """For a loop without batches(), whose slow rank would skip steps beyond the schedule."""
        self.until = step
        self.epoch.note_limit_by_step()

    def begin_epoch(self, loader, until):
        self.until = until
        self.is_in_batches = True
        first_step = self._run.step() if self._joined_at is None else self._joined_at
        self._joined_at = None
        self.epoch.begin(loader, first_step, until)

    def submit_gradient(self):
        """Completes the request for a gradient. Returns whether an optimizer step with a common gradient follows."""
        if not self.is_in_batches and self._has_submitted:  # a loop may read the step at its end
            self.epoch.note_step_outside()
        self._has_submitted = True
        self._joined_at = None
        step = self._run.step()
        self._next()
        self._checks.after_exchange_of_gradients()
        if self._run.membership and self.phase is not Phase.UPDATING:
            self.epoch.note_jump(self._run.step() - step - 1)
            self.drop_step()
        return self.phase is Phase.UPDATING and self.request.shares_gradient

    def drop_step(self):
        """The program's call of step() cannot be cancelled, but optimizers leave parameters without a gradient alone."""
        self.phase = Phase.DROPPED
        self._follow_schedule()
        self._replica.clear_gradients()

    def end_step(self):
        """Completes the request that the program's optimizer step has answered."""
        if self.phase is Phase.DROPPED:  # the next one is open already
            self.stepped.clear()
            self._follow_request()
        else:
            step = self._run.step()
            self._advance(has_data=True)
            if self._run.membership:
                self.epoch.note_jump(self._run.step() - step - 1)
        self._loads.remember()

    def advance(self, has_data=True):
        """Completes the open request, and takes optimizer steps until the engine wants a gradient or nothing. Returns that request."""
        with self._loads.while_engine_writes():
            return self._advance(has_data)

    def _advance(self, has_data):
        self.stepped.clear()
        while True:
            request = self._next(has_data)
            self._follow_schedule()
            if not request and not self.is_in_batches:
                self.until = FOREVER
            if self.phase is not Phase.UPDATING:
                return request
            self._step_with_common_gradient()
            self._steps_without_data += not has_data

    def complete_update(self, counts=False):
        """Ends an exchange in backward that no optimizer step has followed, as when the program accumulates, or all ranks skip a step."""
        if self.phase is Phase.UPDATING:
            self._run.extra_exchanges += self.request.shares_gradient and not counts and not self.stepped
            self._gradients.use_own_settings()
            self.advance()

    def skip_step(self):
        """Counts a step that this rank has not taken, so that it stays in the same iteration as the others."""
        if self.phase is Phase.COMPUTING:
            if self.request.shares_gradient:
                self._gradients.write_all(is_zero=True)
            if self.submit_gradient():
                self._step_with_common_gradient()
            self._follow_request()
        self.complete_update(counts=True)

    def prepare_update(self, has_contributed):
        if self.request.shares_gradient:
            self._gradients.use_common_settings(self.request.rate_factor, has_contributed)
        if not self._run.traits.is_lockstep:
            self._run.engine.set_learning_rate(
                float(self._replica.optimizers[0].param_groups[0].get("lr") or 0)
            )

    def _step_with_common_gradient(self):
        self._gradients.read()
        self.prepare_update(has_contributed=False)
        self.takes_own_step = True
        try:
            for optimizer in self._replica.optimizers:
                optimizer.step()
        finally:
            self.takes_own_step = False
            self._gradients.use_own_settings()
        self._replica.clear_gradients()  # the program may have cleared its gradients already

    # ---- Meetings

    @torch.inference_mode(
        False
    )  # a rank without data may take its first optimizer step here, which creates state
    def meet(self, reason):
        """Takes part in the exchanges of the other ranks until all have called this. With a membership, only finish() waits."""
        run, until = self._run, self.until
        self.complete_update()
        run.parallelism.reshard()
        if run.membership:
            self.until = (
                FOREVER if reason is Meeting.FINISH else run.step()
            )  # otherwise the open request is just withdrawn
            if self.request or reason is Meeting.FINISH:
                self.advance(has_data=False)
            else:  # a new request could change the members, and so the model, while the program saves or evaluates it
                self.phase = Phase.JOINING
            self.until = until
            return
        self.advance(has_data=False)
        if (
            run.step() >= until
        ):  # the other ranks need not be here, and this one has taken the same steps as they
            return
        reasons = list(Meeting)
        numbers, idle_steps, extra = zip(
            *run.gather_from_rail([reasons.index(reason), self._steps_without_data, run.extra_exchanges])
        )
        for rank, other in enumerate(numbers):
            if other != numbers[0]:
                raise RuntimeError(
                    f"synchronize: replica 0 is at {reasons[numbers[0]].value}, but replica {rank} is at {reasons[other].value}; "
                    "all ranks must make these calls equally often, for example after each `for batch in sync.batches(…)`"
                )
        self._steps_without_data, run.extra_exchanges = 0, max(extra)
        if max(idle_steps) > 0:
            self._checks.stop_comparing_drift()
            if run.traits.is_lockstep and run.engine.are_replicas_identical():
                self._repair_idle_replicas(idle_steps.index(min(idle_steps)))

    def _repair_idle_replicas(self, source):
        """A program may clip the average before a step, or clamp weights after it, which a rank without data has not done."""
        replica, scaler = self._replica, self._run.scaler
        states = [
            values
            for each in replica.parameters
            for values in replica.optimizer_of[each].state.get(each, {}).values()
        ]
        self._run.copy_from(source, [*replica.parameters, *filter(torch.is_tensor, states)])
        if scaler and scaler.is_enabled():
            state = scaler.state_dict()
            self._run.copy_from(
                source, [numbers := torch.tensor(list(state.values()), dtype=torch.float64, device="cpu")]
            )
            scaler.load_state_dict(
                {key: type(state[key])(number) for key, number in zip(state, numbers.tolist())}
            )
