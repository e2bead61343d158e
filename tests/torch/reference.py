"""bsp and local as the comments in src/sync define them, in one process and without tutti."""

import copy
import dataclasses
import math

import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters


@dataclasses.dataclass(frozen=True)
class Settings:
    """The options of local. An endless warm-up is bsp."""

    warmup: float = math.inf
    period: int = 1
    fragments: int = 1  # 1, or one for each layer
    delay: int = 0
    outer_lr: float = 1
    outer_momentum: float = 0
    nesterov: bool = False
    pace: tuple = (1,)

    def pace_of(self, replica):
        return self.pace[replica] if replica < len(self.pace) else 1

    def fragment_after(self, step):
        """Returns the fragment whose exchange starts after this many steps, or None."""
        if step <= self.warmup:
            return None
        before = (step - 1 - self.warmup) * self.fragments // self.period
        after = (step - self.warmup) * self.fragments // self.period
        return before % self.fragments if after > before else None


class Reference:
    """Replays the steps that the replicas of a run have taken."""

    def __init__(self, settings, model, optimizer, replicas):
        self.settings = settings
        self.step = self.exchanges = 0
        self.replicas = [copy.deepcopy((model, optimizer)) for _ in range(replicas)]
        self.restart()

    def _parameters(self, replica, fragment):
        model, _ = self.replicas[replica]
        return (model[fragment] if self.settings.fragments > 1 else model).parameters()

    def _read(self, replica, fragment):
        return parameters_to_vector(self._parameters(replica, fragment)).detach()

    def _forget_exchanges(self):
        self.in_flight = None
        self.present = [set() for _ in self.centers]  # replicas with data since the last exchange

    def restart(self):
        for model, _ in self.replicas[1:]:
            model.load_state_dict(self.replicas[0][0].state_dict())
        self.centers = [self._read(0, fragment) for fragment in range(self.settings.fragments)]
        self.momenta = [torch.zeros_like(center) for center in self.centers]
        self._forget_exchanges()

    def resize(self, replicas, from_mean):
        if from_mean:
            models = [model for model, _ in self.replicas]
            mean = sum(parameters_to_vector(each.parameters()).detach() for each in models) / len(models)
            vector_to_parameters(mean, models[0].parameters())
        self.replicas = [copy.deepcopy(self.replicas[0]) for _ in range(replicas)]
        self._forget_exchanges()

    def take_step(self, loss_of, rate, computing, present):
        """loss_of(model, replicas) has all their samples. Present replicas may skip the step."""
        is_bsp = self.step < self.settings.warmup
        for replica, (model, optimizer) in enumerate(self.replicas):
            if is_bsp or replica in computing:
                optimizer.param_groups[0]["lr"] = rate
                optimizer.zero_grad()
                loss_of(model, computing if is_bsp else [replica]).backward()
                optimizer.step()
        self.step += 1
        if is_bsp:
            self.exchanges += 1
            self.restart()
            return
        for replicas in self.present:
            replicas.update(present)
        self.merge(self.step)
        if (fragment := self.settings.fragment_after(self.step)) is not None:
            self.in_flight = self.step + self.settings.delay, fragment, *self._changes(fragment)
            self.present[fragment].clear()
            self.merge(self.step)

    def _changes(self, fragment):
        """Returns the change of each replica, and their weighted mean."""
        everyone = range(len(self.replicas))
        changes = [self._read(replica, fragment) - self.centers[fragment] for replica in everyone]
        present = sorted(self.present[fragment]) or everyone
        weights = [self.settings.pace_of(replica) ** 2 for replica in everyone]
        weighted = sum(weight * change for weight, change in zip(weights, changes))
        return changes, weighted / sum(weights[replica] for replica in present)

    def merge(self, step=math.inf):
        if not self.in_flight or self.in_flight[0] > step:
            return
        _, fragment, changes, mean = self.in_flight
        factor = self.settings.outer_momentum
        momentum = self.momenta[fragment].mul_(factor).add_(mean)
        direction = mean + factor * momentum if self.settings.nesterov else momentum
        move = self.settings.outer_lr * direction
        self.centers[fragment] += move
        for replica, change in enumerate(changes):
            merged = self._read(replica, fragment) - change + move
            vector_to_parameters(merged, self._parameters(replica, fragment))
        self.in_flight = None
        self.exchanges += 1

    def result(self):
        self.merge()
        means = [self._changes(fragment)[1] for fragment in range(self.settings.fragments)]
        return torch.cat(self.centers) + torch.cat(means)
