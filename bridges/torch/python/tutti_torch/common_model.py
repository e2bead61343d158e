"""Puts the mean of the replicas into the model for a while."""
import contextlib

from . import optimizers
from .checks import Sample


class CommonModel:
    """The time during which the tensors hold the common model. The ranks have met. The constructor and leave() are collective."""

    def __init__(self, run):
        self._run, self._replica = run, run.replica
        # What a schedule-free optimizer evaluates is another model than the one that it trains, so that is the one to average.
        self._modes = optimizers.modes_of(run.replica.optimizers)
        self._own = run.replica.snapshot() if any(self._modes.values()) else {}  # what the engine does not restore
        self._integers = [buffer.clone() for buffer in run.replica.integer_buffers()]
        optimizers.set_modes(dict.fromkeys(self._modes, False))
        run.change_model(run.engine.use_common_model)
        run.replica.share_integer_buffers()
        self._sample = Sample(run.replica)

    def _use_own_model(self):
        """Writes only this rank's rows of a tensor that has sharers."""
        self._run.parallelism.reshard()
        optimizers.set_modes(self._modes)
        self._run.engine.use_own_model()
        self._replica.write(self._own)
        for buffer, own in zip(self._replica.integer_buffers(), self._integers):
            buffer.copy_(own)

    @contextlib.contextmanager
    def own_model(self):
        """A context in which this rank alone has its replica back."""
        self._run.parallelism.reshard()
        common, modes = self._replica.snapshot(), optimizers.modes_of(self._replica.optimizers)
        self._use_own_model()
        self._own = self._replica.snapshot(common)
        try:
            yield
        finally:
            optimizers.set_modes(modes)
            self._replica.write(common)

    def leave(self, loads):
        """Gives each rank its replica back. Returns false if that has overwritten weights which the program has put into the model."""
        self._run.parallelism.reshard()
        optimizers.set_modes(dict.fromkeys(self._modes, False))
        is_intact = not loads or not Sample(self._replica).differs(self._sample)
        # The program had swapped in other weights, such as an EMA, and has already put the trained ones back.
        trained = self._replica.snapshot(self._replica.trained) if not is_intact and loads.has_weights_of_last_step() else {}
        self._use_own_model()
        self._replica.all_gather()
        self._replica.write(trained)
        return is_intact or bool(trained)
