"""The callback for the Trainer of Hugging Face."""

import contextlib
import functools
import inspect
import itertools
import json
import os
import pathlib
import shutil
import uuid
import warnings
from collections.abc import Iterator
from typing import Any

import torch
from torch import distributed
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from .._sync.shards import merged_shards
from .._sync.shuffling import reshuffle
from .._sync.state_format import Header, StateDict
from ..membership import Membership
from ..settings import Codec, Method
from ..synchronizer import Synchronizer
from .training import Training

_REPLACED = "_replaced-"  # begins the name of a checkpoint while another one of the same step is written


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


def _saves_between_steps(trainer: Any) -> bool:
    """Whether all ranks are saving a checkpoint that can be resumed. Otherwise a step may be under way."""
    return trainer.control.should_save and not trainer.args.save_only_model


@contextlib.contextmanager
def _saving_checkpoint(training: Training, trainer: Any) -> Iterator[None]:
    """Adds this rank's state to a checkpoint, and keeps the Trainer from writing over a complete one.

    By the time of on_save(), the checkpoint would look complete, and older ones would be deleted.
    """
    if not _saves_between_steps(trainer):
        yield
        return
    checkpoint = pathlib.Path(trainer.args.output_dir, f"checkpoint-{trainer.state.global_step}")
    # A step can be saved twice, such as at a stop and at the end of its epoch.
    if trainer.args.should_save and (checkpoint / "trainer_state.json").exists():
        with contextlib.suppress(FileNotFoundError):  # another node has moved it
            checkpoint.rename(checkpoint.with_name(f"{_REPLACED}{uuid.uuid4().hex}-{checkpoint.name}"))
    trainer.accelerator.wait_for_everyone()
    checkpoint.mkdir(parents=True, exist_ok=True)
    torch.save(training.sync.state_dict(), _state_file(str(checkpoint)))
    yield
    if trainer.args.should_save:
        _remove_replaced(checkpoint)


def _remove_replaced(checkpoint: pathlib.Path) -> None:
    """Deletes the checkpoints that were set aside, except for files that the program has added to them."""
    for replaced in checkpoint.parent.glob(f"{_REPLACED}*"):
        for file in replaced.glob("*") if replaced.name.endswith(checkpoint.name) else ():
            with contextlib.suppress(FileNotFoundError):  # another node does the same
                if not (checkpoint / file.name).exists():
                    file.rename(checkpoint / file.name)
        shutil.rmtree(replaced, ignore_errors=True)


@contextlib.contextmanager
def _saving_last_file_of_rank(trainer: Any) -> Iterator[None]:
    """The Trainer would complete a checkpoint, and delete older ones, while other ranks are still writing."""
    yield
    if _saves_between_steps(trainer):
        trainer.accelerator.wait_for_everyone()


def _with_all_shards(state: StateDict, checkpoint: str) -> StateDict:
    """Adds the other shards of the outer optimizer to a rank's state, since this job may have other rows."""
    ranks = Header.of(state).ranks_per_replica() if "run" in state else 1
    if ranks == 1 or not any(state["outer optimizer"].values()):
        return state

    def keys_of(outer: StateDict) -> frozenset[str]:
        return frozenset(itertools.chain.from_iterable(outer.values()))

    found = {keys_of(state["outer optimizer"]): state["outer optimizer"]}
    # A node may have only some of the files. Those with low numbers usually belong to one replica.
    files = pathlib.Path(checkpoint).glob("tutti_rank_*.pt")
    for file in sorted(files, key=lambda each: (len(each.name), each.name)):
        other = torch.load(file, map_location="cpu", mmap=True)
        if all(other.get(key) == state[key] for key in ("step", "run")):  # or it is left from another run
            found.setdefault(keys_of(other["outer optimizer"]), other["outer optimizer"])
        if len(found) == ranks:
            break
    return state | {"outer optimizer": merged_shards(found.values())}


def _load_state(checkpoint: str) -> StateDict | None:
    """A rank that the saved job did not have takes the step and the outer optimizer from rank 0's file.

    If that job had more ranks, the present ones share the further files, for the residuals of a codec.
    """
    own = _state_file(checkpoint)
    if os.path.exists(own):
        state = torch.load(own, map_location="cpu")
        if distributed.is_initialized():
            ranks = itertools.count(distributed.get_rank(), distributed.get_world_size())
            files = (_state_file(checkpoint, rank) for rank in itertools.islice(ranks, 1, None))
            for file in itertools.takewhile(os.path.exists, files):
                state = torch.load(file, map_location="cpu", mmap=True) | state
        return _with_all_shards(state, checkpoint)
    first = _state_file(checkpoint, rank=0)
    if not os.path.exists(first):
        return None
    warnings.warn(
        f"tutti: {own} does not exist, so this rank continues from the averaged model. That is expected if "
        "the job has more ranks than before; otherwise an earlier checkpoint may be complete",
        stacklevel=1,
    )
    return _with_all_shards(torch.load(first, map_location="cpu"), checkpoint)


def last_checkpoint(folder: str | os.PathLike) -> str | None:
    """Returns the path of the newest complete checkpoint of a Hugging Face Trainer, or None.

    Pass the result to `trainer.train()`. The Trainer's own search can pick a partly written checkpoint, and
    then fails at every restart.

    Args:
        folder: The `output_dir` of the Trainer.
    """
    by_step = {}
    for name in (f"{_REPLACED}*", "checkpoint-*"):
        for file in pathlib.Path(folder).glob(f"{name}/trainer_state.json"):  # the Trainer writes it last
            with contextlib.suppress(ValueError):
                by_step[json.loads(file.read_bytes())["global_step"]] = str(file.parent)
    return by_step[max(by_step)] if by_step else None


def _schedulers_of(lr_scheduler: Any) -> list[LRScheduler]:
    scheduler = getattr(lr_scheduler, "scheduler", lr_scheduler)  # Accelerate wraps it
    return [scheduler] if scheduler and not isinstance(scheduler, ReduceLROnPlateau) else []


def _follow_run_in_trainer(training: Training, state: Any, lr_scheduler: Any) -> None:
    state.global_step = training.follow_run(_schedulers_of(lr_scheduler))


def _take_over_flow(training: Training, flow: Any) -> None:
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


def _take_over_notice(training: Training, jit: Any) -> None:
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
    training.sync._steps.leave_wait_if(lambda: jit.jit_manager.is_checkpoint_requested)
    training.replace(jit, "on_step_end", on_step_end)
    training.replace(jit, "on_epoch_end", on_epoch_end)


def _take_over_log(training: Training, trainer: Any, is_elastic: bool) -> None:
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


def _adapt_trainer(training: Training, trainer: Any, args: Any, is_elastic: bool) -> None:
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
    training.wrap(trainer, "_save_checkpoint", functools.partial(_saving_checkpoint, training, trainer))
    training.wrap(trainer, "_save_rng_state", functools.partial(_saving_last_file_of_rank, trainer))
    _take_over_log(training, trainer, is_elastic)


def trainer_callback(method: Method | str, codec: Codec | str | None = None, **options: Any) -> Any:
    """Returns a callback that adds `synchronize()` to a Hugging Face Trainer.

    When training begins, the callback passes its arguments and the Trainer's number of steps to
    `synchronize()`, and stores the result in its attribute `sync`. Without a process group or a `Membership`,
    the callback does nothing.

    Evaluations use the averaged model, and so does a checkpoint that is saved in the same step. Other
    checkpoints contain the model of replica 0. Each rank adds its `sync.state_dict()` to the checkpoint
    directory, so that it can resume exactly where it stopped. The Trainer's logs gain `tutti/sent_bytes` and
    `tutti/waiting_seconds`, which are totals of the logging rank.

    For elastic training, pass a `Membership` as `across=`, and start each worker separately with its own
    `output_dir`. The Trainer's step count, learning rate and checkpoints then follow the step of the run.
    Each time a worker starts, it shuffles the data in a new order, regardless of the seed. A worker leaves
    the run if its Trainer stops early, for example after SIGTERM with `enable_jit_checkpoint`. The batch of
    a failed step is not retried, so the data can run out before `max_steps`.

    Raises:
        ValueError: When training begins, if a non-elastic run uses a method in which ranks skip steps, or if
            an elastic run uses `load_best_model_at_end`.
    """
    import transformers

    is_elastic = isinstance(options.get("across"), Membership)

    class TuttiCallback(transformers.TrainerCallback):
        sync: Synchronizer | None = None
        _training: Training | None = None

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
            self._training = Training(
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
                # The Trainer would check for the end only after one more step.
                if state.global_step >= state.max_steps or self.sync.is_stopped:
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
