"""Applies the factor by which the engine scales the learning rate of local steps in a short run."""

import dataclasses
from typing import Any

import torch
from torch.optim import Optimizer


@dataclasses.dataclass(frozen=True)
class _ScaledGroup:
    group: dict[str, Any]
    own_rate: float | torch.Tensor
    scaled_rate: float | torch.Tensor

    def restore(self) -> None:
        if self.group["lr"] is self.scaled_rate:  # otherwise the program has set a new one
            self.group["lr"] = self.own_rate


class LocalRates:
    """Scales a rate only inside its optimizer's step(), so that no scheduler or checkpoint sees it."""

    def __init__(self) -> None:
        self._scaled: list[_ScaledGroup] = []

    def scale(self, optimizer: Optimizer, factor: float) -> None:
        self.restore()  # a closure may run twice, and a step that raises an exception has no post-hook
        if factor == 1:
            return
        for group in optimizer.param_groups:
            own_rate = group["lr"]
            group["lr"] = own_rate * factor  # not in place, since the rate may be a tensor
            self._scaled.append(_ScaledGroup(group, own_rate, group["lr"]))

    def restore(self) -> None:
        for each in self._scaled:
            each.restore()
        self._scaled.clear()
