"""The synchronization methods of tutti for any model and optimizer.

This file has the public calls. Their parts are in _sync/; optimizer.step() enters them in _sync/hooks.py.
"""

import contextlib
import dataclasses
import operator
import os
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, TypeVar

import torch
from torch import distributed
from torch.distributed.device_mesh import DeviceMesh

from . import advice, engine
from ._model import optimizers
from ._model.parallelism import Parallelism
from ._model.replica import Replica
from ._sync import distributed_checkpoint
from ._sync.checks import Checks, explain_timeout
from ._sync.gradients import Gradients, count_totals
from ._sync.hooks import Hooks
from ._sync.lifecycle import Lifecycle
from ._sync.loads import LoadWatch
from ._sync.run import FOREVER, Options, Run
from ._sync.state import State
from ._sync.statistics import Statistics
from ._sync.steps import Phase, Steps
from .membership import Membership
from .settings import Codec, Method, strings_of

_Batch = TypeVar("_Batch")


def _can_merge_optimizers(replica: Replica, scaler: torch.amp.GradScaler | None) -> bool:
    """State that tutti cannot merge would drive the replicas apart after "auto" has returned to bsp."""
    return not (scaler and scaler.is_enabled()) and all(map(optimizers.is_mergeable, replica.optimizers))


class Synchronizer:
    """Keeps a model's replicas in sync. Created by `synchronize()`, which describes the arguments.

    As a context manager, it calls `finish()` at the end of the block. After an exception it only leaves the
    run, and waits for nobody.

    Some calls are *synchronization points*: this rank keeps taking part in the exchanges of the others until
    all have made the call, so ranks may have taken different numbers of steps. With a membership, only
    `finish()` waits for the others.
    """

    def __init__(self, replica: Replica, options: Options) -> None:
        run = Run(replica, options, count_totals(replica))
        if options.journal and not run.depends_on_time:
            raise ValueError(
                f"synchronize: no decision of {run.method!r} depends on timing, so journal= would stay "
                "empty; leave it out"
            )
        checks = Checks(run)
        checks.before_run()
        if not run.membership:
            distributed_checkpoint.install()
            if not run.traits.is_bulk_synchronous and run.rail.size() > 1:
                distributed_checkpoint.save_only_first_replica(replica.optimizers)
        advice.watch(
            "synchronize",
            run.codec,
            run.parallelism.module,
            replica.optimizers,
            run.method,
            compresses_gradients=not run.traits.is_local_sgd,
        )

        gradients = Gradients(run, checks)
        loads = LoadWatch(run)
        self._run = run
        self._state = State(run)
        self._steps = Steps(run, gradients, checks, loads)
        self._lifecycle = Lifecycle(run, self._steps, self._state, checks, loads)
        self._hooks = Hooks(run, self._steps, self._lifecycle, gradients, checks, loads)

    def __enter__(self) -> "Synchronizer":
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        try:
            if error is None:
                self.finish()
            else:
                explain_timeout(error)
        finally:
            self._abort()

    def _abort(self) -> None:
        """Ends the run on this rank alone. The others get an error, or with a membership go on."""
        if self._steps.phase is not Phase.FINISHED:
            self._close()
            self._run.abort()

    def _close(self) -> None:
        self._lifecycle.close()
        self._hooks.remove()
        advice.forget(self._run.parallelism.module)

    @property
    def step(self) -> int:
        """The number of steps the run has completed.

        It can stall or jump if `steps_differ`, or with a membership. With a membership, reading it joins the
        run if this process has not joined yet. In a site, all ranks must make that first read.
        """
        self._join()
        step = self._state.pending["step"] if self._state.pending else self._run.step()
        self._steps.epoch.note_read_of_step(step)
        return step

    def _join(self) -> None:
        if self._run.membership and self._steps.phase is Phase.NOT_STARTED:
            self._lifecycle.open_request()

    @property
    def replica(self) -> int:
        """The number of this rank's replica, from 0. Select the data by it.

        With a membership, it can change in any step.
        """
        self._join()
        return self._run.membership.rank if self._run.membership else self._run.rail.rank()

    @property
    def replicas(self) -> int:
        """The number of replicas. With a membership, it can change in any step."""
        self._join()
        return self._run.membership.size if self._run.membership else self._run.rail.size()

    @property
    def depends_on_time(self) -> bool:
        """Whether results depend on the speed of ranks."""
        return self._run.depends_on_time

    @property
    def steps_differ(self) -> bool:
        """Whether ranks may take different steps.

        If so, call collectives only after `batches()` and inside `averaged_model()`. Under "auto", this
        becomes true with the first loop over `batches()`.
        """
        return self._run.steps_differ

    @property
    def plan(self) -> str:
        """What the method "auto" now runs, as a method for `synchronize()`. Empty for other methods."""
        return self._run.plan()

    def statistics(self) -> dict[str, float]:
        """Returns this rank's measurements.

        - `exchanges`: how many exchanges were made.
        - `exchanges_due`: how many exchanges the method has called for.
        - `exchanges_dropped`: how many were spoiled by a diverged replica, or broken off and repeated.
        - `sent_bytes`: the payload of this rank's messages.
        - `drops`: how often this rank's replica has diverged, and was reset to the global model.
        - `pace`: the fraction of the run's steps that this rank now takes.
        - `shortfall`: the mean factor by which a short run scales the learning rate of Adam, or would scale
          it with `steps` of `synchronize()`.
        - `seconds`: the time spent in tutti instead of computing.

        With a membership, all counts of exchanges are those of the whole run.
        """
        figures = Statistics.copy_of(self._run.engine.statistics())
        return dataclasses.asdict(figures) | {"seconds": self._run.seconds}

    def batches(self, loader: Iterable[_Batch], until: int | None = None) -> Iterator[_Batch]:
        """Yields the batches of one epoch, at most until the run has completed `until` steps.

        The end of the loop is a synchronization point. Under "auto", slow ranks may skip steps from the first
        such loop on, unless the method has the option `pace=off`.

        An epoch has as many steps as with DDP: those of the longest loader, or with a membership
        of this member's loader. A rank that skips steps gets fewer batches. If a loader has no
        length, the epoch lasts until all ranks are out of data.

        If `steps_differ`, the next call goes on where this rank has stopped, and wraps around at
        the loader's end. That also holds for a new loader of the same length, and `state_dict()`
        has the position. With other methods, pass an iterator to go on after `until`.
        """
        self._steps.require_training("batches()")
        until = FOREVER if until is None else operator.index(until)
        if not 0 <= until <= FOREVER:
            raise ValueError(f"batches: until={until} is out of range; expected a number of steps")
        return self._lifecycle.batches(loader, until)

    def averaged_model(self) -> contextlib.AbstractContextManager[None]:
        """A context manager in which all ranks have the mean of the replicas, to evaluate or export it.

        Entering it is a synchronization point. On exit, each rank gets its own replica back, so no later
        result changes. With a codec, the deltas are sent once as int4. A schedule-free optimizer is in
        evaluation mode meanwhile. With a membership nothing is sent, and each process keeps its replica.

        Raises:
            RuntimeError: On exit, if the block has left other weights in the model.
        """
        return self._lifecycle.averaged_model()

    def restart(self) -> None:
        """Continues training from the weights that are now in the model. A synchronization point.

        Call it after loading or overwriting weights in the middle of a run, as after a loss spike.
        All replicas get the model of replica 0. The outer momentum, residuals and an exchange in
        flight are discarded; the step, the optimizer and the scheduler stay as they are.

        Loads before the first step, just before `finish()`, or together with `load_state_dict()`
        need no restart.

        Raises:
            RuntimeError: If this process has joined an elastic run.
        """
        self._steps.require_training("restart()")
        self._lifecycle.restart()

    def request_stop(self) -> None:
        """Asks all replicas to stop at their next exchange. Keep training until `is_stopped` is true.

        Any rank may call it alone, also in a signal handler. Only if a job without a membership has replicas
        of several ranks, all ranks of one replica must call it between the same two steps.

        If an elastic run has fewer than `min_ranks` members, no exchange can follow. This member then stops
        alone, and leaves the run with its own replica.
        """
        self._steps.request_stop()

    @property
    def is_stopped(self) -> bool:
        """Whether `request_stop()` of any rank has taken effect. It becomes true at the same step on all.

        `batches()` then yields nothing more. Save a checkpoint, and call `finish()`.
        """
        return self._steps.is_stopped

    def leave(self) -> None:
        """Leaves an elastic run at once, as after the notice of a spot machine. Save a checkpoint first.

        The other members go on, without this member's steps since the last exchange. If all leave, the run
        can be resumed. The model stays this replica, and the hooks are removed. In a site, all ranks make the
        call between the same two steps.

        Inside `on_wait` of the Membership, the call ends the wait instead. `is_stopped` then becomes true on
        all ranks of this member, and the program saves afterwards.

        Raises:
            RuntimeError: Without a membership.
        """
        if not self._run.membership:
            raise RuntimeError(
                "synchronize: leave() needs a Membership, since a fixed job cannot go on without a rank; "
                "call request_stop() instead"
            )
        if self._run.membership._waiting.is_in_on_wait:
            self._run.waiting_engine.leave()
        elif self._steps.phase is not Phase.FINISHED:
            self._steps.require_training("leave()")
            self._run.timed(self._run.engine.leave)
            self._close()

    def finish(self) -> None:
        """Ends training at a synchronization point.

        All ranks get the averaged model, and the hooks are removed. An elastic run that ends before its
        planned `steps`, or without them after `request_stop()`, can be resumed.
        """
        if self._steps.phase is not Phase.FINISHED:
            self._steps.require_training("finish()")
            self._lifecycle.finish()
            self._close()

    def state_dict(self) -> dict[str, Any]:
        """Returns what the run needs beyond the program's own checkpoint, as a copy in host memory.

        The state has the step, the outer optimizer and the state of `scheduler=`, and under keys of its own
        this rank's trained weights, optimizer state and residuals. Save it with torch.distributed.checkpoint,
        in a file for each rank, or on rank 0 alone.

        The call sends no tensors, and any rank may make it alone, also inside `averaged_model()`. But if
        `steps_differ`, the call is a synchronization point, and may update the model. After the end of the
        run, the state has only the step and the scheduler.
        """
        return self._lifecycle.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resumes from a result of `state_dict()`.

        Load the state before or after the model and the optimizer; it takes effect at the next step.

        If every rank has its own state, from the same layout and method, the run continues bit for bit,
        unless it `depends_on_time`. Otherwise all replicas go on from the model of replica 0, with the saved
        step and outer optimizer.

        With a membership, the run resumes from the newest state that any process has. That omits codec
        residuals and exchanges in flight. In a site, only the state of rank 0 has more than the step and the
        scheduler; the program's own checkpoint has the rest.

        Raises:
            ValueError: If this is no such state, if it is of another model, or if this process has already
                joined an elastic run. A damaged state raises it at the next step, on all ranks.
        """
        if self._steps.phase is Phase.FINISHED:
            return  # the program goes back to its best checkpoint, whose model is all that matters
        self._steps.require_training("load_state_dict()")
        if self._run.membership and self._steps.phase is not Phase.NOT_STARTED:
            raise ValueError(
                "load_state_dict after this process has joined the run; with a membership, load a state "
                "before the first step, and before reading sync.step"
            )
        self._state.load(state)
        self._lifecycle.watch_forward()


def synchronize(
    model: torch.nn.Module,
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
    method: Method | str = "bsp",
    codec: Codec | str | None = None,
    *,
    across: DeviceMesh | distributed.ProcessGroup | Membership | None = None,
    steps: int = 0,
    scheduler: torch.optim.lr_scheduler.LRScheduler | None = None,
    scaler: torch.amp.GradScaler | None = None,
    scales_loss: bool = False,
    seed: int = 0,
    journal: str | os.PathLike | None = None,
    replay: str | os.PathLike | None = None,
    offload: bool = False,
    batch_size: int | None = None,
) -> Synchronizer:
    """Trains a model across ranks with a synchronization method.

    From now on, backward and `optimizer.step()` exchange what the method needs. If a step averages gradients,
    they are averaged when backward returns, as under DistributedDataParallel. A plain module gets the
    `no_sync()` of that wrapper, for the passes that only accumulate gradients.

    Collective. It changes no weight: the run starts at the first forward pass in training, or else at the
    first step. Ranks wait for each other there, and all replicas receive the model of replica 0. So a
    checkpoint may be loaded before or after this call. A later load needs `Synchronizer.restart()`. After the
    last step, call `Synchronizer.finish()` on every rank, or use the result in a `with` statement.

    Args:
        model: A module with float32, bfloat16 or float16 parameters. It may use DistributedDataParallel,
            FSDP2, HSDP and tensor parallelism.
        optimizer: Your optimizer, or a list of optimizers that all take every step. Its state stays in the
            replica unless the method has the option `optimizer-state=` or `second-moment=`.
        method: Such as `Local(period=16, fragments=model.layers)`, `DiLoCo(period=100)`, or the string
            "local:period=16"; see docs/reference/methods.md. "auto" chooses a method and a codec from the
            speed of steps and link. It lets slow ranks skip steps only once the program loops over
            `sync.batches()`, with `pace=on`, or in an elastic run. If ranks may skip steps, end the loop by
            `sync.batches(loader, until=…)` or by `sync.step`, and pass the scheduler.
        codec: Compresses the gradients or deltas that the method sends, such as "int4" or
            `Int4(skip=[model.norm])`.
        across: Who the other replicas are: the slow dimension of a DeviceMesh, or a ProcessGroup with one
            rank of each replica. DDP and HSDP then average gradients only inside a replica. The default is
            DDP's group, HSDP's replicate dimension, or all ranks.

            A `Membership` makes the run elastic; it requires bsp, local or auto. This whole job is then one
            replica, and other jobs, of any size and sharding, may fail and join at any time. A newcomer
            receives the model, learning rate, scheduler, scaler and step, and unless it begins at the global
            model of local SGD, the optimizer's state. A step interrupted by a failure changes nothing, so end
            the loop based on `sync.step`.
        steps: The planned number of steps. Required by sync-switch and smooth-switch. Below 500, "local" and
            "auto" scale the learning rate of Adam and AdamW inside each local step, so that the step is about
            as long as DDP's; see "Short runs" in docs/reference/methods.md. An elastic run is complete only
            after so many steps.
        scheduler: A learning-rate scheduler that tutti steps, so that it follows the step of the run.
        scaler: The GradScaler, if any. A step that it skips on one rank then still counts, so that all ranks
            exchange in the same iteration. Otherwise a loop with its own collectives could deadlock.
        scales_loss: Whether a framework scales the loss with a GradScaler that is not passed as `scaler`.
            Each replica then gets its own scale during local steps, so "auto" does not return to bsp. The
            callbacks set this argument.
        seed: Seeds the random choices of the method and the codec.
        journal: A file to which rank 0 appends the decisions that depend on timing.
        replay: Such a file, which all ranks can read. The run repeats its decisions, and has the same bits if
            it has the same data.
        offload: For a model on a GPU, keeps the method's state in host memory, and encodes there. That frees
            9 to 15 bytes of the GPU for each parameter, but an exchange stalls it for 2 to 7 s per billion of
            them. If only some ranks pass it, the others also exchange through host memory, with a warning.
        batch_size: The samples of this replica in a step, over all its ranks. Replicas count in
            proportion to it, so bsp takes the mean over all samples. Pass it on all ranks or on
            none. By default, each rank has the same number, so a site counts by its ranks.

    Raises:
        ValueError: If an argument is invalid, or cannot act on this model or optimizer.
        DistBackendError: If ranks disagree or fail.
    """
    method_spec, codec_spec = strings_of(method, codec)
    if batch_size is not None and operator.index(batch_size) < 1:
        raise ValueError(f"synchronize: batch_size={batch_size}; expected at least one sample")
    parallelism = Parallelism("synchronize", model, across)
    replica = Replica(parallelism, optimizer, method, codec, offload)
    # The optimizer of Accelerate has a scaler of its own.
    can_merge = _can_merge_optimizers(replica, scaler or getattr(optimizer, "scaler", None))
    lists_optimizer_state = can_merge and not scales_loss
    if can_merge and engine.may_return_to_bsp(method_spec, lists_optimizer_state):
        replica.let_engine_merge_optimizers()
    options = Options(
        method=method_spec,
        codec=codec_spec,
        membership=across if isinstance(across, Membership) else None,
        steps=steps,
        scheduler=scheduler,
        scaler=scaler,
        random_seed=seed,
        journal=journal,
        replay=replay,
        batch_size=batch_size,
        lists_optimizer_state=lists_optimizer_state,
    )
    return Synchronizer(replica, options)
