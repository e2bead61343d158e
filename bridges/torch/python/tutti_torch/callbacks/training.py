"""The part of the callbacks that does not depend on the framework."""

import contextlib
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import LRScheduler

from .._backend.values import all_gather_values
from .._sync.shards import merged_shards
from .._sync.state_format import StateDict
from .._torch_private import sync_ddp_buffers
from ..synchronizer import synchronize


class Training:
    """What both callbacks do: one run of a framework that counts steps, evaluates and saves."""

    def __init__(
        self,
        framework: str,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        first_step: int,
        last_step: int,
        saved: StateDict | None,
        arguments: dict[str, Any],
        scales_loss: bool,
        schedulers: Sequence[LRScheduler] = (),
    ) -> None:
        """`saved` is what state_dict() or state_of_first_replica() has returned at `first_step`.

        In an elastic run, a newcomer receives the state of the framework's `schedulers`.
        """
        sync = synchronize(model, optimizer, **{"steps": last_step, "scales_loss": scales_loss, **arguments})
        self.sync = sync
        run = sync._run
        self._run = run
        self.is_bulk_synchronous = run.traits.is_bulk_synchronous
        self._undo = contextlib.ExitStack()  # undoes the changes to the framework
        self._evaluated: dict[str, torch.Tensor] | None = None  # the averaged model of the current step
        self._last_steps = range(0)  # of an elastic run, by which the last call of follow_run() has advanced
        self.own_steps = 0  # calls of begin_step(); in an elastic run, the run may advance by more or fewer
        if run.newcomers:
            run.newcomers.add_schedulers(schedulers)
        self._framework = framework
        self._last_step = last_step
        self._has_limit = False  # whether the run knows that it must not skip beyond the last step
        try:
            self._limit_skipped_steps()
            if first_step > 0:
                self._resume(first_step, saved)
        except BaseException:
            sync._abort()  # removes the hooks, since the framework never gets this object
            raise
        # Uncompressed bsp has the result of the framework's DDP, which gives all ranks the buffers of the
        # first rank before each forward pass.
        equals_ddp = self.is_bulk_synchronous and not (run.codec or run.parallelism.inside or run.membership)
        self._ddp = run.parallelism.ddp if equals_ddp else None
        if self._ddp:
            self._undo.callback(self._ddp.register_forward_pre_hook(self._before_forward_of_ddp).remove)

    def _limit_skipped_steps(self) -> None:
        """Call it before each step, since the run may have taken options from a state or other workers."""
        if self._has_limit or not self.sync.steps_differ:
            return
        if not self._run.membership:
            raise ValueError(
                f"{self._framework} has collectives of its own between steps, so it needs a method whose "
                "ranks take the same steps: bsp, local or auto without pace=, selsync, easgd or "
                f"gossip:wait=on, but not {self._run.method!r}; a resumed run keeps its stored pace="
            )
        self.sync._steps.skip_no_further_than(self._last_step)
        self._has_limit = True

    def _resume(self, step: int, saved: StateDict | None) -> None:
        if not saved and not self.is_bulk_synchronous:
            warnings.warn(
                "tutti: the checkpoint has no state of tutti, so all replicas go on from its model, and the "
                "method's state begins anew",
                stacklevel=3,
            )
        if saved and "shards" in saved:
            saved = {**saved["state"], "outer optimizer": merged_shards(saved["shards"])}
        self.sync.load_state_dict(saved or self.sync._state.at_step(step))

    @staticmethod
    def _before_forward_of_ddp(ddp: DistributedDataParallel, _: object) -> None:
        if ddp.will_sync_module_buffers():
            sync_ddp_buffers(ddp)
        ddp.require_forward_param_sync = torch.is_grad_enabled() and ddp.require_backward_grad_sync

    def _share_buffers(self) -> None:
        if self._ddp:
            self._ddp.require_forward_param_sync = True
            self._before_forward_of_ddp(self._ddp, None)

    def replace(self, owner: object, name: str, value: object) -> None:
        """Sets an attribute of the framework until the run ends."""
        if name in vars(owner):
            self._undo.callback(setattr, owner, name, vars(owner)[name])
        else:
            self._undo.callback(delattr, owner, name)
        setattr(owner, name, value)

    def wrap(self, owner: object, name: str, context: Callable[[], contextlib.ContextDecorator]) -> None:
        """Makes a method of the framework run in a context, until the run ends."""
        self.replace(owner, name, context()(getattr(owner, name)))

    @contextlib.contextmanager
    def evaluating(self, is_for_checkpoint: bool = True) -> Iterator[None]:
        self._share_buffers()
        with self.sync.averaged_model():
            if is_for_checkpoint and not self.is_bulk_synchronous and not self._run.membership:
                self._evaluated = self._run.replica.snapshot()
            yield

    @contextlib.contextmanager
    def saving(self) -> Iterator[None]:
        """A checkpoint has the model that was evaluated in its step, so that the best one can be loaded.

        Without an evaluation, the checkpoint has replica 0.
        """
        with self._run.replica.holding(self._evaluated) if self._evaluated else contextlib.nullcontext():
            yield

    def evaluate_between(self, owner: object, first: str, last: str) -> None:
        """Puts the averaged model in place after one method of the framework, and until another."""
        block = self._undo.enter_context(contextlib.ExitStack())
        begin = getattr(owner, first)
        end = getattr(owner, last)

        def enter() -> None:
            begin()
            block.enter_context(self.evaluating(is_for_checkpoint=False))

        def leave() -> object:
            block.close()
            return end()

        self.replace(owner, first, enter)
        self.replace(owner, last, leave)

    def state_of_first_replica(self) -> StateDict:
        """Returns the state without the ranks' parts, and the outer optimizer of each rank of replica 0.

        Only the ranks of replica 0 communicate.
        """
        state = self.sync._lifecycle.state_dict(with_replica=False)
        outer = state.pop("outer optimizer")
        inside = self._run.parallelism.inside
        shards = all_gather_values(outer, inside) if inside and self.sync.replica == 0 else [outer]
        return {"state": state, "shards": shards}

    def only_after_exchanges(self, owner: object, name: str) -> None:
        """Runs a collective of the framework only when the replicas have just waited for each other."""
        original = getattr(owner, name)
        seen: float | None = None

        def occasionally() -> None:
            nonlocal seen
            exchanges = self.sync.statistics()["exchanges"]
            if exchanges != seen:
                seen = exchanges
                original()

        self.replace(owner, name, occasionally)

    def follow_run(self, schedulers: list[LRScheduler]) -> int:
        """Returns the step of an elastic run, which can stall or jump, and brings the schedulers to it."""
        assert self._run.newcomers is not None
        step = self.sync.step
        self._run.newcomers.follow(schedulers, step)
        self._last_steps = range(self._last_steps.stop or step + 1, step + 1)
        return step

    def has_passed_multiple_of(self, interval: int) -> bool:
        """Replaces `step % interval == 0`, which may never hold on a member that skips steps."""
        steps = self._last_steps
        return interval > 0 and (steps.stop - 1) // interval > (steps.start - 1) // interval

    def has_notice(self, has_own: bool) -> bool:
        """Collective in a site, whose ranks may get their signals in different steps."""
        return self._run.site.has_notice(has_own) if self._run.site else has_own

    def begin_step(self) -> None:
        self._limit_skipped_steps()
        self.own_steps += 1
        self._evaluated = None

    def end_step(self, step: int) -> None:
        """Counts a step that the framework's GradScaler has skipped on this rank."""
        if self.sync.step < step:
            self.sync._steps.skip_step()

    def metrics(self) -> dict[str, float]:
        statistics = self.sync.statistics()
        return {"tutti/sent_bytes": statistics["sent_bytes"], "tutti/waiting_seconds": statistics["seconds"]}

    def end(self, is_early: bool = False) -> None:
        """`is_early` says that the framework was told to stop before the last step."""
        if is_early and self._run.membership and not self.sync.is_stopped:
            warnings.warn(
                f"tutti: this worker leaves the run after step {self.sync.step}, with its own replica; the "
                "others go on. To stop all workers, call callback.sync.request_stop()",
                stacklevel=1,
            )
            self.sync.leave()
            return
        self._share_buffers()
        self._evaluated = None
        self.sync.finish()

    def keep_replicas_equal(self) -> Callable[[], None]:
        """Returns a function that gives all ranks the weights of replica 0, if any have changed since now."""
        run = self._run
        before = run.replica.sample()

        def repair() -> None:
            rows = run.gather_from_job([not run.replica.has_weights(before)])
            if not self.is_bulk_synchronous and any(flag for ranks in rows for (flag,) in ranks):
                weights = run.replica.weights()
                run.copy_from(0, [weights[name] for name in [*run.replica.trained, *run.replica.buffers()]])

        return repair

    def close(self) -> None:
        """Gives the framework its methods and settings back. Without end(), it leaves the run."""
        self._undo.close()
        self.sync._abort()
