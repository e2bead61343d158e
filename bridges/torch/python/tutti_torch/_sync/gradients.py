"""Gradients, and the numbers that travel with them, for the steps in which a method shares gradients."""

import dataclasses
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, cast

import torch
from torch.optim import Optimizer

from .._backend.groups import local
from .._model.optimizers import SCHEDULED
from .._model.replica import Replica
from .checks import Checks
from .run import Run

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor

# A setting travels as a fixed-point number with one byte in each total, since sums of bytes are exact.
_SETTING_BYTES = 14
_FRACTION_BITS = 96


@dataclasses.dataclass
class _Totals:
    """The numbers that the engine adds up beside a gradient: one rank's, or their sums over the ranks."""

    ranks: int  # 1 for each rank that has contributed
    has_gradient: Sequence[float]  # by parameter, so that one that no rank has used keeps no gradient
    settings: list[int]  # in fixed point, so that replicas with the same gradient can take the same step
    drift: float = 0  # see Checks.measure_drift()
    ranks_with_drift: int = 0  # 1 for each rank that still measures its drift

    def to_numbers(self) -> list[float]:
        digits = b"".join(each.to_bytes(_SETTING_BYTES, "little") for each in self.settings)
        return [self.ranks, *self.has_gradient, *digits, self.drift, self.ranks_with_drift]

    @classmethod
    def from_numbers(cls, numbers: list[float], parameter_count: int) -> "_Totals":
        ranks, *lists, drift, ranks_with_drift = numbers
        has_gradient = lists[:parameter_count]
        digits = lists[parameter_count:]
        settings = [
            sum(round(digit) << 8 * place for place, digit in enumerate(digits[at : at + _SETTING_BYTES]))
            for at in range(0, len(digits), _SETTING_BYTES)
        ]
        return cls(round(ranks), has_gradient, settings, drift, round(ranks_with_drift))


@dataclasses.dataclass
class _Setting:
    """The learning rate, momentum or weight decay of a parameter group, as the program has set it."""

    group: dict[str, Any]
    key: str
    value: Any  # a number, a tensor, or Adam's betas, of which schedulers change only the first

    def scalar(self) -> float:
        return float(self.value[0] if isinstance(self.value, (tuple, list)) else self.value)

    def override(self, scalar: float) -> None:
        self.group[self.key] = (scalar, *self.value[1:]) if self.key == "betas" else scalar

    def restore(self) -> None:
        self.group[self.key] = self.value


def _settings_of(replica: Replica) -> list[_Setting]:
    return [
        _Setting(group, key, group[key])
        for optimizer in replica.optimizers
        for group in optimizer.param_groups
        for key in SCHEDULED
        if group.get(key) is not None
    ]


def count_totals(replica: Replica) -> int:
    """Returns how many numbers travel with each gradient."""
    zeros = _Totals(0, [0] * len(replica.parameters), [0] * len(_settings_of(replica)))
    return len(zeros.to_numbers())


def _is_partial(parameter: torch.Tensor) -> bool:
    """Tensor parallelism may leave the gradient of a replicated parameter as a partial sum."""
    return getattr(parameter.grad, "placements", None) != getattr(parameter, "placements", None)


class Gradients:
    """Copies gradients and totals between the parameters and the engine."""

    def __init__(self, run: Run, checks: Checks) -> None:
        self._run = run
        self._checks = checks
        self._parameters = run.replica.parameters
        self._setting_count = len(_settings_of(run.replica))
        self._sent_settings: list[float] = []  # the settings that went with this rank's last gradient
        self._totals: _Totals | None = None  # of the last averaged gradient
        self._own_settings: list[_Setting] | None = None  # set while the optimizers have the mean settings
        self._unsent: set[int] | None = None  # during backward with DDP: the gradients that the engine lacks

    # ---- To the engine

    def _write_totals(self, has_gradient: list[bool]) -> None:
        self._sent_settings = [each.scalar() for each in _settings_of(self._run.replica)]
        if len(self._sent_settings) != self._setting_count:
            raise ValueError(
                "synchronize: the optimizer's parameter groups have changed; call finish(), and "
                "synchronize() again"
            )
        drift = self._checks.measure_drift()
        totals = _Totals(
            ranks=1,
            has_gradient=has_gradient,
            settings=[int(each * 2**_FRACTION_BITS) for each in self._sent_settings],
            drift=drift or 0,
            ranks_with_drift=drift is not None,
        )
        self._run.engine.write_totals(totals.to_numbers())

    def _own_rows_of_gradient(self, parameter: torch.Tensor) -> torch.Tensor | None:
        gradient = parameter.grad
        if gradient is None:
            return None
        if _is_partial(parameter):
            placements = cast("DTensor", parameter).placements
            gradient = cast("DTensor", gradient).redistribute(placements=placements)
        return self._run.parallelism.own_rows(parameter, local(gradient).to_dense())

    def _write(self, numbers: list[int], is_zero: bool = False) -> None:
        rows = [None if is_zero else self._own_rows_of_gradient(self._parameters[each]) for each in numbers]
        self._run.timed(self._run.engine.write_gradients, numbers, rows)

    def write_all(self, is_zero: bool = False) -> None:
        """Writes the gradients that the engine does not have yet, last first."""
        if self._unsent is None:
            self._write_totals([not is_zero and parameter.grad is not None for parameter in self._parameters])
        numbers = range(len(self._parameters)) if self._unsent is None else self._unsent
        self._unsent = None
        self._write(sorted(numbers, reverse=True), is_zero)

    def begin_backward(self) -> None:
        """Prepares for write_early(), which lets the exchange overlap with backward."""
        self._write_totals([True] * len(self._parameters))
        self._unsent = set(range(len(self._parameters)))

    def write_early(self, number: int) -> None:
        assert self._unsent is not None
        if number not in self._unsent:
            raise RuntimeError(
                "synchronize: backward has completed a gradient twice, as reentrant checkpointing does; use "
                "use_reentrant=False, or static_graph=True for DDP"
            )
        self._unsent.remove(number)
        self._write([number])

    def unscale(self, optimizer: Optimizer) -> None:
        """Unscales the gradients, or zeroes them after an overflow.

        GradScaler leaves that to a fused optimizer, but each rank has a scale and overflows of its own.
        """
        overflow = getattr(optimizer, "found_inf", None)
        if overflow is None:
            return
        if len(self._run.replica.optimizers) > 1:
            raise ValueError(
                "synchronize: with GradScaler, several optimizers cannot be fused; pass fused=False"
            )
        scale = getattr(optimizer, "grad_scale", None)
        vars(optimizer).update(grad_scale=None, found_inf=torch.zeros_like(overflow))
        for gradient in (parameter.grad for parameter in self._parameters if parameter.grad is not None):
            if overflow:
                gradient.zero_()
            elif scale is not None:
                gradient.div_(scale)

    # ---- From the engine

    def read(self) -> None:
        """Gives the parameters the averaged gradient."""
        run = self._run
        totals = _Totals.from_numbers(run.engine.read_totals(), len(self._parameters))
        self._totals = totals
        gradients: dict[int, torch.Tensor] = {}
        for number, parameter in enumerate(self._parameters):
            if totals.has_gradient[number] > 0.5:
                if parameter.grad is None or parameter.grad.is_sparse or _is_partial(parameter):
                    parameter.grad = torch.empty_like(parameter)
                gradients[number] = parameter.grad
            else:
                parameter.grad = None
        rows = [
            run.parallelism.own_rows(self._parameters[number], each) for number, each in gradients.items()
        ]
        run.timed(run.engine.read_gradients, list(gradients), rows)
        for number, gradient in gradients.items():
            parameter = self._parameters[number]
            if sharers := run.parallelism.sharers(parameter):
                run.timed(sharers.all_gather, local(gradient))
            if isinstance(run.replica.optimizer_of[parameter], torch.optim.SparseAdam):
                parameter.grad = gradient.to_sparse(1)
        self._checks.require_equal_drift(mean=totals.drift / max(totals.ranks_with_drift, 1))

    def use_mean_settings(self, rate_factor: float, has_contributed: bool) -> None:
        """Sets the mean learning rate, momentum and weight decay of the ranks that have contributed.

        With DDP, the settings were sent in backward. One that the program has changed since stays as it is.
        """
        if self._own_settings is not None:  # an earlier optimizer of this step has done it
            return
        assert self._totals is not None
        self._own_settings = _settings_of(self._run.replica)
        for number, (setting, total) in enumerate(zip(self._own_settings, self._totals.settings)):
            mean = total / (self._totals.ranks << _FRACTION_BITS)
            if setting.key == "lr":
                mean *= rate_factor
            own = setting.scalar()
            if mean != own and (not has_contributed or self._sent_settings[number] == own):
                setting.override(mean)

    def use_own_settings(self) -> None:
        for setting in self._own_settings or ():
            setting.restore()
        self._own_settings = None
