"""Hooks can only guess what a training loop does. These checks test each guess, and say what to change if it is wrong.

Those that read weights would make the host wait for a GPU, so they run only in the first steps.
"""

import collections
import functools
import os
import sys
import warnings
import weakref

import torch
from torch import distributed

from .._backend.groups import all_gather_numbers, local
from .._backend.values import short_hash
from .._model import optimizers
from .._model.bypass import refuse_lost_features
from .._model.replica import sample_of
from ..settings import parse_method

_CHECKED_STEPS = 8
_REPEATS = 3  # an event in this many consecutive steps is assumed to occur in every step
_MAX_LONE_STEPS = 32  # of one optimizer, while another takes none


def _spread(items, count):
    items = [each for each in items if local(each).numel() > 0]
    return items[:: -(-len(items) // count)] if items else []


def _memory_format_of(parameter):
    values = local(parameter)
    return [(size, stride) for size, stride in zip(values.shape, values.stride()) if size > 1]


# ---- Collectives of the program


def _calling_line():
    """Returns the place in the program or its framework that has led to the current collective."""
    frame, libraries = (
        sys._getframe(1),
        ["contextlib.py", *(f"site-packages{os.sep}{name}{os.sep}" for name in ("accelerate", "lightning"))],
    )
    libraries += [os.path.dirname(file) + os.sep for file in (torch.__file__, os.path.dirname(__file__))]
    while frame.f_back and any(name in frame.f_code.co_filename for name in libraries):
        frame = frame.f_back
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"


class _CrossingWatch:
    """Finds collectives that make the replicas wait for each other in every step. It needs ProcessGroup.register_pre_hook()."""

    def __init__(self, run):
        self._method, self._calls, self._streaks = run.method, set(), {}
        groups = [
            each
            for each in distributed.distributed_c10d._world.pg_map
            if hasattr(each, "register_pre_hook") and run.parallelism.crosses(each)
        ]
        number = id(self) % 2**31
        for group in groups:
            group.register_pre_hook(number, functools.partial(self._note, self._calls))
        # A group that outlives the interpreter must not have a Python function.
        self.remove = weakref.finalize(self, lambda: [group.unregister_pre_hook(number) for group in groups])

    @staticmethod
    def _note(calls, call):
        calls.add((_calling_line(), str(call.name).rpartition(".")[2].lower()))

    def after_step(self):
        self._streaks = {call: self._streaks.get(call, 0) + 1 for call in self._calls}
        self._calls.clear()
        if regular := sorted(call for call, steps in self._streaks.items() if steps >= _REPEATS):
            self.remove()
            self._streaks = {}
            places = ", ".join(f"{name} at {line}" for line, name in regular)
            warnings.warn(
                f"synchronize: the program communicates between the replicas in every step ({places}), so they wait for each other "
                f"although {self._method!r} would not; do that only every few steps, or within a replica",
                stacklevel=1,
            )


# ---- The loop


class Checks:
    """The checks of one run. Each method is named after the event at which it is called."""

    def __init__(self, run):
        self._run, self._replica = run, run.replica
        self._steps = 0  # since the start
        self._first_sample = self._drift = self._crossings = None
        self._hooks = []
        self._last_values, self._unseen_steps = (
            {},
            collections.Counter(),
        )  # by parameter, since the last step that a hook has seen
        self._has_new_gradient = (
            set()
        )  # the optimizers whose gradients backward has changed since they were exchanged
        self._lone_steps = 0
        self._gradient_versions = {}  # by parameter, at the end of backward

    def before_run(self):
        """Refuses what the method cannot act on, and begins to watch backward."""
        run, traits = self._run, self._run.traits
        if run.parallelism.inside and (
            run.depends_on_time or (traits.depends_on_gradients and run.parallelism.has_sharers())
        ):
            raise ValueError(
                f"synchronize: with the method {run.method!r}, the ranks of a replica would exchange in different steps, since it "
                f"depends on {'time' if run.depends_on_time else 'their gradients'}; use bsp, local, easgd or gossip:wait=on"
            )
        refuse_lost_features(run.parallelism)
        self._require_same_memory_formats()
        _, options = parse_method(run.method)  # the engine has validated them
        averages_second_moments = int(options.get("second-moment", 0)) > 0
        for optimizer in self._replica.optimizers:
            if traits.changes_momentum and not any(optimizers.state_keys(optimizer)):
                self._refuse_momentum(optimizer)
            if averages_second_moments and any(group.get("centered") for group in optimizer.param_groups):
                raise ValueError(
                    f"synchronize: with centered=True, {type(optimizer).__name__} would subtract this rank's squared mean gradient from "
                    "the second moment of all ranks, which can give NaN; leave out centered= or second-moment="
                )
            if traits.averages_parameters:
                self._require_lasting_exchanges(optimizer)
        for optimizer in self._replica.optimizers:
            for parameter in _spread(
                [each for each in optimizers.parameters_of(optimizer) if each.requires_grad], 4
            ):
                self._hooks.append(parameter.register_post_accumulate_grad_hook(self._after_gradient))

    def _require_same_memory_formats(self):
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

    def _refuse_momentum(self, optimizer):
        raise ValueError(
            f"synchronize: {type(optimizer).__name__} has no momentum that tutti can find, so momentum= in {self._run.method!r} "
            "would do nothing; leave that option out"
        )

    def _require_lasting_exchanges(self, optimizer):
        kept = optimizers.kept_of_an_exchange(optimizer)
        if kept is None or not kept < 0.9:
            return
        problem = (
            f"synchronize: {type(optimizer).__name__} computes the weights from its own state, so it undoes"
        )
        remedy = f"of each exchange of {self._run.method!r}; use an optimizer that updates the weights in place, or the method bsp"
        if kept < 0.1:
            raise ValueError(f"{problem} all {remedy}")
        warnings.warn(f"{problem} about {1 - kept:.0%} {remedy}", stacklevel=5)

    def _stop_watching_backward(self):
        for hook in self._hooks:
            hook.remove()
        self._hooks = []

    def _stop_watching_crossings(self):
        if self._crossings:
            self._crossings.remove()

    def remove(self):
        self._stop_watching_backward()
        self._stop_watching_crossings()

    def before_start(self):
        self._require_equal_copies({**self._replica.trained, **self._replica.frozen})

    def after_start(self):
        run = self._run
        if self._steps == 0 and run.parallelism.across:
            self._first_sample = self._replica.sample().cpu() if run.traits.is_bulk_synchronous else None
            self._crossings = self._crossings or (
                None if run.traits.is_bulk_synchronous else _CrossingWatch(run)
            )

    @torch.compiler.disable
    def _after_gradient(self, parameter):
        optimizer = self._replica.optimizer_of[parameter]
        self._has_new_gradient.add(optimizer)
        if self._steps >= _CHECKED_STEPS:
            return
        self._gradient_versions[parameter] = getattr(parameter.grad, "_version", None)
        # A version counter would miss fused optimizers. One change may be the perturbation of sharpness-aware minimization.
        values, last = sample_of(parameter, 32).cpu().float().nan_to_num(), self._last_values.get(parameter)
        self._last_values[parameter] = values
        self._unseen_steps[parameter] += last is not None and not torch.equal(values, last)
        # A layer may change its own weights, as an embedding with max_norm does.
        if 2 * sum(count > _REPEATS for count in self._unseen_steps.values()) > len(self._last_values):
            raise RuntimeError(
                f"synchronize: the weights keep changing, but {type(optimizer).__name__}.step() has not run its hooks, so "
                "nothing is exchanged; pass the optimizer that updates the weights, and call its step(). If it wraps "
                "another one, pass the inner one"
            )

    def before_exchange_in_step(self, optimizer):
        """DDP would have averaged the gradients in backward, and so before any clipping."""
        run = self._run
        replaces_ddp = run.traits.is_bulk_synchronous and run.parallelism.is_plain()
        is_unscaled = run.scaler or hasattr(optimizer, "found_inf")
        if self._steps > 0 or not replaces_ddp or run.membership or is_unscaled:
            return
        is_changed = any(
            each.grad is not None and each.grad._version != version
            for each, version in self._gradient_versions.items()
        )
        if is_changed and run.parallelism.across.size() > 1:
            warnings.warn(
                "synchronize: the program changes the gradients after backward, as by "
                "clipping, but they are averaged only in optimizer.step(); to work on "
                "their mean, wrap the model in DistributedDataParallel, and pass a "
                "GradScaler as scaler=",
                stacklevel=1,
            )

    def after_exchange_of_gradients(self):
        self._has_new_gradient.clear()

    def before_step(self):
        self._last_values.clear()
        self._unseen_steps.clear()
        for name, parameter in self._replica.frozen.items():
            if parameter.requires_grad:
                raise RuntimeError(
                    f"synchronize: {name} was frozen when training began; call finish(), and synchronize() again"
                )
        if self._run.newcomers:
            self._run.newcomers.check_learning_rate()
        if 0 < self._steps < _CHECKED_STEPS:
            self._run.schedule.require_untouched()

    def before_common_step(self, optimizer):
        if optimizer in self._has_new_gradient:
            raise RuntimeError(
                f"synchronize: {self._run.method!r} averages all gradients of a step at once, but backward has run again "
                f"before {type(optimizer).__name__}.step(), as in a GAN; call synchronize() once for each optimizer, with "
                "its part of the model"
            )

    def after_part_of_step(self, waiting):
        """`waiting` are the optimizers that have not taken the current step yet."""
        self._lone_steps += 1
        if self._lone_steps > _MAX_LONE_STEPS + len(self._replica.optimizers):
            raise RuntimeError(
                f"synchronize: a step ends when all optimizers have taken it, but {type(waiting[0]).__name__} has taken none "
                f"in {self._lone_steps} steps of the others, so nothing is exchanged; call synchronize() once for each "
                "optimizer, with its part of the model"
            )

    def _warn_of_changing_frozen_parameters(self):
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

    def after_step(self):
        self._steps, self._lone_steps = self._steps + 1, 0
        if self._steps.bit_count() == 1:
            self._replica.buffer_kinds.warn_of_new_shapes()
        if self._steps == 2:
            self._warn_of_changing_frozen_parameters()
        if self._steps > _CHECKED_STEPS:
            return
        if self._steps <= 2:
            self._require_equal_copies(self._replica.trained)
        if self._steps == 1 and self._run.traits.changes_momentum:
            for optimizer in self._replica.optimizers:
                keys = set(optimizers.state_keys(optimizer))
                states = [
                    state
                    for state in optimizers.holder_of_state(optimizer).state.values()
                    if isinstance(state, dict)
                ]
                if states and not any(
                    keys.intersection(state) for state in optimizer.state.values() if isinstance(state, dict)
                ):
                    self._refuse_momentum(optimizer)
        if self._crossings:
            self._crossings.after_step()
        if self._steps == _CHECKED_STEPS:
            self._first_sample = None
            self._stop_watching_crossings()
            if len(self._replica.optimizers) == 1:  # otherwise before_common_step() needs them
                self._stop_watching_backward()

    def _require_equal_copies(self, parameters):
        """Verifies that tensors without a Shard placement are really replicated within the replica, as Parallelism assumes."""
        parallelism = self._run.parallelism
        by_group = collections.defaultdict(dict)
        for name, parameter in parameters.items():
            if parallelism.meshes and (sharers := parallelism.sharers(parameter)):
                by_group[sharers.group][name] = sample_of(parameter, 32).cpu().float()
        for group, samples in by_group.items():
            rows = torch.tensor(
                all_gather_numbers(torch.cat(list(samples.values())).tolist(), group, torch.float32),
                device="cpu",
            )
            for name, copies in zip(samples, rows.split([len(each) for each in samples.values()], dim=1)):
                if (copies - copies[0]).norm() > 0.01 * copies.norm():  # GPUs need not round alike
                    raise ValueError(
                        f"synchronize: {name} differs between the ranks {distributed.get_process_group_ranks(group)} of one "
                        "replica, although it is not sharded over them; give them the same seed and data, or make it a DTensor"
                    )

    # ---- Replicas of bsp. Each rank adds two numbers to the totals of a gradient, so that this needs no collective.

    def drift(self):
        """Returns a random projection of the change of the weights since the start, and 1. After the first steps, both are 0."""
        self._drift = None
        if self._first_sample is None:
            return [0, 0]
        change = self._replica.sample().cpu() - self._first_sample
        own = float(
            change @ torch.randn(len(change), generator=torch.Generator().manual_seed(0), device="cpu")
        )
        self._drift = own, float(change.norm())
        return [own, 1]

    def stop_comparing_drift(self):
        """Call it after ranks have been without data, since they have then missed what the program does between steps."""
        self._first_sample = None

    def require_equal_drift(self, mean):
        drift, self._drift = self._drift, None
        if drift and abs(drift[0] - mean) > 0.01 * drift[1]:
            raise RuntimeError(
                f"synchronize: the replicas apply the same gradients, but their weights differ after step {self._steps}; give "
                "all the same optimizer, settings and loaded state, and change the weights alike on all ranks"
            )
