"""What the parts of a Synchronizer share."""
import contextlib
import time

from . import optimizers

FOREVER = 2**64 - 1


class Run:
    """The objects of one call of synchronize(). `engine` is a tutti::Synchronizer, which makes all decisions; attach() sets it."""

    def __init__(self, replica, method, codec, membership, scheduler, scaler):
        self.replica, self.parallelism = replica, replica.parallelism
        self.method, self.codec, self.membership, self.scaler = method, codec, membership, scaler
        self.schedule = optimizers.Schedule(scheduler, replica.optimizers)
        self.seconds = 0.0  # spent in timed()
        self.engine = self.traits = self.newcomers = None
        self.depends_on_time = self.steps_differ = False
        self._waiting = membership._waiting.lock if membership else contextlib.nullcontext()

    def attach(self, engine):
        self.engine, self.traits, self.depends_on_time = engine, engine.traits(), engine.depends_on_time()
        self.steps_differ = not self.traits.is_lockstep or self.traits.skips_steps

    def leave(self):
        self.membership.close() if self.membership else self.engine.abort()

    def timed(self, function, *arguments):
        """Calls a function that may wait for other ranks."""
        begin = time.perf_counter()
        with self._waiting:
            result = function(*arguments)
        self.seconds += time.perf_counter() - begin
        return result

    def change_model(self, function, *arguments):
        """Calls a function of the engine that may write to the tensors. All ranks of the replica do that together."""
        result = self.timed(function, *arguments)
        self.timed(self.replica.all_gather)
        return result
