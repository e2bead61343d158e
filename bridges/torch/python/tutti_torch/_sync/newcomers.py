"""The state of the program that a member needs when it joins an elastic run."""

import copy
import itertools
import warnings

import torch
from torch.utils._pytree import tree_map_only

from .._backend.groups import assign, is_dtensor, local
from .._backend.values import pack, short_hash, unpack
from .._model import optimizers
from .._model.buffers import FLOATS
from .site import placed_like, whole

_CHECKED_STEPS = 4  # after joining
_MAX_LAG = 8  # steps by which the rate that a newcomer has received may be out of date


class Newcomers:
    """What a process that joins an elastic run needs beyond the floating-point tensors of the model; see SyncOptions::pack_state."""

    def __init__(self, run):
        self._run, self._replica = run, run.replica
        self._schedulers = list(filter(None, [run.schedule.scheduler]))
        self._received_rates, self._rates_since_joining = None, {}  # the latter by step
        self._followed, self._has_received = None, False  # see follow()
        for part in [
            *run.replica.optimizers,
            *self._other_parts(),
        ]:  # otherwise the first newcomer would end the process that sends it the state
            state = part.state_dict()
            try:
                unpack(pack(state["param_groups"] if part in run.replica.optimizers else state))
            except Exception as error:
                raise ValueError(
                    f"synchronize: the state_dict() of {type(part).__name__} cannot be sent to a newcomer; make it return only "
                    "tensors, numbers, strings, lists and dictionaries, without functions"
                ) from error

    def identity(self):
        """Returns lines that describe the objects into which unpack() loads."""
        names = {parameter: name for name, parameter in self._run.parallelism.module.named_parameters()}
        buffers = {name: get() for name, get in self._replica.buffers().items()}
        dtypes = [str(tensor.dtype) for tensor in [*names, *buffers.values()]]
        orders = [
            each.is_contiguous() or is_dtensor(each) for each in names
        ]  # the engine has values in the order of their memory
        lines = [
            f"tensors of {' and '.join(sorted(set(dtypes)))} (hash of all types and memory formats {short_hash([dtypes, orders])})"
        ]
        for each in self._replica.optimizers:  # their state is matched by position
            groups = [[names[parameter] for parameter in group["params"]] for group in each.param_groups]
            lines.append(
                f"the optimizer {type(each).__name__} with groups of {list(map(len, groups))} parameters (hash of their order "
                f"{short_hash(groups)})"
            )
        lines += [
            f"a {role} {type(part).__name__}" if part else f"no {role}"
            for role, part in (("scheduler", self._run.schedule.scheduler), ("scaler", self._run.scaler))
        ]
        lines += [
            f"the buffer {name} of {each.dtype}{list(each.shape)}"
            for name, each in buffers.items()
            if each.dtype not in FLOATS
        ]
        return "\n".join(lines)

    def hash_of_identity(self):
        """Returns hexadecimal digits that are equal on the ranks of a site."""
        shapes = [(name, tuple(each.shape)) for name, each in self._replica.trained.items()]
        return short_hash(
            [self.identity(), shapes, self._replica.treatment, self._run.method, self._run.codec]
        )

    def add_schedulers(self, schedulers):
        """Includes schedulers that a framework steps."""
        self._schedulers += schedulers

    def _groups(self):
        return [group for each in self._replica.optimizers for group in each.param_groups]

    def _settings(self):
        return [
            {key: group[key] for key in (*optimizers.SCHEDULED, "initial_lr") if key in group}
            for group in self._groups()
        ]

    def _other_parts(self):
        return [*self._schedulers, *filter(None, [self._run.scaler])]

    def state(self, with_optimizer):
        """Returns what pack() sends. In a site it is collective, since it gathers the shards of the optimizer's state."""
        states = [
            tree_map_only(torch.Tensor, whole, each.state_dict())
            for each in self._replica.optimizers
            if with_optimizer
        ]
        return {
            "buffers": self._replica.buffers_outside_engine(),
            "settings": self._settings(),
            "optimizers": states,
            "parts": [part.state_dict() for part in self._other_parts()],
            "scheduled_steps": self._run.schedule.steps,
            "followed": self._followed,
        }

    def pack(self, with_optimizer):
        return pack(self.state(with_optimizer))

    @torch.inference_mode(False)
    @torch.no_grad()
    def unpack(self, packed):
        state = unpack(packed)
        for buffer, values in zip(self._replica.buffers_outside_engine(), state["buffers"]):
            assign(buffer, local(values))
        for optimizer, saved in zip(self._replica.optimizers, state["optimizers"]):
            parameters = optimizers.parameters_of(optimizer)
            saved["state"] = {
                number: {
                    key: placed_like(parameters[number], each)
                    if torch.is_tensor(each) and each.dim() > 0
                    else each
                    for key, each in values.items()
                }
                if isinstance(number, int)
                else values
                for number, values in saved["state"].items()
            }
            optimizers.load_exactly(optimizer, saved)
        for group, settings in zip(self._groups(), state["settings"]):
            group.update(settings)
        for part, values in zip(self._other_parts(), state["parts"]):
            part.load_state_dict(values)
        self._run.schedule.continue_at(state["scheduled_steps"])
        self._followed, self._has_received = state["followed"], True
        self._received_rates, self._rates_since_joining = self._rates(), {}

    def follow(self, schedulers, step):
        """Brings schedulers that a framework steps to the step of the run, which can stall or jump.

        Few schedulers can go back, and some have no counter. So they return to a copy from the last call, and step forward from there."""
        now = [each.state_dict() for each in schedulers]
        last, states, settings = self._followed or (step, now, [])
        if step != last + 1 or self._has_received:
            if repr(now) != repr(states):  # otherwise the rates may come from another scheduler
                for scheduler, state in zip(schedulers, states):
                    scheduler.load_state_dict(state)
                for group, values in zip(self._groups(), settings):
                    group.update(values)
            for _, scheduler in itertools.product(range(last, step), schedulers):
                scheduler.step()
        for scheduler in schedulers:  # a framework may have left out a step that the run has counted
            for _ in range(getattr(scheduler, "last_epoch", step), step):
                scheduler.step()
        self._followed, self._has_received = (
            copy.deepcopy((step, [each.state_dict() for each in schedulers], self._settings())),
            False,
        )

    def _rates(self):
        return [float(group.get("lr") or 0) for group in self._groups()]

    def check_learning_rate(self):
        """Call it before each step. It warns if a schedule that tutti does not know has replaced the rate of the others."""
        if self._received_rates is None or self._schedulers:
            return
        self._rates_since_joining[self._run.step()] = self._rates()
        if len(self._rates_since_joining) < _CHECKED_STEPS:
            return
        # The first step may still have the rate that was received. The others show how fast the schedule changes.
        (joined_at, _), (first_step, first), *_, (last_step, last) = self._rates_since_joining.items()
        received, self._received_rates = self._received_rates, None
        lag = (_MAX_LAG + first_step - joined_at) / (last_step - first_step)
        has_jumped = any(
            abs(now - theirs) > max(0.01 * theirs, lag * abs(later - now))
            for theirs, now, later in zip(received, first, last)
        )
        if joined_at > 0 and (has_jumped or any("initial_lr" in group for group in self._groups())):
            warnings.warn(
                f"synchronize: this process has joined the run at step {joined_at} with its learning rate of {received[0]:.3g}, but the "
                f"program's own schedule does not know that step, and has set {first[0]:.3g}; pass it as scheduler=, or compute the "
                "rate from sync.step",
                stacklevel=1,
            )
