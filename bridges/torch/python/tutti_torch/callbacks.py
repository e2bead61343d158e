"""Callbacks that call synchronize() for the Trainer of Hugging Face and for Lightning.

Both packages are optional, and imported on first use. So their objects have the type Any.

Other callbacks may swap weights for an evaluation, as an EMA does, and the order of callbacks is the
program's. So the averaged model is not put in place by a callback, but by a wrapper around the framework's
whole evaluation.
"""

import contextlib
import functools
import inspect
import json
import math
import os
import pathlib
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import distributed
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from ._backend.values import all_gather_values
from ._sync.shuffling import reshuffle
from ._sync.state import StateDict
from ._torch_private import sync_ddp_buffers
from .membership import Membership
from .settings import Codec, Method, with_return
from .synchronizer import Synchronizer, synchronize


class _Training:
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
        # During local steps, each replica gets a loss scale of its own.
        if scales_loss and str(arguments["method"]).startswith("auto"):
            arguments = arguments | {"method": with_return(str(arguments["method"]), False)}
        sync = synchronize(model, optimizer, **{"steps": last_step, **arguments})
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
        if sync.steps_differ and not run.membership:
            sync._abort()
            raise ValueError(
                f"{framework} has collectives of its own between steps, so it needs a method whose ranks "
                "take the same steps: bsp, local or auto without pace=, selsync, easgd or "
                f"gossip:wait=on, but not {run.method!r}"
            )
        if sync.steps_differ:
            sync._steps.skip_no_further_than(last_step)
        if first_step > 0:
            self._resume(first_step, saved)
        # Uncompressed bsp has the result of the framework's DDP, which gives all ranks the buffers of the
        # first rank before each forward pass.
        equals_ddp = self.is_bulk_synchronous and not (run.codec or run.parallelism.inside or run.membership)
        self._ddp = run.parallelism.ddp if equals_ddp else None
        if self._ddp:
            self._undo.callback(self._ddp.register_forward_pre_hook(self._before_forward_of_ddp).remove)

    def _resume(self, step: int, saved: StateDict | None) -> None:
        if not saved and not self.is_bulk_synchronous:
            warnings.warn(
                "tutti: the checkpoint has no state of tutti, so all replicas go on from its model, and the "
                "method's state begins anew",
                stacklevel=3,
            )
        if saved and "shards" in saved:
            inside = self._run.parallelism.inside
            rank = inside.rank() if inside else 0
            shards = saved["shards"]
            saved = {**saved["state"], "outer optimizer": shards[rank % len(shards)]}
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
                f"tutti: this member leaves the run after step {self.sync.step}, with its own replica; the "
                "others go on. To stop all members, call callback.sync.request_stop()",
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


# ---- Hugging Face


def _calling_trainer(trainer_type: type) -> tuple[Any, str | None]:
    """Returns the Trainer that has called a callback, and the checkpoint that it resumes.

    Callbacks are given neither of them, nor the DistributedDataParallel that wraps the model, whose allreduce
    must be turned off.
    """
    trainer = None
    checkpoint = None
    frame = inspect.currentframe()
    while frame and not checkpoint:
        if isinstance(frame.f_locals.get("self"), trainer_type):
            trainer = frame.f_locals["self"]
            checkpoint = frame.f_locals.get("resume_from_checkpoint")
        frame = frame.f_back
    return trainer, checkpoint


def _state_file(checkpoint: str, rank: int | None = None) -> str:
    if rank is None:
        rank = distributed.get_rank() if distributed.is_initialized() else 0
    return os.path.join(checkpoint, f"tutti_rank_{rank}.pt")


@contextlib.contextmanager
def _saving_state_first(training: _Training, trainer: Any) -> Iterator[None]:
    """By the time of on_save(), the checkpoint would look complete, and older ones would be deleted."""
    if trainer.control.should_save and not trainer.args.save_only_model:  # otherwise a step may be under way
        file = _state_file(os.path.join(trainer.args.output_dir, f"checkpoint-{trainer.state.global_step}"))
        os.makedirs(os.path.dirname(file), exist_ok=True)
        torch.save(training.sync.state_dict(), file + ".partial")
        os.replace(file + ".partial", file)
    yield


def _load_state(checkpoint: str) -> StateDict | None:
    """A rank that the saved job did not have takes the step and the outer optimizer from rank 0's file."""
    own = _state_file(checkpoint)
    if os.path.exists(own):
        return torch.load(own, map_location="cpu")
    first = _state_file(checkpoint, rank=0)
    if not os.path.exists(first):
        return None
    warnings.warn(
        f"tutti: {own} does not exist, so this rank continues from the averaged model. That is expected if "
        "the job has more ranks than before; otherwise an earlier checkpoint may be complete",
        stacklevel=1,
    )
    return torch.load(first, map_location="cpu")


def last_checkpoint(folder: str | os.PathLike) -> str | None:
    """Returns the newest complete checkpoint in the `output_dir` of a Hugging Face Trainer, or None.

    The Trainer's own search also finds one whose writing was cut short, and then fails at every restart.
    """
    by_step = {}
    for file in pathlib.Path(folder).glob("checkpoint-*/trainer_state.json"):  # the Trainer writes it last
        with contextlib.suppress(ValueError):
            by_step[json.loads(file.read_bytes())["global_step"]] = str(file.parent)
    return by_step[max(by_step)] if by_step else None


def _schedulers_of(lr_scheduler: Any) -> list[LRScheduler]:
    scheduler = getattr(lr_scheduler, "scheduler", lr_scheduler)  # Accelerate wraps it
    return [scheduler] if scheduler and not isinstance(scheduler, ReduceLROnPlateau) else []


def _follow_run_in_trainer(training: _Training, state: Any, lr_scheduler: Any) -> None:
    state.global_step = training.follow_run(_schedulers_of(lr_scheduler))


def _take_over_flow(training: _Training, flow: Any) -> None:
    """Makes the Trainer's DefaultFlowCallback log, evaluate, save and end by the step of an elastic run.

    That callback comes first, so all others see the step of the run too.
    """
    original = flow.on_step_end

    def on_step_end(args: Any, state: Any, control: Any, **others: Any) -> None:
        _follow_run_in_trainer(training, state, others.get("lr_scheduler"))
        original(args, state, control, **others)
        is_due = training.has_passed_multiple_of
        may_evaluate = args.eval_strategy == "steps" and args.eval_delay <= state.global_step
        control.should_log |= args.logging_strategy == "steps" and is_due(state.logging_steps)
        control.should_evaluate |= may_evaluate and is_due(state.eval_steps)
        control.should_save |= args.save_strategy == "steps" and is_due(state.save_steps)

    training.replace(flow, "on_step_end", on_step_end)


def _take_over_notice(training: _Training, jit: Any) -> None:
    """Makes the callback of enable_jit_checkpoint ask for an ordinary checkpoint at the end of the step.

    By itself, that callback saves in the middle of a step, without the state of tutti, and on each rank of a
    site at another moment.
    """
    has_notice = False

    def on_step_end(args: Any, state: Any, control: Any, **_: object) -> None:
        nonlocal has_notice
        has_notice = training.has_notice(jit.jit_manager.is_checkpoint_requested)
        if has_notice:
            jit.jit_manager.is_checkpoint_requested = False
            control.should_save = control.should_training_stop = True
            control.should_evaluate = False  # the machine has only seconds left

    def on_epoch_end(args: Any, state: Any, control: Any, **_: object) -> None:
        if has_notice:
            control.should_save = control.should_evaluate = False

    for event in ("on_step_begin", "on_pre_optimizer_step"):
        training.replace(jit, event, lambda *_, **__: None)
    training.replace(jit, "on_step_end", on_step_end)
    training.replace(jit, "on_epoch_end", on_epoch_end)


def _take_over_log(training: _Training, trainer: Any, is_elastic: bool) -> None:
    original = trainer.log
    logged_step = trainer.state.global_step
    logged_own_steps = 0

    def log(logs: dict[str, float], *arguments: object, **keywords: object) -> object:
        nonlocal logged_step, logged_own_steps
        if "loss" in logs:
            logs = {**logs, **training.metrics()}
            own_steps = training.own_steps - logged_own_steps
            if is_elastic and trainer.control.should_log and own_steps > 0:
                # The Trainer has divided the sum of this member's losses by the steps of the run.
                logs["loss"] *= (trainer.state.global_step - logged_step) / own_steps
                logged_step = trainer.state.global_step
                logged_own_steps = training.own_steps
        return original(logs, *arguments, **keywords)

    training.replace(trainer, "log", log)


def _adapt_trainer(training: _Training, trainer: Any, args: Any, is_elastic: bool) -> None:
    """Replaces methods and settings of the Trainer until the run ends."""
    from transformers import DefaultFlowCallback

    for callback in trainer.callback_handler.callbacks if is_elastic else ():
        if isinstance(callback, DefaultFlowCallback):
            _take_over_flow(training, callback)
        elif getattr(callback, "jit_manager", None):
            _take_over_notice(training, callback)
    has_local_steps = args.world_size > 1 and not training.is_bulk_synchronous and not is_elastic
    if args.average_tokens_across_devices and has_local_steps:
        training.replace(args, "average_tokens_across_devices", False)
        warnings.warn(
            "tutti: average_tokens_across_devices is off during training, since it would make the replicas "
            "wait for each other in every step; set it to False to confirm that",
            stacklevel=1,
        )
    if args.save_on_each_node:
        # Transformers 5 would write the weights only on rank 0, so that other hosts could not resume.
        training.replace(trainer.model, "should_save_on_this_rank", lambda is_main_process: is_main_process)
    training.wrap(trainer, "evaluate", training.evaluating)
    training.wrap(trainer, "predict", training.evaluating)
    training.wrap(trainer, "save_model", training.saving)
    training.wrap(trainer, "_save_checkpoint", functools.partial(_saving_state_first, training, trainer))
    _take_over_log(training, trainer, is_elastic)


def trainer_callback(method: Method | str, codec: Codec | str | None = None, **options: Any) -> Any:
    """Returns a callback for the Hugging Face Trainer.

    The callback passes its arguments to `synchronize()`, and keeps the result in `sync`.

    Evaluations use the averaged model, and so does a checkpoint of the same step. Other checkpoints have the
    model of replica 0. Each rank adds its `sync.state_dict()` to the checkpoint folder, so a resumed run is
    bit-identical to an uninterrupted one. The logs get `tutti/sent_bytes` and `tutti/waiting_seconds`, the
    totals of the logging rank. In a single process, the callback does nothing.

    With a `Membership` as `across=`, start each site separately, with its own `output_dir`. The Trainer's
    step, learning rate and checkpoints then follow the run's step, and each start of a member shuffles the
    data in a new order, whatever the seed. A member whose Trainer stops early leaves the run, as after
    SIGTERM with `enable_jit_checkpoint`. A failed step still consumes its batch, so if the last epoch has
    none to spare, the run stops that many steps early.
    """
    import transformers

    is_elastic = isinstance(options.get("across"), Membership)

    class TuttiCallback(transformers.TrainerCallback):
        sync: Synchronizer | None = None
        _training: _Training | None = None

        def on_train_begin(
            self,
            args: Any,
            state: Any,
            control: Any,
            optimizer: Any = None,
            lr_scheduler: Any = None,
            train_dataloader: Any = None,
            **_: object,
        ) -> None:
            if self._training:  # an earlier train() has ended with an exception
                self._training.close()
                self._training = None
            if not distributed.is_initialized() and not is_elastic:
                return
            if is_elastic and args.load_best_model_at_end:
                raise ValueError(
                    "trainer_callback: load_best_model_at_end cannot be used with a membership, since each "
                    "process has other checkpoints; load the best one of a single process after training"
                )
            trainer, checkpoint = _calling_trainer(transformers.Trainer)
            self._training = _Training(
                "Trainer",
                trainer.model_wrapped,
                optimizer,
                first_step=state.global_step,
                last_step=state.max_steps,
                saved=_load_state(checkpoint) if checkpoint else None,
                arguments={"method": method, "codec": codec, **options},
                scales_loss=trainer.accelerator.scaler is not None,
                schedulers=_schedulers_of(lr_scheduler),
            )
            self.sync = self._training.sync
            _adapt_trainer(self._training, trainer, args, is_elastic)
            if is_elastic:
                _follow_run_in_trainer(self._training, state, lr_scheduler)
                reshuffle(train_dataloader)
                if state.global_step >= state.max_steps:  # the Trainer would look only after one more step
                    control.should_training_stop = True
                    self._training.replace(trainer, "get_batch_samples", lambda *_: ([], None))

        def on_step_begin(self, args: Any, state: Any, control: Any, **_: object) -> None:
            if self._training:
                self._training.begin_step()

        def on_step_end(self, args: Any, state: Any, control: Any, **others: object) -> None:
            if not self._training:
                return
            if not is_elastic:
                self._training.end_step(state.global_step)
            elif state.global_step != self._training.sync.step:  # the program has its own flow callback
                _follow_run_in_trainer(self._training, state, others.get("lr_scheduler"))
            if self._training.sync.is_stopped:
                control.should_save = control.should_training_stop = True

        def on_epoch_end(self, args: Any, state: Any, control: Any, **_: object) -> None:
            if not is_elastic or not self._training:
                return
            is_out_of_data = state.epoch >= state.num_train_epochs and not control.should_training_stop
            if self._training.own_steps == 0:
                control.should_save = False  # that would write over the checkpoint that was loaded
            elif is_out_of_data and args.save_strategy != "no":
                control.should_save = True  # the Trainer's own last save comes only at max_steps

        def on_train_end(self, args: Any, state: Any, control: Any, **_: object) -> None:
            if not self._training:
                return
            # This keeps the best model, which the Trainer has loaded already.
            self._training.end(is_early=control.should_training_stop and state.global_step < state.max_steps)
            step = self._training.sync.step
            if is_elastic and step < state.max_steps and state.epoch >= state.num_train_epochs:
                warnings.warn(
                    f"tutti: the run ends after step {step} of {state.max_steps}, since failed steps have "
                    "used up batches of the last epoch",
                    stacklevel=2,
                )
            self._training.close()
            self._training = None

    return TuttiCallback()


# ---- Lightning


@contextlib.contextmanager
def _saving_after_stop(training: _Training, trainer: Any) -> Iterator[None]:
    """Saves a checkpoint after request_stop(), under a name that fit(ckpt_path="last") finds."""
    yield
    if training.sync.is_stopped:
        checkpoints = trainer.checkpoint_callback
        name = f"{checkpoints.CHECKPOINT_NAME_LAST}-{trainer.global_step}"
        trainer.save_checkpoint(checkpoints.format_checkpoint_name({}, name))


def _adapt_lightning(training: _Training, trainer: Any) -> None:
    """Replaces methods of Lightning's Trainer until the run ends."""
    from lightning.pytorch import callbacks

    loop = trainer.fit_loop.epoch_loop
    if any(isinstance(each, getattr(callbacks, "WeightAveraging", ())) for each in trainer.callbacks):
        # That callback swaps in each rank's own average of weights, whose mean must be evaluated.
        training.evaluate_between(loop.val_loop, "on_run_start", "on_run_end")
    else:
        training.wrap(loop.val_loop, "run", training.evaluating)
    training.wrap(trainer, "save_checkpoint", training.saving)
    if isinstance(trainer.checkpoint_callback, callbacks.ModelCheckpoint):
        # Lightning calls a ModelCheckpoint last, when the other callbacks have completed the step.
        saving = functools.partial(_saving_after_stop, training, trainer)
        training.wrap(trainer.checkpoint_callback, "on_train_batch_end", saving)
    if not training.is_bulk_synchronous and hasattr(loop, "_broadcast_sigterm_tensor"):
        training.only_after_exchanges(loop, "_broadcast_sigterm_tensor")


def _call_after_all_callbacks(trainer: Any, function: Callable[[], None]) -> None:
    """Calls a function at the end of training, where Lightning calls the strategy after all callbacks."""
    strategy = trainer.strategy
    original = strategy.on_train_end

    def call_both() -> None:
        vars(strategy).pop("on_train_end", None)
        function()
        original()

    strategy.on_train_end = call_both


def lightning_callback(method: Method | str, codec: Codec | str | None = None, **options: Any) -> Any:
    """Returns a callback for Lightning. It works like `trainer_callback()`, but only in a fixed job.

    A Lightning checkpoint is a single file that rank 0 writes. It gets the step and the outer optimizer, and
    nothing crosses the link for it. So all replicas resume from its model and optimizer, and not bit for bit.

    After `sync.request_stop()`, the callback saves `last-STEP.ckpt` in the folder of the first
    `ModelCheckpoint`. Resume from it with `fit(ckpt_path="last")`.

    Lightning broadcasts before every batch whether rank 0 has received SIGTERM. With local steps, it does so
    only after each exchange.

    Raises:
        ValueError: If `across=` is a `Membership`.
    """
    if isinstance(options.get("across"), Membership):
        raise ValueError(
            "lightning_callback: across= cannot be a Membership, since Lightning has no public way to follow "
            "the steps of an elastic run; use trainer_callback() with the Hugging Face Trainer, or "
            "synchronize() in your own training loop, or leave out across= for a fixed job"
        )
    import lightning.pytorch as lightning

    class TuttiCallback(lightning.Callback):
        sync: Synchronizer | None = None
        _training: _Training | None = None
        _saved: StateDict | None = None  # from the loaded checkpoint, until training starts

        def on_load_checkpoint(self, trainer: Any, module: Any, checkpoint: StateDict) -> None:
            self._saved = checkpoint.get("tutti")

        def on_train_start(self, trainer: Any, module: Any) -> None:
            if not distributed.is_initialized():
                return
            if len(trainer.optimizers) != 1:
                raise ValueError(
                    "tutti needs one optimizer to count steps by, but the module has "
                    f"{len(trainer.optimizers)}"
                )
            last_step = trainer.estimated_stepping_batches
            self._training = _Training(
                "Lightning",
                trainer.strategy.model,
                trainer.optimizers[0],
                first_step=trainer.global_step,
                last_step=int(last_step) if math.isfinite(last_step) else 0,
                saved=self._saved,
                arguments={"method": method, "codec": codec, **options},
                scales_loss=getattr(trainer.precision_plugin, "scaler", None) is not None,
            )
            self.sync = self._training.sync
            self._saved = None
            _adapt_lightning(self._training, trainer)

        def on_train_batch_start(self, trainer: Any, module: Any, *_: object) -> None:
            if self._training:
                self._training.begin_step()

        def on_train_batch_end(self, trainer: Any, module: Any, *_: object) -> None:
            if not self._training:
                return
            self._training.end_step(trainer.global_step)
            if self._training.sync.is_stopped:
                trainer.should_stop = True
                self._training.replace(trainer.fit_loop, "min_epochs", None)
                self._training.replace(trainer.fit_loop.epoch_loop, "min_steps", None)
            metrics = {name: float(value) for name, value in self._training.metrics().items()}
            module.log_dict(metrics, batch_size=1)

        def on_save_checkpoint(self, trainer: Any, module: Any, checkpoint: StateDict) -> None:
            if self._training:
                checkpoint["tutti"] = self._training.state_of_first_replica()

        def on_train_end(self, trainer: Any, module: Any) -> None:
            if not self._training:
                return
            training = self._training
            self._training = None
            training.end()
            training.close()
            # A later callback may put each rank's own average of weights into the model.
            _call_after_all_callbacks(trainer, training.keep_replicas_equal())

        def on_exception(self, trainer: Any, module: Any, exception: BaseException) -> None:
            training = self._training
            self._training = None
            if training:
                training.close()

    return TuttiCallback()
