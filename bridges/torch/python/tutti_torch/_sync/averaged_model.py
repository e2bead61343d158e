"""Puts the mean of the replicas into the model for a while."""

import contextlib

from .._model import optimizers
from .._model.buffers import FLOATS


class AveragedModel:
    """The time during which the tensors hold the averaged model. The ranks have met. The constructor and leave() are collective."""

    def __init__(self, run):
        self._run, self._replica = run, run.replica
        # A schedule-free optimizer has separate weights for evaluation, and those are the ones to average.
        self._modes = optimizers.modes_of(run.replica.optimizers)
        self._ddp_syncs_buffers = getattr(run.parallelism.ddp, "require_forward_param_sync", None)
        # The engine restores what it has replaced. The rest is kept here.
        keeps_all = any(self._modes.values()) or run.parallelism.has_sharers()
        buffers = [
            name
            for name, get in run.replica.buffers().items()
            if run.parallelism.inside or get().dtype not in FLOATS
        ]
        self._own = run.replica.snapshot({*buffers, *(run.replica.changed_names() if keeps_all else ())})
        optimizers.set_modes(dict.fromkeys(self._modes, False))
        run.merge_buffers_in_replica()
        run.change_model(run.engine.use_averaged_model)
        run.share_integer_buffers()
        run.evaluated = run.step(), run.replica.sample()

    def _use_own_model(self):
        self._run.parallelism.reshard()
        optimizers.set_modes(self._modes)
        self._run.engine.use_own_model()
        self._replica.write(self._own)

    @contextlib.contextmanager
    def own_model(self):
        """A context in which this rank alone has its replica back."""
        self._run.parallelism.reshard()
        common, modes = self._replica.snapshot(), optimizers.modes_of(self._replica.optimizers)
        self._use_own_model()
        self._own |= self._replica.snapshot(common)
        try:
            yield
        finally:
            optimizers.set_modes(modes)
            self._replica.write(common)

    def leave(self, loads):
        """Gives each rank its replica back. Returns false if that has overwritten weights which the program has put into the model."""
        self._run.parallelism.reshard()
        optimizers.set_modes(dict.fromkeys(self._modes, False))
        is_intact = self._run.traits.is_bulk_synchronous or self._replica.has_weights(self._run.evaluated[1])
        # The program had swapped in other weights, such as an EMA, and has already put the trained ones back.
        trained = (
            self._replica.snapshot(self._replica.trained)
            if not is_intact and loads.has_weights_of_last_step()
            else {}
        )
        self._use_own_model()
        self._replica.all_gather()
        self._replica.write(trained)
        if self._run.parallelism.ddp:  # whether it broadcasts buffers in its next forward pass
            self._run.parallelism.ddp.require_forward_param_sync = self._ddp_syncs_buffers
        return is_intact or bool(trained)
