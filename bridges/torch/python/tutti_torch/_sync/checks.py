"""Hooks can only guess what a training loop does. These checks test each guess, and say what to change.

Checks that read weights would make the host wait for a GPU, so they run only in the first steps.
"""

import collections
import contextlib
import dataclasses
import functools
import math
import os
import sys
import warnings
import weakref
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NoReturn

import torch
from torch import distributed
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from .._backend.groups import all_gather_numbers, local
from .._backend.values import short_hash
from .._model import optimizers
from .._model.bypass import refuse_lost_features
from .._model.replica import sample_of
from .._torch_private import all_process_groups
from .run import Run

_CHECKED_STEPS = 8
_REPEATS = 3  # an event in this many consecutive steps is assumed to occur in every step
_MAX_LONE_STEPS = 32  # of one optimizer, while another takes none


def _spread(tensors: Iterable[torch.Tensor], count: int) -> list[torch.Tensor]:
    """Returns at most `count` evenly spaced tensors, of which this rank has values."""
    present = [each for each in tensors if local(each).numel() > 0]
    return present[:: math.ceil(len(present) / count)] if present else []


def _memory_format_of(parameter: torch.Tensor) -> list[tuple[int, int]]:
    values = local(parameter)
    return [(size, stride) for size, stride in zip(values.shape, values.stride()) if size > 1]


# ---- Collectives of the program


_DEADLOCK_ADVICE = (
    "If some ranks wait in an exchange and others in a collective of the program, they have taken different "
    "paths through the training loop. Call optimizer.step() on all ranks or on none, pass a GradScaler to "
    "synchronize() as scaler=, and run any backward pass that not all ranks make under model.no_sync(). If "
    "slow ranks may skip steps, make collectives only after the loop over sync.batches()"
)


def explain_timeout(error: BaseException) -> None:
    """If the error is a timeout, adds the usual causes of a deadlock in a training loop to its message."""
    text = str(error)
    is_timeout = (
        isinstance(error, distributed.DistBackendError) and "the timeout of the process group" in text
    )
    if is_timeout and _DEADLOCK_ADVICE not in text:
        error.args = (f"{text}. {_DEADLOCK_ADVICE}",)


@contextlib.contextmanager
def explaining_timeouts() -> Iterator[None]:
    try:
        yield
    except distributed.DistBackendError as error:
        explain_timeout(error)
        raise


def _calling_line() -> str:
    """Returns the place in the program or its framework that has led to the current collective."""
    libraries = ["contextlib.py"]
    libraries += [f"site-packages{os.sep}{name}{os.sep}" for name in ("accelerate", "lightning")]
    libraries += [os.path.dirname(file) + os.sep for file in (torch.__file__, os.path.dirname(__file__))]
    frame = sys._getframe(1)
    while frame.f_back and any(name in frame.f_code.co_filename for name in libraries):
        frame = frame.f_back
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"


@dataclasses.dataclass(frozen=True, order=True)
class _Collective:
    line: str
    name: str


class _CrossingWatch:
    """Finds collectives that make the replicas wait for each other in every step.

    It watches the steps after the first one in which they would not wait otherwise. It finds none if
    PyTorch lacks ProcessGroup.register_pre_hook().
    """

    def __init__(self, run: Run) -> None:
        self._method = run.method
        self._steps = 0
        self._calls: set[_Collective] = set()  # in the current step
        self._streaks: dict[_Collective, int] = {}  # consecutive steps with each call
        groups = [
            each
            for each in all_process_groups()
            if hasattr(each, "register_pre_hook") and run.parallelism.crosses(each)
        ]
        number = id(self) % 2**31
        for group in groups:
            group.register_pre_hook(number, functools.partial(self._note, self._calls))

        def unregister() -> None:
            for group in groups:
                group.unregister_pre_hook(number)

        # A group that outlives the interpreter must not have a Python function.
        self.remove = weakref.finalize(self, unregister)

    @staticmethod
    def _note(calls: set[_Collective], call: Any) -> None:
        calls.add(_Collective(_calling_line(), name=str(call.name).split(".")[-1].lower()))

    def after_step(self) -> None:
        self._streaks = {call: self._streaks.get(call, 0) + 1 for call in self._calls}
        self._calls.clear()
        self._steps += 1
        if self._steps == _CHECKED_STEPS:
            self.remove()
        if regular := sorted(call for call, steps in self._streaks.items() if steps >= _REPEATS):
            self.remove()
            self._streaks = {}
            places = ", ".join(f"{call.name} at {call.line}" for call in regular)
            warnings.warn(
                f"synchronize: the program communicates between the replicas in every step ({places}), so "
                f"they wait for each other although {self._method!r} would not; do that only every few "
                "steps, or within a replica",
                stacklevel=1,
            )


# ---- The loop


@dataclasses.dataclass(frozen=True)
class _Drift:
    """How a sample of the weights has moved since the start."""

    projection: float  # onto a random vector that all ranks share
    norm: float


class Checks:
    """The checks of one run. Each method is named after the event at which it is called."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._replica = run.replica
        self._steps = 0  # since the start
        self._has_checked_schedulers = False  # set at this worker's first step after it has joined
        self._lone_steps = 0  # of single optimizers, since the last request for a gradient
        self._first_sample: torch.Tensor | None = None  # set while the drift is measured
        self._drift: _Drift | None = None  # after the last step, until it is sent
        self._sent_drift: _Drift | None = None  # with the current gradient
        self._crossings: _CrossingWatch | None = None
        self._hooks: list[RemovableHandle] = []
        # By parameter, since the last step that a hook has seen: a sample, and how often it has changed.
        self._last_values: dict[torch.Tensor, torch.Tensor] = {}
        self._unseen_steps: collections.Counter[torch.Tensor] = collections.Counter()
        # The optimizers whose gradients backward has changed since they were exchanged.
        self._has_new_gradient: set[Optimizer] = set()

    def before_run(self) -> None:
        """Refuses what the method cannot act on, and begins to watch backward."""
        self._require_suitable_options()
        refuse_lost_features(self._run.parallelism)
        self._require_same_memory_formats()
        self._require_sendable_optimizers()
        for optimizer in self._replica.optimizers:
            if self._run.traits.averages_parameters:
                self._require_lasting_exchanges(optimizer)
        for optimizer in self._replica.optimizers:
            trained = [each for each in optimizers.parameters_of(optimizer) if each.requires_grad]
            for parameter in _spread(trained, 4):
                self._hooks.append(parameter.register_post_accumulate_grad_hook(self._after_gradient))

    def _require_suitable_options(self) -> None:
        run = self._run
        traits = run.traits
        sharers_disagree = traits.depends_on_gradients and run.parallelism.has_sharers()
        runs_in_rounds = traits.depends_on_time and not traits.is_lockstep
        if run.parallelism.inside and (runs_in_rounds or sharers_disagree):
            cause = "time" if runs_in_rounds else "their gradients"
            raise ValueError(
                f"synchronize: with the method {run.method!r}, the ranks of a replica would exchange in "
                f"different steps, since it depends on {cause}; use auto, bsp, local, easgd or gossip:wait=on"
            )
        if traits.depends_on_time and traits.skips_steps and run.parallelism.may_have_stages():
            raise ValueError(
                f"synchronize: with the method {run.method!r}, the stages of a pipeline would skip different "
                "steps; leave out pace=, or use local with a fixed pace"
            )
        for optimizer in self._replica.optimizers:
            if traits.changes_momentum and not any(optimizers.state_keys(optimizer)):
                self._refuse_momentum(optimizer)
            is_centered = any(group.get("centered") for group in optimizer.param_groups)
            if traits.averages_second_moments and is_centered:
                raise ValueError(
                    f"synchronize: with centered=True, {type(optimizer).__name__} would subtract this rank's "
                    "squared mean gradient from the second moment of all ranks, which can give NaN; leave "
                    "out centered= or second-moment="
                )

    def _require_same_memory_formats(self) -> None:
        """The engine has values in the order of their memory. A membership compares that itself."""
        trained = self._replica.trained
        own = [int(short_hash(_memory_format_of(each)), 16) for each in trained.values()]
        rows = all_gather_numbers(own, self._run.parallelism.across)
        for name, *formats in zip(trained, *rows):
            if len(set(formats)) > 1:
                values = local(trained[name])
                raise ValueError(
                    f"synchronize: {name} has the shape {list(values.shape)} and the "
                    f"strides {list(values.stride())} here, but not in all replicas; "
                    "give all the same model and memory format"
                )

    def _require_sendable_optimizers(self) -> None:
        if self._run.newcomers:
            self._run.newcomers.require_sendable_optimizers()

    def _refuse_momentum(self, optimizer: Optimizer) -> NoReturn:
        raise ValueError(
            f"synchronize: {type(optimizer).__name__} has no momentum that tutti can find, so "
            f"optimizer-state= in {self._run.method!r} would do nothing; leave that option out"
        )

    def _require_lasting_exchanges(self, optimizer: Optimizer) -> None:
        kept = optimizers.kept_of_an_exchange(optimizer)
        if kept is None or not kept < 0.9:
            return
        amount = "all" if kept < 0.1 else f"about {1 - kept:.0%}"
        text = (
            f"synchronize: {type(optimizer).__name__} computes the weights from its own state, so it undoes "
            f"{amount} of each exchange of {self._run.method!r}; use an optimizer that updates the weights "
            "in place, or the method bsp"
        )
        if kept < 0.1:
            raise ValueError(text)
        warnings.warn(text, stacklevel=5)

    def _stop_watching_backward(self) -> None:
        for hook in self._hooks:
            hook.remove()
        self._hooks = []

    def remove(self) -> None:
        self._stop_watching_backward()
        if self._crossings:
            self._crossings.remove()

    def before_start(self) -> None:
        self._require_equal_copies({**self._replica.trained, **self._replica.frozen})

    def after_start(self) -> None:
        self._require_suitable_options()  # the program may have loaded a state since before_run()
        self._require_sendable_optimizers()
        run = self._run
        if self._steps > 0 or not run.parallelism.across:
            return
        are_identical = run.traits.is_lockstep and run.own_engine.are_replicas_identical()
        if run.traits.is_bulk_synchronous or are_identical:
            self._first_sample = self._replica.sample().cpu()

    @torch.compiler.disable
    def _after_gradient(self, parameter: torch.nn.Parameter) -> None:
        optimizer = self._replica.optimizer_of[parameter]
        self._has_new_gradient.add(optimizer)
        if self._steps >= _CHECKED_STEPS:
            return
        # A version counter of the weights would miss fused optimizers. A single change of the weights may be
        # the perturbation of sharpness-aware minimization.
        values = sample_of(parameter, 32).cpu().float().nan_to_num()
        last = self._last_values.get(parameter)
        self._last_values[parameter] = values
        self._unseen_steps[parameter] += last is not None and not torch.equal(values, last)
        # A layer may change its own weights, as an embedding with max_norm does.
        if 2 * sum(count > _REPEATS for count in self._unseen_steps.values()) > len(self._last_values):
            raise RuntimeError(
                f"synchronize: the weights keep changing, but {type(optimizer).__name__}.step() has not run "
                "its hooks, so nothing is exchanged; pass the optimizer that updates the weights, and call "
                "its step(). If it wraps another one, pass the inner one"
            )

    def after_exchange_of_gradients(self) -> None:
        self._has_new_gradient.clear()
        self._lone_steps = 0

    def before_step(self) -> None:
        self._last_values.clear()
        self._unseen_steps.clear()
        for name, parameter in self._replica.frozen.items():
            if parameter.requires_grad:
                raise RuntimeError(
                    f"synchronize: {name} was frozen when training began; call finish(), and synchronize() "
                    "again"
                )
        if self._run.newcomers and self._run.newcomers.checks_learning_rate():
            if not self._has_checked_schedulers:
                self._run.newcomers.require_current_schedulers(self._run.step())
            self._run.newcomers.check_learning_rate(self._run.step())
        if self._run.membership and not self._has_checked_schedulers:
            self._has_checked_schedulers = self._run.membership.generation > 0
        if self._steps > 0:
            self._run.schedule.require_untouched()

    def before_step_with_averaged_gradient(self, optimizer: Optimizer) -> None:
        if optimizer in self._has_new_gradient:
            raise RuntimeError(
                f"synchronize: {self._run.method!r} averages all gradients of a step at once, but backward "
                f"has run again before {type(optimizer).__name__}.step(), as in a GAN; call synchronize() "
                "once for each optimizer, with its part of the model"
            )

    def after_part_of_step(self, waiting: list[Optimizer]) -> None:
        """`waiting` are the optimizers that have not taken the current step yet."""
        self._lone_steps += 1
        if self._lone_steps > _MAX_LONE_STEPS + len(self._replica.optimizers):
            raise RuntimeError(
                "synchronize: a step ends when all optimizers have taken it, but "
                f"{type(waiting[0]).__name__} has taken none in {self._lone_steps} steps of the others, so "
                "nothing is exchanged; call synchronize() once for each optimizer, with its part of the "
                "model"
            )

    def _warn_of_changing_frozen_parameters(self) -> None:
        """The mean suits an EMA teacher, whose tensors have the shapes of trained ones."""
        replica = self._replica
        shapes = {each.shape for each in replica.parameters}
        for name in replica.changed_names() if replica.frozen else ():
            if name in replica.frozen and replica.frozen[name].shape not in shapes:
                warnings.warn(
                    f"synchronize: the frozen parameter {name} changes in training, and "
                    "the final model has the mean of all replicas; if it is a codebook "
                    "or the like, make it a buffer, which all ranks take from one",
                    stacklevel=1,
                )
                return

    def after_step(self, is_synchronous: bool) -> None:
        """`is_synchronous` says whether all ranks have applied the same gradient, as under bsp."""
        self._steps += 1
        if not is_synchronous:
            self._first_sample = None
        self._measure_drift()
        if self._crossings:
            self._crossings.after_step()
        elif not is_synchronous and self._run.parallelism.across:
            self._crossings = _CrossingWatch(self._run)
        self._replica.buffer_kinds.require_equal_after_resizing()
        if self._steps.bit_count() == 1:  # after the steps 1, 2, 4, 8 and so on
            self._require_sendable_optimizers()
            self._replica.buffer_kinds.warn_of_new_buffers()
        if self._steps == 2:
            self._warn_of_changing_frozen_parameters()
        if self._steps > _CHECKED_STEPS:
            return
        if self._steps <= 2:
            self._require_equal_copies(self._replica.trained)
        if self._steps == 1 and self._run.traits.changes_momentum:
            for optimizer in self._replica.optimizers:
                self._require_momentum_in_state(optimizer)
        if self._steps == _CHECKED_STEPS:
            self._first_sample = None
            if len(self._replica.optimizers) == 1:  # several optimizers need _has_new_gradient in every step
                self._stop_watching_backward()

    def _require_momentum_in_state(self, optimizer: Optimizer) -> None:
        keys = set(optimizers.state_keys(optimizer))
        holder = optimizers.holder_of_state(optimizer)
        has_state = any(isinstance(state, dict) for state in holder.state.values())
        states = [state for state in optimizer.state.values() if isinstance(state, dict)]
        if has_state and not any(keys.intersection(state) for state in states):
            self._refuse_momentum(optimizer)

    def _require_equal_copies(self, parameters: Mapping[str, torch.Tensor]) -> None:
        """Verifies that unsharded tensors are equal within the replica, as Parallelism assumes."""
        parallelism = self._run.parallelism
        by_group: dict[distributed.ProcessGroup, dict[str, torch.Tensor]] = collections.defaultdict(dict)
        for name, parameter in parameters.items():
            if parallelism.meshes and (sharers := parallelism.sharers(parameter)):
                by_group[sharers.group][name] = sample_of(parameter, 32).cpu().float()
        for group, samples in by_group.items():
            own = torch.cat(list(samples.values())).tolist()
            rows = torch.tensor(all_gather_numbers(own, group, torch.float32), device="cpu")
            for name, copies in zip(samples, rows.split([len(each) for each in samples.values()], dim=1)):
                if (copies - copies[0]).norm() > 0.01 * copies.norm():  # GPUs need not round alike
                    ranks = distributed.get_process_group_ranks(group)
                    raise ValueError(
                        f"synchronize: {name} differs between the ranks {ranks} of one "
                        "replica, although it is not sharded over them; give them the same seed and data, "
                        "or make it a DTensor"
                    )

    # ---- Replicas of bsp must stay equal. The drift travels with the gradient, so it needs no collective.

    def _measure_drift(self) -> None:
        """Call it after a step. Until the next one, the program may perturb the weights, as SAM does."""
        self._drift = None
        if self._first_sample is None:
            return
        movement = self._replica.sample().cpu() - self._first_sample
        direction = torch.randn(len(movement), generator=torch.Generator().manual_seed(0), device="cpu")
        self._drift = _Drift(projection=float(movement @ direction), norm=float(movement.norm()))

    def drift_to_send(self) -> float | None:
        """Returns a random projection of the weights' movement so far, or None after the first steps."""
        self._sent_drift, self._drift = self._drift, None
        return self._sent_drift.projection if self._sent_drift else None

    def stop_comparing_drift(self) -> None:
        """Call it after ranks have been without data, and so missed what the program does between steps."""
        self._first_sample = None
        self._drift = None

    def require_equal_drift(self, mean: float) -> None:
        drift, self._sent_drift = self._sent_drift, None
        if drift and abs(drift.projection - mean) > 0.01 * drift.norm:
            raise RuntimeError(
                "synchronize: the replicas apply the same gradients, but their weights differ after step "
                f"{self._steps}; give all the same optimizer, settings and loaded state, and change the "
                "weights alike on all ranks"
            )
