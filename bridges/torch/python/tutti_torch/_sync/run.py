"""What the parts of a Synchronizer share."""

import contextlib
import time

import torch

from .._backend.groups import all_gather_numbers, assign, is_dtensor, local
from .._model import optimizers
from .._model.buffers import FLOATS, checksum_of
from .._model.replica import sample_of

FOREVER = 2**64 - 1


class Run:
    """The objects of one call of synchronize(). `engine` is a tutti::Synchronizer, which makes all decisions; attach() sets it."""

    def __init__(self, replica, method, codec, membership, scheduler, scaler):
        self.replica, self.parallelism = replica, replica.parallelism
        self.method, self.codec, self.membership, self.scaler = method, codec, membership, scaler
        self.schedule = optimizers.Schedule(scheduler, replica.optimizers)
        self.seconds = 0.0  # spent in timed()
        # The engine counts each exchange of gradients as a step. With DDP, a step of the program may have several.
        self.extra_exchanges = 0
        self.last_step = None  # set when the run has ended
        self.evaluated = None  # the step and a sample of the latest averaged model
        self.engine = self.traits = self.newcomers = None
        self.site = None  # also the engine, if the ranks of this job are one member together
        self.depends_on_time = self.steps_differ = False
        self._waiting = membership._waiting.lock if membership else contextlib.nullcontext()

    def attach(self, engine):
        self.engine, self.traits, self.depends_on_time = engine, engine.traits(), engine.depends_on_time()
        self.steps_differ = not self.traits.is_lockstep or self.traits.skips_steps

    def step(self):
        return self.engine.step() - self.extra_exchanges if self.last_step is None else self.last_step

    def leave(self):
        if self.membership:
            self.membership.close()
        if self.site or not self.membership:
            self.engine.abort()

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

    # ---- Collectives for the times when ranks have met. With a membership they never do, and each process acts as if it were alone.

    def gather_from_rail(self, numbers):
        """Returns the list of integers of each replica."""
        found = list(numbers) if self.membership else self.timed(self.engine.allgather, numbers)
        return [found[at : at + len(numbers)] for at in range(0, len(found), len(numbers))]

    def gather_from_job(self, numbers):
        """Returns the integers of all ranks, as a list for each replica that has a list for each of its ranks."""
        rails = all_gather_numbers(
            [number for row in self.gather_from_rail(numbers) for number in row], self.parallelism.inside
        )
        return [
            [rail[at : at + len(numbers)] for rail in rails] for at in range(0, len(rails[0]), len(numbers))
        ]

    def copy_from(self, replica, tensors):
        """Broadcasts tensors in place along the rail."""
        for tensor in () if self.membership else tensors:
            values = local(tensor).detach().cpu().contiguous()
            self.timed(self.engine.broadcast, values, replica)
            assign(tensor, values)

    def share_integer_buffers(self):
        self.copy_from(0, self.replica.integer_buffers())

    def share_other_parameters(self):
        """Copies frozen parameters of types that the engine lacks, if their samples differ."""
        found = [
            each
            for name, each in self.parallelism.module.named_parameters()
            if each.dtype not in FLOATS and name not in self.parallelism.ignored
        ]
        if found:
            rows = self.gather_from_rail([checksum_of(sample_of(each, 1024)) for each in found])
            self.copy_from(0, [each for each, *sums in zip(found, *rows) if len(set(sums)) > 1])

    def merge_buffers_in_replica(self):
        """The engine merges buffers only along each rail, but with data parallelism inside a replica, each rank has its own statistics."""
        inside = self.parallelism.inside
        kinds = self.replica.buffer_kinds
        if inside:
            kinds.copy_inside_replica()
        buffers = {
            name: get()
            for name, get in self.replica.buffers().items()
            if not is_dtensor(get()) and name in kinds.statistics
        }
        if not inside or not buffers or not self.parallelism.has_only_data_parallelism():
            return
        changed = set(self.replica.changed_names())
        for buffer, is_changed in zip(
            buffers.values(), self.parallelism.on_any_rank_inside([name in changed for name in buffers])
        ):
            if not is_changed:
                continue
            values = buffer.detach().contiguous()
            if buffer.dtype in FLOATS:
                torch.distributed.all_reduce(values := values.float() / inside.size(), group=inside)
            else:
                torch.distributed.broadcast(values, torch.distributed.get_global_rank(inside, 0), inside)
            assign(buffer, values)
