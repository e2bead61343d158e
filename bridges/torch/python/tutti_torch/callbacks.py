"""Callbacks that call synchronize() for the Trainer of Hugging Face and for Lightning. Both packages are imported on first use."""
import contextlib
import copy
import functools
import inspect
import math
import os
import warnings
from typing import Any

import torch
from torch import distributed

from .synchronization import synchronize
from .values import all_gather_values, differing_objects, fill_in_objects, gather_values, omit_objects


class _Training:
    """What both callbacks do: one run of a framework that counts steps, evaluates and saves."""

    def __init__(self, framework, model, optimizer, first_step, last_step, saved, arguments):
        """`saved` is this rank's result of own_state() at `first_step`, or None."""
        is_elastic = arguments.get("membership") is not None
        self._run = (0 if is_elastic else distributed.get_world_size(), arguments["method"], arguments["codec"])
        fits = saved is not None and saved["run"] == self._run
        if not (fits if is_elastic else all(all_gather_values(fits, distributed.group.WORLD))):
            saved = None
        self._module, self._optimizer = getattr(model, "module", model), optimizer
        # Without its state, the method counts from the checkpoint on. Processes of an elastic run may have different checkpoints.
        self._offset = saved["offset"] if saved else 0 if is_elastic else first_step
        self._common = contextlib.ExitStack()
        self.sync = synchronize(model, optimizer, steps=max(last_step - self._offset, 0), **arguments)
        if self.sync.steps_differ and not is_elastic:
            raise ValueError(f"{framework} has collectives of its own between steps, so it needs a method whose ranks take the same steps: "
                             f"bsp, local without pace, auto:pace=off, selsync, easgd or gossip:wait=on, but not {arguments['method']!r}")
        if saved:
            # The framework has loaded the state of rank 0, which supplies the objects that could not be sent to it.
            self._module.load_state_dict(fill_in_objects(saved["model"], self._module.state_dict()))
            optimizer.load_state_dict(fill_in_objects(saved["optimizer"], optimizer.state_dict()))
            scheduler = arguments.get("scheduler")
            self.sync.load_state_dict(fill_in_objects(saved["sync"], {"scheduler": scheduler and scheduler.state_dict()}))
        elif first_step > 0:
            warnings.warn("tutti: the checkpoint has no state for these ranks, this method and this codec, so training continues from its "
                          "common model", stacklevel=2)

    def end_step(self, step):
        """Counts a step that the framework's GradScaler has skipped on this rank."""
        if self.sync.step < step - self._offset:
            self.sync._skip_step()

    def use_common_model(self):
        self._common.enter_context(self.sync.common_model())

    def use_own_model(self):
        self._common.close()

    def own_state(self):
        self.use_own_model()
        return {"sync": self.sync.state_dict(), "model": self._module.state_dict(), "optimizer": self._optimizer.state_dict(),
                "offset": self._offset, "run": self._run}

    def finish(self):
        self.use_own_model()
        self.sync.finish()


def _calling_trainer(trainer_type):
    """Returns the Trainer that has called a callback, and the checkpoint that it resumes.

    Callbacks are given neither of them, nor the DistributedDataParallel that wraps the model, whose allreduce must be turned off.
    """
    trainer, checkpoint, frame = None, None, inspect.currentframe()
    while frame and not checkpoint:
        if isinstance(frame.f_locals.get("self"), trainer_type):
            trainer, checkpoint = frame.f_locals["self"], frame.f_locals.get("resume_from_checkpoint")
        frame = frame.f_back
    return trainer, checkpoint


def trainer_callback(method: str, codec: str | None = None, **options: Any) -> Any:
    """Returns a callback for the Hugging Face Trainer. It passes its arguments to `synchronize()`, and keeps the result in `sync`.

    Evaluations and checkpoints use the common model. Each rank also writes its own state to the checkpoint folder, so a resumed run is
    bit-identical to an uninterrupted one. In a single process, the callback does nothing.

    With `membership=`, start each process separately, with its own `data_seed` and `output_dir`. The Trainer's step and learning rate
    then follow the run's step. A failed step still consumes its batch, so if the last epoch has none to spare, the run ends that many
    steps early.
    """
    import transformers

    is_elastic = options.get("membership") is not None

    def own_file(folder):
        return os.path.join(folder, f"tutti_rank_{0 if is_elastic else distributed.get_rank()}.pt")

    def follow_run(step, state, control, lr_scheduler):
        if step == state.global_step:
            return
        state.global_step, control.should_training_stop = step, step >= state.max_steps
        scheduler = getattr(lr_scheduler, "scheduler", lr_scheduler)  # Accelerate wraps it
        if isinstance(scheduler, torch.optim.lr_scheduler.LambdaLR):  # as all that depend on the step are
            scheduler.last_epoch = step - 1
            scheduler.step()

    class LastCallback(transformers.TrainerCallback):
        """Any callback may ask for an evaluation or a checkpoint, so this one runs after all the others."""

        def __init__(self, training):
            self._training = training

        def on_step_end(self, args, state, control, **_):
            if control.should_evaluate or control.should_save:
                self._training.use_common_model()

        on_epoch_end = on_step_end

    class TuttiCallback(transformers.TrainerCallback):
        sync = _training = _handler = None

        def on_train_begin(self, args, state, control, optimizer=None, lr_scheduler=None, **_):
            if not distributed.is_initialized() and not is_elastic:
                return
            if is_elastic and args.load_best_model_at_end:
                raise ValueError("trainer_callback: load_best_model_at_end cannot be used with a membership, since each process has other "
                                 "checkpoints; load the best one of a single process after training")
            args.average_tokens_across_devices = False  # it is a collective in each step
            trainer, checkpoint = _calling_trainer(transformers.Trainer)
            is_saved = checkpoint and os.path.exists(own_file(checkpoint))
            saved = torch.load(own_file(checkpoint), map_location="cpu") if is_saved else None
            self._training = _Training("Trainer", trainer.model_wrapped, optimizer, state.global_step, state.max_steps, saved,
                                       {"method": method, "codec": codec, **options})
            self.sync = self._training.sync
            self._handler = trainer.callback_handler
            self._handler.callbacks = [*self._others(), LastCallback(self._training)]  # a new list, since the Trainer iterates over it
            if is_elastic:
                follow_run(self.sync.step, state, control, lr_scheduler)

        def _others(self):
            return [callback for callback in self._handler.callbacks if not isinstance(callback, LastCallback)]

        def on_step_begin(self, args, state, control, **_):
            if self._training:
                self._training.use_own_model()

        def on_step_end(self, args, state, control, lr_scheduler=None, **_):
            if is_elastic:
                follow_run(self.sync.step, state, control, lr_scheduler)
            elif self._training:
                self._training.end_step(state.global_step)

        def on_save(self, args, state, control, **_):
            if self._training:
                folder = os.path.join(args.output_dir, f"checkpoint-{state.global_step}")
                os.makedirs(folder, exist_ok=True)
                torch.save(self._training.own_state(), own_file(folder) + ".partial")
                os.replace(own_file(folder) + ".partial", own_file(folder))

        def on_train_end(self, args, state, control, model=None, **_):
            if not self._training:
                return
            # The Trainer has loaded the best model already.
            best = copy.deepcopy(model.state_dict()) if args.load_best_model_at_end and state.best_model_checkpoint else None
            self._training.finish()
            if is_elastic and self.sync.step < state.max_steps and state.epoch >= state.num_train_epochs:
                warnings.warn(f"tutti: the run ends after step {self.sync.step} of {state.max_steps}, since failed steps have used up batches "
                              "of the last epoch", stacklevel=2)
            self._training, self._handler.callbacks = None, self._others()
            if best:
                model.load_state_dict(best)

    return TuttiCallback()


def lightning_callback(method: str, codec: str | None = None, **options: Any) -> Any:
    """Returns a callback for Lightning's DDP strategy. Otherwise like `trainer_callback()`.

    A Lightning checkpoint is a single file, so all ranks send their state to rank 0 when one is saved.
    """
    if options.get("membership") is not None:
        raise ValueError("lightning_callback: Lightning counts steps by itself, so it cannot take a membership; use synchronize() in a "
                         "loop of your own, or trainer_callback()")
    import lightning.pytorch as lightning

    class TuttiCallback(lightning.Callback):
        sync = _training = _saved = None

        def on_load_checkpoint(self, trainer, module, checkpoint):
            states = checkpoint.get("tutti") or []
            self._saved = states[trainer.global_rank] if len(states) == trainer.world_size else None

        def on_train_start(self, trainer, module):
            if not distributed.is_initialized():
                return
            if len(trainer.optimizers) != 1:
                raise ValueError(f"tutti needs one optimizer to count steps by, but the module has {len(trainer.optimizers)}")
            last_step = trainer.estimated_stepping_batches
            self._training = _Training("Lightning", trainer.strategy.model, trainer.optimizers[0], trainer.global_step,
                                       int(last_step) if math.isfinite(last_step) else 0, self._saved,
                                       {"method": method, "codec": codec, **options})
            self.sync, self._saved = self._training.sync, None
            # For a checkpoint that has only weights, Lightning calls no callback.
            trainer.save_checkpoint = functools.partial(self._save_checkpoint, trainer.save_checkpoint)

        def _save_checkpoint(self, save, *arguments, **keywords):
            if self._training:
                self._training.use_common_model()
            save(*arguments, **keywords)

        def on_train_batch_start(self, trainer, module, *_):
            if self._training:
                self._training.use_own_model()

        def on_train_batch_end(self, trainer, module, *_):
            if self._training:
                self._training.end_step(trainer.global_step)

        def on_validation_start(self, trainer, module):
            if self._training:
                self._training.use_common_model()

        def on_save_checkpoint(self, trainer, module, checkpoint):
            if not self._training:
                return
            self._training.use_common_model()
            checkpoint["state_dict"] = copy.deepcopy(checkpoint["state_dict"])  # so far it refers to the parameters
            checkpoint["tutti"] = gather_values(omit_objects(self._training.own_state()), distributed.group.WORLD)
            if checkpoint["tutti"] and (paths := differing_objects(checkpoint["tutti"])):
                warnings.warn(f"tutti: ranks have different objects in their state, at {', '.join(paths)}, but a resumed run gives all of them "
                              "those of rank 0; keep such state in tensors, numbers, strings, lists and dictionaries", stacklevel=2)

        def on_train_end(self, trainer, module):
            if self._training:
                self._training.finish()
                self._training = None
                del trainer.save_checkpoint

    return TuttiCallback()
