"""Gradients, and the numbers that travel with them, for the steps in which a method shares gradients.

The engine adds up some *totals* beside each gradient. They are, in this order:
- 1, which counts the ranks that have contributed;
- for each parameter, 1 if it has a gradient, so that one that no rank has used keeps none;
- the rate, momentum and weight decay of each parameter group, so that replicas which apply the same gradient take the same step. Each is
  a fixed-point number with one byte in each total, since sums of those are exact;
- how far the weights have drifted, and 1 if this rank still measures that; see Checks.drift().
"""

import torch

from .._backend.groups import local
from .._model.optimizers import SCHEDULED

_SETTING_BYTES, _FRACTION_BITS = 14, 96


def _scalar_of(setting):
    """Of Adam's betas, schedulers change only the first."""
    return float(setting[0] if isinstance(setting, (tuple, list)) else setting)


def _is_partial(parameter):
    """Tensor parallelism may leave the gradient of a replicated parameter as a partial sum."""
    return getattr(parameter.grad, "placements", None) != getattr(parameter, "placements", None)


class Gradients:
    """Copies gradients and totals between the parameters and the engine."""

    def __init__(self, run, checks):
        self._run, self._checks, self._parameters = run, checks, run.replica.parameters
        self.total_count = 1 + len(self._parameters) + _SETTING_BYTES * len(self._settings()) + 2
        self._sent_settings = None  # those that went with the gradient
        self._totals = None  # those of the last common gradient
        self._own_settings = None  # those that common ones have replaced
        self._unsent = (
            None  # during backward with DDP, the numbers of the gradients that the engine does not have yet
        )

    def _settings(self):
        return [
            (group, key)
            for each in self._run.replica.optimizers
            for group in each.param_groups
            for key in SCHEDULED
            if group.get(key) is not None
        ]

    # ---- To the engine

    def _write_totals(self, has_gradients):
        totals = [1, *has_gradients]
        self._sent_settings = [_scalar_of(group[key]) for group, key in self._settings()]
        for number in self._sent_settings:
            totals += int(number * 2**_FRACTION_BITS).to_bytes(_SETTING_BYTES, "little")
        totals += self._checks.drift()
        if len(totals) != self.total_count:
            raise ValueError(
                "synchronize: the optimizer's parameter groups have changed; call finish(), and synchronize() again"
            )
        self._run.engine.write_totals(totals)

    def _write(self, numbers, is_zero=False):
        def own_rows(parameter):
            if is_zero or parameter.grad is None:
                return None
            gradient = (
                parameter.grad.redistribute(placements=parameter.placements)
                if _is_partial(parameter)
                else parameter.grad
            )
            return self._run.parallelism.own_rows(parameter, local(gradient).to_dense())

        self._run.timed(
            self._run.engine.write_gradients,
            numbers,
            [own_rows(self._parameters[number]) for number in numbers],
        )

    def write_all(self, is_zero=False):
        """Writes the gradients that the engine does not have yet, last first."""
        if self._unsent is None:
            self._write_totals([not is_zero and parameter.grad is not None for parameter in self._parameters])
        numbers, self._unsent = range(len(self._parameters)) if self._unsent is None else self._unsent, None
        self._write(sorted(numbers, reverse=True), is_zero)

    def begin_backward(self):
        """Prepares for write_early(), which lets the exchange overlap with backward."""
        self._write_totals([True] * len(self._parameters))
        self._unsent = set(range(len(self._parameters)))

    def write_early(self, number):
        if number not in self._unsent:
            raise RuntimeError(
                "synchronize: backward has completed a gradient twice, as reentrant checkpointing does; use "
                "use_reentrant=False, or static_graph=True for DDP"
            )
        self._unsent.remove(number)
        self._write([number])

    def unscale(self, optimizer):
        """GradScaler leaves it to a fused optimizer to unscale and to skip, but each rank has a scale and overflows of its own."""
        scale, overflow = getattr(optimizer, "grad_scale", None), getattr(optimizer, "found_inf", None)
        if overflow is None:
            return
        if len(self._run.replica.optimizers) > 1:
            raise ValueError(
                "synchronize: with GradScaler, several optimizers cannot be fused; pass fused=False"
            )
        optimizer.grad_scale, optimizer.found_inf = None, torch.zeros_like(overflow)
        for gradient in (parameter.grad for parameter in self._parameters if parameter.grad is not None):
            if overflow:
                gradient.zero_()
            elif scale is not None:
                gradient.div_(scale)

    # ---- From the engine

    def read(self):
        run, totals = self._run, self._run.engine.read_totals()
        self._totals = totals
        used = {
            number: parameter for number, parameter in enumerate(self._parameters) if totals[1 + number] > 0.5
        }
        for number, parameter in enumerate(self._parameters):
            if number not in used:
                parameter.grad = None
            elif parameter.grad is None or parameter.grad.is_sparse or _is_partial(parameter):
                parameter.grad = torch.empty_like(parameter)
        run.timed(
            run.engine.read_gradients,
            list(used),
            [run.parallelism.own_rows(each, each.grad) for each in used.values()],
        )
        for parameter in used.values():
            if sharers := run.parallelism.sharers(parameter):
                run.timed(sharers.all_gather, local(parameter.grad))
            if isinstance(run.replica.optimizer_of[parameter], torch.optim.SparseAdam):
                parameter.grad = parameter.grad.to_sparse(1)
        self._checks.require_equal_drift(totals[-2] / max(round(totals[-1]), 1))

    def use_common_settings(self, rate_factor, has_contributed):
        """Sets the mean learning rate, momentum and weight decay of the ranks that have contributed.

        A setting stays as it is if the program has changed it since it was sent, which with DDP was in backward.
        """
        if self._own_settings is not None:  # an earlier optimizer of this step has done it
            return
        totals, settings = self._totals, self._settings()
        ranks, at = round(totals[0]), 1 + len(self._parameters)
        self._own_settings = [(group, key, group[key]) for group, key in settings]
        for number, (group, key) in enumerate(settings):
            digits = totals[at + number * _SETTING_BYTES :][:_SETTING_BYTES]
            mean = sum(round(digit) << 8 * place for place, digit in enumerate(digits)) / (
                ranks << _FRACTION_BITS
            )
            if key == "lr":
                mean *= rate_factor
            own = _scalar_of(group[key])
            if mean != own and (not has_contributed or self._sent_settings[number] == own):
                group[key] = (mean, *group[key][1:]) if key == "betas" else mean

    def use_own_settings(self):
        for group, key, value in self._own_settings or ():
            group[key] = value
        self._own_settings = None
