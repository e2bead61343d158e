"""Puts the mean of the replicas into the model for a while."""

import contextlib
from collections.abc import Iterator

from .._model import optimizers
from .._model.buffers import FLOATS
from .loads import LoadWatch
from .run import Run


class AveragedModel:
    """The time during which the tensors hold the averaged model.

    The ranks must be at a synchronization point. The constructor and leave() are collective.
    """

    def __init__(self, run: Run) -> None:
        self._run = run
        self._replica = run.replica
        self._modes = optimizers.modes_of(run.replica.optimizers)
        # Whether DDP will broadcast its buffers in the next forward pass. An evaluation changes that.
        self._ddp_syncs_buffers: bool = getattr(run.parallelism.ddp, "require_forward_param_sync", False)
        self._own = run.replica.snapshot(self._names_to_keep())
        # A schedule-free optimizer has separate weights for evaluation, and those are the ones to average.
        optimizers.set_modes(dict.fromkeys(self._modes, False))
        run.merge_buffers_in_replica()
        if not run.membership:  # each worker evaluates its own replica
            run.change_model(run.own_engine.use_averaged_model)
        run.share_integer_buffers()
        self.sample = run.replica.sample()

    def _names_to_keep(self) -> set[str]:
        """Returns the tensors that the engine cannot restore, since it is not the only one to write them."""
        parallelism = self._run.parallelism
        buffers = self._replica.buffers()
        names = {name for name, get in buffers.items() if parallelism.inside or get().dtype not in FLOATS}
        if any(self._modes.values()) or parallelism.has_sharers():
            names.update(self._replica.changed_names())
        return names

    def _use_own_model(self) -> None:
        self._run.parallelism.reshard()
        optimizers.set_modes(self._modes)
        if not self._run.membership:
            self._run.own_engine.use_own_model()
        self._replica.write(self._own)

    @contextlib.contextmanager
    def own_model(self) -> Iterator[None]:
        """A context in which this rank alone has its replica back."""
        self._run.parallelism.reshard()
        averaged = self._replica.snapshot()
        modes = optimizers.modes_of(self._replica.optimizers)
        self._use_own_model()
        self._own |= self._replica.snapshot(averaged)
        try:
            yield
        finally:
            optimizers.set_modes(modes)
            self._replica.write(averaged)

    def leave(self, loads: LoadWatch) -> bool:
        """Gives each rank its replica back. Returns false if that overwrites weights of the program."""
        self._run.parallelism.reshard()
        optimizers.set_modes(dict.fromkeys(self._modes, False))
        is_intact = self._run.traits.is_bulk_synchronous or self._replica.has_weights(self.sample)
        # The program may have swapped in other weights, such as an EMA, and put the trained ones back.
        has_swapped_back = not is_intact and loads.has_weights_of_last_step()
        trained = self._replica.snapshot(self._replica.trained) if has_swapped_back else {}
        self._use_own_model()
        self._replica.all_gather()
        self._replica.write(trained)
        if ddp := self._run.parallelism.ddp:
            ddp.require_forward_param_sync = self._ddp_syncs_buffers
        return is_intact or has_swapped_back
