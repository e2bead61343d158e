"""What the parts of a Synchronizer share: the engine, the replica, and a few collectives."""

import contextlib
import dataclasses
import functools
import os
import pathlib
import time
import warnings
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import ParamSpec, TypeVar

import torch
from torch import distributed

from .._backend.groups import all_gather_numbers, assign, group_of_tutti, is_dtensor, local, tutti_backend
from .._backend.values import short_hash
from .._model import optimizers
from .._model.buffers import FLOATS, checksum_of
from .._model.replica import Replica, sample_of
from ..engine import ContinuedSetting, continue_setting
from ..engine import Synchronizer as Engine
from ..membership import Membership
from .newcomers import Newcomers
from .site import Site
from .traits import Traits

FOREVER = 2**64 - 1  # a step that no run reaches

_P = ParamSpec("_P")
_T = TypeVar("_T")


@dataclasses.dataclass(frozen=True)
class Options:
    """Arguments of synchronize(), which describes them, and what it has found out about the optimizer."""

    method: str
    codec: str
    membership: Membership | None
    steps: int
    scheduler: torch.optim.lr_scheduler.LRScheduler | None
    scaler: torch.amp.GradScaler | None
    scaler_of_optimizer: torch.amp.GradScaler | None  # that of Accelerate
    scales_loss: bool
    random_seed: int
    journal: str | os.PathLike | None
    replay: str | os.PathLike | None
    batch_size: int | None
    lists_optimizer_state: bool  # see tutti::SyncHooks


def _weak(method: Callable[_P, _T]) -> Callable[_P, _T]:
    """Returns a bound method that does not keep its object alive."""
    reference = weakref.WeakMethod(method)

    def call(*arguments: _P.args, **keywords: _P.kwargs) -> _T:
        alive = reference()
        assert alive is not None
        return alive(*arguments, **keywords)

    return call


class Run:
    """The objects of one call of synchronize(). The constructor is collective.

    Attributes:
        engine: The tutti::Synchronizer, which makes all decisions, or the `site` that stands in for it.
        site: Set if the ranks of this job are together one member of an elastic run.
        method, codec: As the program has passed them. A resumed run may have further options.
        traits: What the method does, with those options.
        newcomers: Set in any elastic run.
        seconds: The time spent in timed().
        extra_exchanges: How far the engine's step is ahead of the program's. The engine counts each exchange
            of gradients as a step, but a step of the program has one for each backward pass outside
            no_sync().
        last_step: Set when the run has ended.
    """

    def __init__(self, replica: Replica, options: Options, total_count: int) -> None:
        """`total_count` is the number of totals that travel with a gradient; see gradients.py."""
        self.replica = replica
        self.parallelism = replica.parallelism
        self.method = options.method
        self.codec = options.codec
        self.membership = options.membership
        self.scaler = options.scaler or (options.scaler_of_optimizer if self.membership else None)
        self.hides_loss_scale = options.scales_loss and not self.scaler
        self.schedule = optimizers.Schedule(options.scheduler, replica.optimizers)
        self.seconds = 0.0
        self.extra_exchanges = 0
        self.last_step: int | None = None
        self._warnings: set[str] = set()

        self.newcomers: Newcomers | None = None
        self.site: Site | None = None
        self._waiting: contextlib.AbstractContextManager[object] = contextlib.nullcontext()
        if self.membership:
            self._waiting = self.membership._waiting.lock
            self.newcomers = Newcomers(replica, self.schedule, self.scaler, options.scaler is not None)
            if self.parallelism.is_site:
                self.site = Site(replica, self.membership, self.newcomers, total_count)

        created = self._create_engine(options, total_count)
        self._adopt_traits(Traits.of(created))
        self._introduce_replica(created, options.batch_size)
        if self.site:
            self.site.attach(created, self.method, self.codec)
        self.engine: Engine | Site = self.site or created

    def _create_engine(self, options: Options, total_count: int) -> Engine:
        ranks = self.membership._engine if self.membership else tutti_backend(self.rail)
        assert ranks is not None
        # The garbage collector cannot see the engine's references, so callbacks that lead back to the engine
        # are weak.
        packer = self.site or self.newcomers
        inside = self.parallelism.inside
        return Engine(
            ranks,
            self.replica.tensors,
            method=self.method,
            codec=self.codec,
            steps=options.steps,
            seed=options.random_seed,
            totals=total_count,
            uneven_data=True,
            gpu=self.replica.gpu,
            journal="" if inside and inside.rank() > 0 else os.fspath(options.journal or ""),
            replay=pathlib.Path(options.replay).read_text() if options.replay else "",
            access=_weak(self.site.access) if self.site else self.replica.access,
            is_constant=self.replica.is_constant,
            pack_state=_weak(packer.pack) if packer else None,
            unpack_state=_weak(packer.unpack) if packer else None,
            adam_betas=self._adam_betas(),
            max_over_shards=_weak(self._max_over_shards) if inside else None,
            lists_optimizer_state=options.lists_optimizer_state,
        )

    @functools.cached_property
    def _shards(self) -> distributed.ProcessGroup | None:
        """The ranks of this replica, in a group for the CPU, so that none waits for its GPU."""
        return group_of_tutti(self.parallelism.inside) if self.parallelism.inside else None

    def _max_over_shards(self, numbers: list[float]) -> list[float]:
        return [max(column) for column in zip(*all_gather_numbers(numbers, self._shards, torch.float64))]

    def _adam_betas(self) -> tuple[float, float] | None:
        """The stages of a pipeline may have different optimizers, but their engines must act alike."""
        betas = optimizers.adam_betas(self.replica.optimizers)
        if self.parallelism.inside and any(self.parallelism.on_any_rank_inside([betas is None])):
            return None
        return betas

    def _introduce_replica(self, created: Engine, batch_size: int | None) -> None:
        """Tells the engine how much this replica counts, and what other members must agree on."""
        if batch_size and not self.traits.weights_replicas:
            raise ValueError(
                f"synchronize: {self.method!r} does not weight replicas by batch_size=; "
                "use bsp, local, diloco or auto, or leave it out"
            )
        if self.membership and self.newcomers:
            self.membership._engine.add_identity(self.newcomers.identity())
            self.membership._engine.add_identity(f"batch_size= {'set' if batch_size else 'not set'}")
            ranks = distributed.get_world_size() if self.site else 1
            self.membership._engine.set_site_size(ranks)
            created.set_batch_size(batch_size or ranks, 0)
        elif batch_size:
            created.set_batch_size(batch_size, sum(created.allgather([batch_size])))

    def _adopt_traits(self, traits: Traits) -> None:
        self.traits = traits
        if self.newcomers:
            self.newcomers.make_optimizers_optional(traits.is_local_sgd)

    def follow_method(self) -> None:
        """Call it when the engine may have taken options from a state, or from other workers."""
        self._adopt_traits(self.site.traits() if self.site else Traits.of(self.own_engine))

    def continue_setting(self, stored: str) -> ContinuedSetting:
        """Tells how the engine continues from a state with the setting `stored`, which may be empty."""
        given = f"{self.method}+{self.codec}" if self.codec else self.method
        return continue_setting(stored, given, 1 if self.membership else self.rail.size())

    @property
    def steps_differ(self) -> bool:
        """Whether ranks may take different steps."""
        return not self.traits.is_lockstep or self.traits.skips_steps

    @property
    def continues_loaders(self) -> bool:
        """Whether batches() goes on where this rank has stopped.

        Plain "auto" does so too, so that a run keeps its order of batches if it is resumed with `pace=on`.
        """
        return self.steps_differ or self.traits.may_enable_pace

    @property
    def rail(self) -> distributed.ProcessGroup:
        """One rank of each replica. An elastic run has no such group."""
        assert self.parallelism.across is not None
        return self.parallelism.across

    @property
    def own_engine(self) -> Engine:
        """The engine, for the calls that a site never makes."""
        assert not isinstance(self.engine, Site)
        return self.engine

    @property
    def waiting_engine(self) -> Engine:
        """The engine that waits for a generation. In a site, only the leader has one."""
        return self.site.engine_of_leader if self.site else self.own_engine

    def step(self) -> int:
        """Returns the number of completed steps, as the program counts them."""
        if self.last_step is not None:
            return self.last_step
        return self.engine.step() - self.extra_exchanges

    def plan(self) -> str:
        return self.site.plan if self.site else self.own_engine.statistics().plan

    def count_extra_exchange(self) -> None:
        self.extra_exchanges += 1

    def adopt_extra_exchanges(self, count: int) -> None:
        """Takes over the count of a checkpoint, or of the ranks that have had data."""
        self.extra_exchanges = count

    def has_warned(self, text: str) -> bool:
        return text in self._warnings

    def warn_once(self, text: str) -> None:
        if not self.has_warned(text):
            self._warnings.add(text)
            warnings.warn(f"synchronize: {text}", stacklevel=1)

    def end(self) -> None:
        """Keeps the step, for which the program may still ask."""
        with contextlib.suppress(RuntimeError):  # a closed group has ended the engine
            self.last_step = self.step()

    def abort(self) -> None:
        """Keeps the other ranks from waiting for this one."""
        if self.membership:
            self.membership.close()
        if self.site or not self.membership:
            self.engine.abort()

    def timed(self, function: Callable[_P, _T], *arguments: _P.args, **keywords: _P.kwargs) -> _T:
        """Calls a function that may wait for other ranks."""
        begin = time.perf_counter()
        with self._waiting:
            result = function(*arguments, **keywords)
        self.seconds += time.perf_counter() - begin
        return result

    def change_model(self, function: Callable[_P, _T], *arguments: _P.args, **keywords: _P.kwargs) -> _T:
        """Calls a function of the engine that may write to the tensors. Collective within the replica."""
        result = self.timed(function, *arguments, **keywords)
        self.timed(self.replica.all_gather)
        return result

    # ---- Collectives for synchronization points. In an elastic run, each process acts as if it were alone.

    def gather_from_rail(self, numbers: Sequence[int]) -> list[list[int]]:
        """Returns the integers of each replica."""
        if self.membership:
            return [list(numbers)]
        found = self.timed(self.own_engine.allgather, numbers)
        return [found[at : at + len(numbers)] for at in range(0, len(found), len(numbers))]

    def gather_from_job(self, numbers: Sequence[int]) -> list[list[list[int]]]:
        """Returns the integers of all ranks, indexed by the replica and then by the rank within it."""
        own_rail = [number for row in self.gather_from_rail(numbers) for number in row]
        rails = all_gather_numbers(own_rail, self.parallelism.inside)
        count = len(numbers)
        return [[rail[at : at + count] for rail in rails] for at in range(0, len(own_rail), count)]

    def copy_from(self, replica: int, tensors: Iterable[torch.Tensor]) -> None:
        """Broadcasts tensors in place along the rail."""
        if self.membership:
            return
        for tensor in tensors:
            values = local(tensor).detach().cpu().contiguous()
            self.timed(self.own_engine.broadcast, values, replica)
            assign(tensor, values)

    def share_integer_buffers(self) -> None:
        self.copy_from(0, self.replica.integer_buffers())

    def share_optimizers(self) -> None:
        """Copies those tensors of replica 0's optimizers whose samples differ, if all replicas have them."""
        found = [
            values
            for optimizer in self.replica.optimizers
            for parameter in optimizers.parameters_of(optimizer)
            for _, values in sorted(optimizer.state.get(parameter, {}).items())
            if torch.is_tensor(values) and not values.is_sparse
        ]
        shapes = int(short_hash([tuple(each.shape) for each in found]), 16)
        if len({number for [number] in self.gather_from_rail([shapes])}) == 1:
            self._copy_those_that_differ(found)

    def share_other_parameters(self) -> None:
        """Copies frozen parameters of types that the engine lacks, if their samples differ."""
        found = [
            each
            for name, each in self.parallelism.module.named_parameters()
            if each.dtype not in FLOATS and name not in self.parallelism.ignored
        ]
        self._copy_those_that_differ(found)

    def _copy_those_that_differ(self, found: Sequence[torch.Tensor]) -> None:
        if found:
            rows = self.gather_from_rail([checksum_of(sample_of(each, 1024)) for each in found])
            self.copy_from(0, [each for each, *sums in zip(found, *rows) if len(set(sums)) > 1])

    def merge_buffers_in_replica(self) -> None:
        """Averages the statistics of a replica's data-parallel ranks. The engine merges only along rails."""
        inside = self.parallelism.inside
        if not inside:
            return
        kinds = self.replica.buffer_kinds
        kinds.copy_inside_replica()
        buffers = {
            name: get()
            for name, get in self.replica.buffers().items()
            if not is_dtensor(get()) and name in kinds.statistics
        }
        if not buffers or not self.parallelism.has_only_data_parallelism():
            return
        changed_here = set(self.replica.changed_names())
        changed_anywhere = self.parallelism.on_any_rank_inside([name in changed_here for name in buffers])
        for buffer, is_changed in zip(buffers.values(), changed_anywhere):
            if not is_changed:
                continue
            values = buffer.detach().contiguous()
            if buffer.dtype in FLOATS:
                values = values.float() / inside.size()
                distributed.all_reduce(values, group=inside)
            else:
                distributed.broadcast(values, distributed.get_global_rank(inside, 0), inside)
            assign(buffer, values)
