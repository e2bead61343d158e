"""What tutti knows about the internals of optimizers and schedulers."""

import contextlib
import copy
import gc
import warnings
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple, TypeVar

import torch
from torch import nn
from torch.optim import Optimizer

from .. import _torch_private
from .._backend.groups import local

_T = TypeVar("_T")

# The settings of an optimizer that schedulers change.
SCHEDULED = ("lr", "momentum", "betas", "weight_decay")
# The state of torch.optim that accumulates gradients, beyond state_keys(). After a huge gradient it would
# stop all learning.
_ACCUMULATORS = (
    "max_exp_avg_sq",
    "sum",
    "square_avg",
    "acc_delta",
    "grad_avg",
    "row_var",
    "col_var",
    "variance",
)


def unwrapped(optimizer: object) -> list[Optimizer]:
    """Returns the list of optimizers that do the work.

    The wrappers of Accelerate, Lightning and torchtitan have no state of their own.
    """
    if type(optimizer).__module__.startswith("deepspeed.runtime"):
        raise ValueError(
            "synchronize: DeepSpeed's optimizer exchanges gradients and weights itself; use one of "
            "torch.optim instead"
        )
    if isinstance(optimizer, (list, tuple)):
        return [inner for each in optimizer for inner in unwrapped(each)]
    if inner := getattr(optimizer, "optimizer", None) or getattr(optimizer, "optimizers", None):
        return unwrapped(inner)
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise TypeError(
            f"synchronize: the optimizer is a {type(optimizer).__name__}; expected a torch.optim.Optimizer, "
            "or a list of them"
        )
    return [optimizer]


def instances_of(kind: type[_T]) -> list[_T]:
    """Searches all objects, because an optimizer knows neither its schedulers nor its GradScaler.

    An instance refers to its class. Searching for those references is much faster than listing all objects,
    and leaves the pages that a forked process shares with its parent unchanged.
    """
    classes = [kind]
    for each in classes:
        classes += each.__subclasses__()
    return [each for each in gc.get_referrers(*classes) if issubclass(type(each), kind)]


def holder_of_state(optimizer: Optimizer) -> Optimizer:
    """ZeroRedundancyOptimizer keeps this rank's part of the state in another optimizer."""
    is_zero = hasattr(optimizer, "consolidate_state_dict")
    return optimizer.optim if is_zero else optimizer  # type: ignore[attr-defined]


def parameters_of(optimizer: Optimizer) -> list[nn.Parameter]:
    """Returns the parameters in the order by which state_dict() numbers them."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


class StateKeys(NamedTuple):
    """The names of the moments in the state of an optimizer, as far as it has them."""

    momentum: str | None
    second_moment: str | None


def state_keys(optimizer: Optimizer) -> StateKeys:
    settings = optimizer.param_groups[0]
    if "betas" in settings:
        return StateKeys("exp_avg", "exp_inf" if isinstance(optimizer, torch.optim.Adamax) else "exp_avg_sq")
    return StateKeys(
        momentum="momentum_buffer" if settings.get("momentum") else None,
        second_moment="square_avg" if isinstance(optimizer, torch.optim.RMSprop) else None,
    )


def adam_betas(optimizers: Iterable[Optimizer]) -> tuple[float, float] | None:
    """Returns None unless all optimizers are Adam or AdamW, with the same betas in all groups."""
    found = set()
    for optimizer in optimizers:
        if not isinstance(optimizer, (torch.optim.Adam, torch.optim.AdamW)):
            return None
        for group in optimizer.param_groups:
            beta1, beta2 = group["betas"]
            found.add((float(beta1), float(beta2)))
    return found.pop() if len(found) == 1 else None


def is_mergeable(optimizer: Optimizer) -> bool:
    """Whether all of an optimizer's state is in state_keys() and in Adam's step counts."""
    groups = optimizer.param_groups
    if type(optimizer) is torch.optim.SGD:
        return len({bool(group["momentum"]) for group in groups}) == 1
    is_adam = type(optimizer) in (torch.optim.Adam, torch.optim.AdamW)
    return is_adam and not any(group["amsgrad"] for group in groups)


@torch.inference_mode(False)
def create_state(optimizer: Optimizer, parameter: nn.Parameter) -> None:
    """Gives a parameter of a mergeable optimizer the state with which its first step would begin."""
    state = optimizer.state[parameter]
    keys = state_keys(optimizer)
    if keys.second_moment:
        [group] = [group for group in optimizer.param_groups if parameter in set(group["params"])]
        device = parameter.device if group["fused"] or group["capturable"] else "cpu"
        state["step"] = torch.zeros((), dtype=torch.float32, device=device)
    for key in filter(None, keys):
        state[key] = torch.zeros_like(parameter)


def is_empty_step(optimizer: Optimizer) -> bool:
    """Whether a step has zero gradients and rate. torch.distributed.checkpoint creates the state that way."""
    if optimizer.state or any(float(group.get("lr", 1) or 0) for group in optimizer.param_groups):
        return False
    return not any(
        each.grad is not None and local(each.grad).to_dense().any() for each in parameters_of(optimizer)
    )


def has_trained(optimizer: Optimizer) -> bool:
    """Whether an optimizer has the state of real steps."""
    tensors = (
        local(each)
        for state in list(optimizer.state.values())[:4]
        if isinstance(state, dict)
        for each in state.values()
    )
    return any(torch.is_tensor(each) and each.dim() > 0 and each.any() for each in tensors)


@torch.no_grad()
def clear(optimizer: Optimizer, keeps: Callable[[nn.Parameter], object]) -> None:
    """Clears what the engine has left of the state of a diverged replica.

    State that may be weights, or whose parameter satisfies keeps(), only loses its infinities and NaNs.
    """
    is_adam = state_keys(optimizer).momentum == "exp_avg"
    for parameter in parameters_of(optimizer):
        state = optimizer.state.get(parameter, {})
        for key, values in state.items():
            if not torch.is_tensor(values) or not values.is_floating_point():
                continue
            accumulates = key in _ACCUMULATORS or (key == "step" and is_adam and "exp_avg" in state)
            if accumulates and not keeps(parameter):
                values.zero_()
            else:
                local(values).nan_to_num_(0, 0, 0)


def load_exactly(optimizer: Optimizer, saved: dict[str, Any]) -> None:
    """Loads a state_dict, and undoes the cast of its tensors to the type of the parameters."""
    optimizer.load_state_dict(saved)
    for number, parameter in enumerate(parameters_of(optimizer)):
        loaded = optimizer.state.get(parameter, {})
        for key, values in saved["state"].get(number, {}).items():
            if (
                torch.is_tensor(values)
                and torch.is_tensor(loaded.get(key))
                and loaded[key].dtype != values.dtype
            ):
                loaded[key] = values.to(loaded[key].device, copy=True)


# ---- Schedule-free optimizers put other weights into the model for evaluation.


def modes_of(optimizers: Iterable[Optimizer]) -> dict[Optimizer, bool]:
    """Returns for each optimizer that has train() and eval() whether it is in training mode."""
    return {
        each: each.param_groups[0]["train_mode"]
        for each in optimizers
        if hasattr(each, "eval") and "train_mode" in each.param_groups[0]
    }


def set_modes(modes: Mapping[Optimizer, bool]) -> None:
    for optimizer, is_training in modes.items():
        if optimizer.param_groups[0]["train_mode"] != is_training:
            getattr(optimizer, "train" if is_training else "eval")()


# ---- Optimizers that keep their own copy of the weights


def _end_of_toy_run(
    optimizer: Optimizer,
    group: dict[str, Any],
    first: torch.Tensor,
    shift: torch.Tensor,
    gradients: list[torch.Tensor],
) -> torch.Tensor:
    toy = torch.nn.Parameter(first.clone())
    settings = {key: value for key, value in group.items() if key not in ("params", "param_names")}
    twin = object.__new__(type(optimizer))
    # A scheduler has replaced `step` by a function that steps the original.
    vars(twin).update({key: copy.copy(value) for key, value in vars(optimizer).items() if key != "step"})
    vars(twin).update({key: {} for key in _torch_private.hook_attributes(optimizer)})
    vars(twin)["state"] = type(optimizer.state)(dict)
    vars(twin)["param_groups"] = [copy.deepcopy(settings) | {"params": [toy], "lr": 1e-3}]
    set_modes(dict.fromkeys(modes_of([twin]), True))
    with torch.random.fork_rng(devices=[]):
        for number, gradient in enumerate(gradients):
            if number == 2:
                toy.data.add_(shift)
            toy.grad = gradient.clone()
            twin.step()
    return toy.detach().float()


def kept_of_an_exchange(optimizer: Optimizer) -> float | None:
    """Returns the fraction of a shift of the weights that survives three steps, or None if it is unknown.

    Two twins of the optimizer get the same gradients for a toy parameter, and one has its weights shifted.
    The original is not touched.
    """
    if any(isinstance(value, torch.optim.Optimizer) for value in vars(optimizer).values()):
        return None  # its twin would step the real parameters
    kept = []
    for group in optimizer.param_groups[:4]:
        # Master weights exist only for parameters of 16 bits.
        dtypes = [each.dtype for each in group["params"]]
        dtype = min(dtypes, key=lambda each: each.itemsize, default=torch.float32)
        generator = torch.Generator().manual_seed(0)
        first, shift, *gradients = torch.randn(7, 16, 16, generator=generator, device="cpu").to(dtype)
        shift = shift * (0.01 if dtype == torch.float32 else 0.1)
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                plain = _end_of_toy_run(optimizer, group, first, 0 * shift, gradients)
                shifted = _end_of_toy_run(optimizer, group, first, shift, gradients)
        except _torch_private.MissingPrivateName:
            raise
        except Exception:  # the optimizer may need a closure, a GPU, or the state of its constructor
            continue
        kept.append(float(((shifted - plain) * shift.float()).sum() / shift.float().square().sum()))
    return min(kept, default=None)


class Schedule:
    """Steps the scheduler= of synchronize(), if there is one, so that it follows the step of the run."""

    def __init__(self, scheduler: Any, optimizers: Iterable[Optimizer]) -> None:
        self.scheduler = scheduler
        self.steps = 0
        self._count: int | None = None  # the scheduler's own counter
        self._increment = 1  # of the counter in a step; Accelerate advances it once for each process
        if isinstance(scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau):
            raise ValueError(
                "synchronize: ReduceLROnPlateau follows a metric, not the step; leave out scheduler=, and "
                "step it yourself"
            )
        if hasattr(scheduler, "optimizer") and not set(unwrapped(scheduler.optimizer)) <= set(optimizers):
            raise ValueError("synchronize: scheduler= belongs to another optimizer; pass that one too")

    def _own_count(self) -> int | None:
        inner = getattr(self.scheduler, "scheduler", self.scheduler)  # Accelerate wraps it
        if isinstance(inner, torch.optim.lr_scheduler.ChainedScheduler):
            inner = _torch_private.first_of_chain(inner)
        return getattr(inner, "last_epoch", None)

    def continue_at(self, step: int) -> None:
        """Notes that the scheduler, as it is now, belongs to this step of the run."""
        self.steps = step
        self._count = self._own_count()

    def follow(self, step: int) -> None:
        if not self.scheduler:
            return
        for _ in range(self.steps, step):
            with warnings.catch_warnings() if self.steps == 0 else contextlib.nullcontext():
                if self.steps == 0:  # this rank may have skipped the first step
                    warnings.filterwarnings("ignore", "Detected call of `lr_scheduler.step")
                self.scheduler.step()
            count = self._own_count()
            self._increment = 0 if count is None or self._count is None else count - self._count
            self.continue_at(self.steps + 1)

    def require_untouched(self) -> None:
        if self._count is not None and self._increment and self._own_count() == self._count + self._increment:
            raise RuntimeError(
                "synchronize: the program steps scheduler= too, but tutti advances it in every step; remove "
                "the call of scheduler.step(), or for a schedule in epochs, leave out scheduler="
            )
