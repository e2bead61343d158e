"""The state of the program that a member needs when it joins an elastic run."""

import copy
import dataclasses
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch.amp import GradScaler
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from .._backend.encoding import pack, unpack, why_unsendable
from .._backend.groups import assign, is_dtensor, local, placed_like, whole
from .._backend.values import short_hash
from .._model import optimizers
from .._model.buffers import FLOATS
from .._model.replica import Replica
from .._torch_private import map_tensors

_CHECKED_STEPS = 4  # after joining
_MAX_LAG = 8  # steps by which the rate that a newcomer has received may be out of date


@dataclasses.dataclass(frozen=True)
class _ScheduleSnapshot:
    """The state of a framework's schedulers at a step of the run."""

    step: int
    schedulers: list[dict[str, Any]]
    settings: list[dict[str, Any]]  # of each parameter group


def _require_sendable(owner: object, state: object) -> None:
    """Fails now, since otherwise the first newcomer would end the process that sends it the state."""
    if reason := why_unsendable(state):
        raise ValueError(
            f"synchronize: the state_dict() of {type(owner).__name__} cannot be sent to a joining worker, "
            f"because {reason}; make it return only tensors, numbers, strings, lists and dictionaries, "
            "without functions"
        )


class Newcomers:
    """Sends and receives what a new member needs beyond the engine's tensors; see SyncHooks::pack_state."""

    def __init__(
        self, replica: Replica, schedule: optimizers.Schedule, scaler: GradScaler | None, needs_scaler: bool
    ) -> None:
        """With `needs_scaler`, all workers must have a scaler."""
        self._needs_scaler = needs_scaler
        self._replica = replica
        self._schedule = schedule
        self._scaler = scaler
        self._schedulers: list[LRScheduler] = [schedule.scheduler] if schedule.scheduler else []
        self._followed: _ScheduleSnapshot | None = (
            None  # from the last call of follow(), here or on the sender
        )
        self._needs_optimizers = True  # whether a newcomer must get their state
        self._has_received = False  # since the last call of follow()
        self._received_rates: list[float] = []  # by parameter group, until they have been checked
        self._position_of_sender = 0  # see _position_of_own_scheduler()
        self._rates_since_joining: dict[int, list[float]] = {}  # by step
        for optimizer in replica.optimizers:
            _require_sendable(optimizer, optimizer.state_dict()["param_groups"])
        for part in self._other_parts():
            _require_sendable(part, part.state_dict())

    def identity(self) -> str:
        """Returns lines that describe the objects into which unpack() loads."""
        names = {parameter: name for name, parameter in self._replica.parallelism.module.named_parameters()}
        buffers = {name: get() for name, get in self._replica.buffers().items()}
        dtypes = [str(tensor.dtype) for tensor in [*names, *buffers.values()]]
        # The engine has values in the order of their memory.
        orders = [each.is_contiguous() or is_dtensor(each) for each in names]
        lines = [
            f"tensors of {' and '.join(sorted(set(dtypes)))} "
            f"(hash of all types and memory formats {short_hash([dtypes, orders])})"
        ]
        for optimizer in self._replica.optimizers:  # their state is matched by position
            groups = [[names[parameter] for parameter in group["params"]] for group in optimizer.param_groups]
            lines.append(
                f"the optimizer {type(optimizer).__name__} with groups of {list(map(len, groups))} "
                f"parameters (hash of their order {short_hash(groups)})"
            )
        scaler = self._scaler if self._needs_scaler else None
        for role, part in {"scheduler": self._schedule.scheduler, "scaler": scaler}.items():
            lines.append(f"a {role} {type(part).__name__}" if part else f"no {role}")
        for name, buffer in buffers.items():
            if buffer.dtype not in FLOATS:
                lines.append(f"the buffer {name} of {buffer.dtype}{list(buffer.shape)}")
        return "\n".join(lines)

    def add_schedulers(self, schedulers: Sequence[LRScheduler]) -> None:
        """Includes schedulers that a framework steps."""
        for each in schedulers:
            _require_sendable(each, each.state_dict())
        self._schedulers += [each for each in schedulers if each is not self._schedule.scheduler]

    def make_optimizers_optional(self, are_optional: bool) -> None:
        """Lets a newcomer begin with its own optimizers if the state of the sender's cannot be sent.

        With local SGD, a newcomer does so anyway, unless the model is small.
        """
        self._needs_optimizers = not are_optional

    def _unsendable_optimizer_state(self) -> Iterator[str]:
        """Yields a message for each entry of the optimizers' state that cannot be sent."""
        names = {parameter: name for name, parameter in self._replica.parallelism.module.named_parameters()}
        for optimizer in self._replica.optimizers:
            saved = map_tensors(local, optimizer.state_dict())
            by_parameter = dict(saved.pop("state", {}))
            places = [(f"the entry {key!r}", value) for key, value in saved.items()]
            owners = dict(enumerate(optimizers.parameters_of(optimizer)))
            for number, state in by_parameter.items():
                owner = f"the parameter {names[owners[number]]}" if number in owners else repr(number)
                if type(state) is dict:
                    places += [(f"the entry {key!r} of {owner}", value) for key, value in state.items()]
                else:
                    places.append((f"the state of {owner}", state))
            for place, value in places:
                if reason := why_unsendable(value):
                    yield f"in {type(optimizer).__name__}, {place} is a {type(value).__name__}, and {reason}"

    def require_sendable_optimizers(self) -> None:
        """Fails as soon as the state exists, instead of at the first join, which may be hours later."""
        if self._needs_optimizers and (problem := next(self._unsendable_optimizer_state(), None)):
            raise ValueError(
                f"synchronize: the optimizer's state cannot be sent to a joining worker: {problem}. Convert "
                "that value in the optimizer's state_dict() and load_state_dict(), for example to a dense "
                "tensor, or use the method local without a warm-up, whose joining workers need no optimizer "
                "state"
            )

    def _groups(self) -> list[dict[str, Any]]:
        return [group for each in self._replica.optimizers for group in each.param_groups]

    def _settings(self) -> list[dict[str, Any]]:
        keys = (*optimizers.SCHEDULED, "initial_lr")
        return [{key: group[key] for key in keys if key in group} for group in self._groups()]

    def _load_settings(self, settings: list[dict[str, Any]]) -> None:
        for group, values in zip(self._groups(), settings):
            group.update(values)

    def _other_parts(self) -> Sequence[LRScheduler | GradScaler]:
        return [*self._schedulers, self._scaler] if self._scaler else self._schedulers

    # ---- The transfer

    def gather_optimizers(self, device: str) -> list[dict[str, Any]]:
        """Returns their states with whole tensors. Collective in a site.

        Each tensor moves to `device` before the next one is gathered. With "meta", a rank keeps nothing.
        """
        return [
            map_tensors(lambda tensor: whole(tensor).to(device), each.state_dict())
            for each in self._replica.optimizers
        ]

    def sends_optimizers(self) -> bool:
        self.require_sendable_optimizers()
        return self._needs_optimizers or not any(self._unsendable_optimizer_state())

    def pack(self, with_optimizer: bool) -> bytearray:
        state = {
            "buffers": [local(each) for each in self._replica.buffers_outside_engine()],
            "settings": self._settings(),
            "optimizers": self.gather_optimizers("cpu") if with_optimizer and self.sends_optimizers() else [],
            "parts": [part.state_dict() for part in self._other_parts()],
            "scheduled_steps": self._schedule.steps,
            "own_scheduler": self._position_of_own_scheduler() or 0,
            "followed": vars(self._followed) if self._followed else None,
        }
        return pack(state)

    def moments_in(self, state: dict[str, Any]) -> Iterator[tuple[torch.Tensor, dict[str, Any], str]]:
        """Yields the parameter, dictionary and key of each optimizer tensor in an unpacked state."""
        for optimizer, saved in zip(self._replica.optimizers, state["optimizers"]):
            for number, parameter in enumerate(optimizers.parameters_of(optimizer)):
                entries = saved["state"].get(number, {})
                for key, values in entries.items():
                    if torch.is_tensor(values) and values.dim() > 0:
                        yield parameter, entries, key

    @torch.inference_mode(False)
    def unpack(self, packed: bytes) -> None:
        self.load(unpack(packed), lambda values: values)

    @torch.inference_mode(False)
    @torch.no_grad()
    def load(self, state: dict[str, Any], fetch: Callable[[torch.Tensor], torch.Tensor]) -> None:
        """Loads an unpacked state. fetch() supplies the values of optimizer tensors on the meta device."""
        for parameter, entries, key in self.moments_in(state):
            values = entries[key]
            entries[key] = placed_like(parameter, fetch(values) if values.is_meta else values)
            if is_dtensor(parameter):  # the shard may be a view, which would keep the whole tensor alive
                entries[key] = entries[key].clone()
        for buffer, values in zip(self._replica.buffers_outside_engine(), state["buffers"]):
            assign(buffer, values)
        for optimizer, saved in zip(self._replica.optimizers, state["optimizers"]):
            optimizers.load_exactly(optimizer, saved)
        self._load_settings(state["settings"])
        for part, values in zip(self._other_parts(), state["parts"]):
            if values:  # a disabled scaler has no state, which an enabled one would refuse
                part.load_state_dict(values)
        self._schedule.continue_at(state["scheduled_steps"])
        self._followed = _ScheduleSnapshot(**state["followed"]) if state["followed"] else None
        self._position_of_sender = state["own_scheduler"]
        self._has_received = True
        self._received_rates = self._rates()
        self._rates_since_joining = {}

    # ---- The learning rate

    def follow(self, schedulers: Sequence[LRScheduler], step: int) -> None:
        """Brings schedulers that a framework steps to the step of the run, which can stall or jump.

        Few schedulers can go back, and some have no counter. So they return to a snapshot from the last call,
        and step forward from there.
        """
        states = [each.state_dict() for each in schedulers]
        last = self._followed or _ScheduleSnapshot(step, states, settings=[])
        if step != last.step + 1 or self._has_received:
            if repr(states) != repr(last.schedulers):  # otherwise the rates may come from another scheduler
                for scheduler, state in zip(schedulers, last.schedulers):
                    scheduler.load_state_dict(state)
                self._load_settings(last.settings)
            for _ in range(last.step, step):
                for scheduler in schedulers:
                    scheduler.step()
        for scheduler in schedulers:  # a framework may have left out a step that the run has counted
            for _ in range(getattr(scheduler, "last_epoch", step), step):
                scheduler.step()
        states = [each.state_dict() for each in schedulers]
        self._followed = copy.deepcopy(_ScheduleSnapshot(step, states, self._settings()))
        self._has_received = False

    def _rates(self) -> list[float]:
        return [float(group.get("lr") or 0) for group in self._groups()]

    def checks_learning_rate(self) -> bool:
        """Whether this member has just joined, and tutti knows no scheduler."""
        return bool(self._received_rates) and not self._schedulers

    def _position_of_own_scheduler(self) -> int | None:
        """Returns how often the program has stepped a scheduler that tutti has not been given."""
        if self._schedulers or not any("initial_lr" in group for group in self._groups()):  # set by each one
            return None
        positions = [
            getattr(each, "last_epoch", 0)
            for each in optimizers.instances_of(LRScheduler)
            if not isinstance(each, ReduceLROnPlateau)
            and any(getattr(each, "optimizer", None) is own for own in self._replica.optimizers)
        ]
        return max(positions, default=None)

    def require_current_schedulers(self, step: int) -> None:
        """Refuses a scheduler of the program that is behind the sender's. Call it before the first step."""
        own = self._position_of_own_scheduler()
        if own is not None and own < self._position_of_sender:
            raise RuntimeError(
                f"synchronize: this worker has joined the run at step {step}, but its scheduler is at {own} "
                f"instead of {self._position_of_sender}, and would repeat the schedule from there. If it "
                "counts steps, pass it to synchronize() as scheduler= on all workers, and do not step it "
                "yourself. If it counts epochs, replace it by a LambdaLR that computes the epoch from the "
                "step, and pass that"
            )

    def check_learning_rate(self, step: int) -> None:
        """Warns if the program's own schedule has replaced the received rate. Call it before a step."""
        rates = self._rates_since_joining
        rates[step] = self._rates()
        if len(rates) < _CHECKED_STEPS:
            return
        received = self._received_rates
        self._received_rates = []
        # The step of joining may still have the received rate. The others show how fast the schedule changes.
        joined_at, first_step, *_, last_step = rates
        lag = (_MAX_LAG + first_step - joined_at) / (last_step - first_step)
        has_jumped = any(
            abs(first - theirs) > max(0.01 * theirs, lag * abs(last - first))
            for theirs, first, last in zip(received, rates[first_step], rates[last_step])
        )
        if joined_at > 0 and has_jumped:
            warnings.warn(
                f"synchronize: this worker has joined the run at step {joined_at}, but the program's own "
                f"schedule does not know that step. The learning rate of the run was {received[0]:.3g}, and "
                f"that of this worker is now {rates[first_step][0]:.3g}. Compute the learning rate from "
                "sync.step, or use a scheduler and pass it as scheduler=",
                stacklevel=1,
            )
