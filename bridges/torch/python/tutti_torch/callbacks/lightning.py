"""The callback for Lightning."""

import contextlib
import functools
import math
import pathlib
from collections.abc import Callable, Iterator
from typing import Any

from torch import distributed

from .._backend.values import short_hash
from .._sync.state_format import StateDict
from ..membership import Membership
from ..settings import Codec, Method
from ..synchronizer import Synchronizer
from .training import Training


@contextlib.contextmanager
def _saving_after_stop(training: Training, trainer: Any) -> Iterator[None]:
    """Saves a checkpoint after request_stop(), under a name that fit(ckpt_path="last") finds."""
    yield
    if training.sync.is_stopped:
        checkpoints = trainer.checkpoint_callback
        name = f"{checkpoints.CHECKPOINT_NAME_LAST}-{trainer.global_step}"
        trainer.save_checkpoint(checkpoints.format_checkpoint_name({}, name))


def _save_atomically(save: Callable[..., None], checkpoint: StateDict, path: Any, **options: object) -> None:
    """Lightning moves a file from the temporary directory, which on another file system is a slow copy."""
    if "://" in str(path):  # not a local file
        save(checkpoint, path, **options)
    else:
        target = pathlib.Path(path).expanduser()
        # Lightning would take a leftover with a similar name for a checkpoint.
        temporary = target.with_name(f".{short_hash(target.name)}.partial")
        save(checkpoint, temporary, **options)
        temporary.replace(target)


def _adapt_lightning(training: Training, trainer: Any) -> None:
    """Replaces methods of Lightning's Trainer until the run ends."""
    from lightning.pytorch import callbacks, plugins

    loop = trainer.fit_loop.epoch_loop
    if any(isinstance(each, getattr(callbacks, "WeightAveraging", ())) for each in trainer.callbacks):
        # That callback swaps in each rank's own average of weights, whose mean must be evaluated.
        training.evaluate_between(loop.val_loop, "on_run_start", "on_run_end")
    else:
        training.wrap(loop.val_loop, "run", training.evaluating)
    training.wrap(trainer, "save_checkpoint", training.saving)
    writer = trainer.strategy.checkpoint_io
    if type(writer) is plugins.TorchCheckpointIO:  # other plugins may write later, or elsewhere
        saving_file = functools.partial(_save_atomically, writer.save_checkpoint)
        training.replace(writer, "save_checkpoint", saving_file)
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
    """Returns a callback that adds `synchronize()` to a Lightning Trainer.

    The callback takes the same arguments as `trainer_callback()`, and also evaluates the averaged model. It
    does not support elastic training, or modules with several optimizers.

    A Lightning checkpoint is a single file, which rank 0 writes. The callback adds the step count and the
    outer optimizer to that file. All replicas resume from the model and optimizer in the file, so a resumed
    run of local SGD is not bit-identical to an uninterrupted one.

    After `callback.sync.request_stop()`, the callback saves `last-STEP.ckpt` in the directory of the first
    `ModelCheckpoint`. Resume from that file with `fit(ckpt_path="last")`.

    Lightning normally checks for SIGTERM with a broadcast before every batch. In local SGD, the callback
    limits this check to once per exchange.

    Raises:
        ValueError: If `across=` is a `Membership`. When training begins, also if the module has several
            optimizers, or if the method lets ranks skip steps.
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
        _training: Training | None = None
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
            self._training = Training(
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
