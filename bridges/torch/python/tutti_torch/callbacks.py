"""Callbacks that call synchronize() for the Trainer of Hugging Face and for Lightning. Both packages are imported on first use.

Other callbacks may swap weights for an evaluation, as an EMA does, and the order of callbacks is the program's. So the averaged model is not
put in place by a callback, but by a wrapper around the framework's whole evaluation.
"""

import contextlib
import functools
import inspect
import math
import os
import warnings
from typing import Any

import torch
from torch import distributed

from ._backend.values import all_gather_values
from .membership import Membership
from .settings import Codec, Method
from .synchronizer import synchronize


class _Training:
    """What both callbacks do: one run of a framework that counts steps, evaluates and saves."""

    def __init__(self, framework, model, optimizer, schedulers, first_step, last_step, saved, arguments):
        """`saved` is from the checkpoint of `first_step`: a result of state_dict() or of state_of_first_replica(), or None."""
        self.sync = synchronize(model, optimizer, **{"steps": last_step, **arguments})
        self._run, self._undo, self._evaluated = self.sync._run, contextlib.ExitStack(), None
        if self._run.membership:
            self._run.newcomers.add_schedulers(
                [each for each in schedulers if each is not self._run.schedule.scheduler]
            )
        self.is_bulk_synchronous = self._run.traits.is_bulk_synchronous
        if self.sync.steps_differ and not self._run.membership:
            self.sync._leave()
            raise ValueError(
                f"{framework} has collectives of its own between steps, so it needs a method whose ranks take the same steps: "
                f"bsp, local without pace, auto:pace=off, selsync, easgd or gossip:wait=on, but not {self._run.method!r}"
            )
        if self.sync.steps_differ:
            self.sync._steps.skip_no_further_than(last_step)
        if first_step > 0 and not saved and not self.is_bulk_synchronous:
            warnings.warn(
                "tutti: the checkpoint has no state of tutti, so all replicas go on from its model, and the method's state begins "
                "anew",
                stacklevel=2,
            )
        if saved and "shards" in saved:
            inside = self._run.parallelism.inside
            saved = {
                **saved["state"],
                "outer optimizer": saved["shards"][(inside.rank() if inside else 0) % len(saved["shards"])],
            }
        if first_step > 0:
            self.sync.load_state_dict(saved or self.sync._state.at_step(first_step))
        # Uncompressed bsp has the result of the framework's DDP, which gives all ranks the buffers of the first before each forward pass.
        ddp = self._run.parallelism.ddp
        self._ddp = (
            ddp
            if ddp
            and self.is_bulk_synchronous
            and not self._run.codec
            and not self._run.parallelism.inside
            and not self._run.membership
            else None
        )
        if self._ddp:
            self._undo.callback(ddp.register_forward_pre_hook(self._before_forward_of_ddp).remove)

    @staticmethod
    def _before_forward_of_ddp(ddp, _):
        if ddp.will_sync_module_buffers():
            ddp._sync_buffers()
        ddp.require_forward_param_sync = torch.is_grad_enabled() and ddp.require_backward_grad_sync

    def _share_buffers(self):
        if self._ddp:
            self._ddp.require_forward_param_sync = True
            self._before_forward_of_ddp(self._ddp, None)

    def replace(self, owner, name, value):
        """Sets an attribute of the framework until the run ends."""
        if name in vars(owner):
            self._undo.callback(setattr, owner, name, vars(owner)[name])
        else:
            self._undo.callback(delattr, owner, name)
        setattr(owner, name, value)

    def wrap(self, owner, name, context):
        """Makes a method of the framework run in a context, until the run ends."""
        self.replace(owner, name, context()(getattr(owner, name)))

    @contextlib.contextmanager
    def evaluating(self, is_for_checkpoint=True):
        self._share_buffers()
        with self.sync.averaged_model():
            if is_for_checkpoint and not self.is_bulk_synchronous and not self._run.membership:
                self._evaluated = self._run.replica.snapshot()
            yield

    @contextlib.contextmanager
    def saving(self):
        """A checkpoint has the model that was evaluated in its step, so that the best one can be loaded. Any other has replica 0."""
        with self._run.replica.holding(self._evaluated) if self._evaluated else contextlib.nullcontext():
            yield

    def evaluate_between(self, owner, first, last):
        """Puts the averaged model in place after one method of the framework, and until another."""
        block, begin, end = (
            self._undo.enter_context(contextlib.ExitStack()),
            getattr(owner, first),
            getattr(owner, last),
        )

        def enter():
            begin()
            block.enter_context(self.evaluating(is_for_checkpoint=False))

        def leave():
            block.close()
            return end()

        self.replace(owner, first, enter)
        self.replace(owner, last, leave)

    def state_of_first_replica(self):
        """Returns the state without the parts of the ranks, and the outer optimizer of each rank of replica 0. Only they communicate."""
        state, inside = self.sync._lifecycle.state_dict(with_replica=False), self._run.parallelism.inside
        if self._run.membership:  # the first rank has all of it
            return state
        outer = state.pop("outer optimizer")
        return {
            "state": state,
            "shards": all_gather_values(outer, inside) if inside and self.sync.replica == 0 else [outer],
        }

    def only_after_exchanges(self, owner, name):
        """Makes a collective that the framework calls in every step run only when the replicas have just waited for each other anyway."""
        original, last = getattr(owner, name), None

        def occasionally():
            nonlocal last
            if last != (last := self.sync.statistics()["exchanges"]):
                original()

        self.replace(owner, name, occasionally)

    def follow_run(self, schedulers):
        """Returns the step of an elastic run, which can stall or jump, and brings the framework's schedulers to it."""
        step = self.sync.step
        self._run.newcomers.follow(schedulers, step)
        return step

    def begin_step(self):
        self._evaluated = None

    def end_step(self, step):
        """Counts a step that the framework's GradScaler has skipped on this rank."""
        if self.sync.step < step:
            self.sync._steps.skip_step()

    def metrics(self):
        statistics = self.sync.statistics()
        return {"tutti/sent_bytes": statistics["sent_bytes"], "tutti/waiting_seconds": statistics["seconds"]}

    def finish(self):
        self._share_buffers()
        self._evaluated = None
        self.sync.finish()

    def keep_replicas_equal(self):
        """Returns a function that gives all ranks the weights of replica 0, if the program has changed any since this call."""
        run, before = self._run, self._run.replica.sample()

        def repair():
            rows = run.gather_from_job([not run.replica.has_weights(before)])
            if not self.is_bulk_synchronous and any(flag for ranks in rows for (flag,) in ranks):
                weights = run.replica.weights()
                run.copy_from(0, [weights[name] for name in [*run.replica.trained, *run.replica.buffers()]])

        return repair

    def close(self):
        """Gives the framework its methods and settings back. Without finish(), it leaves the run."""
        self._undo.close()
        self.sync._leave()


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


def trainer_callback(method: Method | str, codec: Codec | str | None = None, **options: Any) -> Any:
    """Returns a callback for the Hugging Face Trainer. It passes its arguments to `synchronize()`, and keeps the result in `sync`.

    Evaluations use the averaged model, and so does a checkpoint of the same step. Other checkpoints have the model of replica 0. Each rank
    adds its `sync.state_dict()` to the checkpoint folder, so a resumed run is bit-identical to an uninterrupted one. The logs get
    `tutti/sent_bytes` and `tutti/waiting_seconds`, the totals of the logging rank. In a single process, the callback does nothing.

    With a `Membership` as `across=`, start each site separately, with its own `data_seed` and `output_dir`. The Trainer's step and
    learning rate then follow the run's step. A failed step still consumes its batch, so if the last epoch has none to spare, the run ends
    that many steps early.
    """
    import transformers

    is_elastic = isinstance(options.get("across"), Membership)

    def file_of(folder, rank=None):
        return os.path.join(
            folder,
            f"tutti_rank_{rank if rank is not None else distributed.get_rank() if distributed.is_initialized() else 0}.pt",
        )

    def load(checkpoint):
        """A rank that the saved job did not have takes the common part from the file of rank 0."""
        files = (
            [file for file in (file_of(checkpoint), file_of(checkpoint, 0)) if os.path.exists(file)]
            if checkpoint
            else []
        )
        if files and files[0] != file_of(checkpoint):
            warnings.warn(
                f"tutti: {file_of(checkpoint)} does not exist, so this rank continues from the averaged model. That is expected if the job "
                "has more ranks than before; otherwise an earlier checkpoint may be complete",
                stacklevel=1,
            )
        return torch.load(files[0], map_location="cpu") if files else None

    def schedulers_of(lr_scheduler):
        scheduler = getattr(lr_scheduler, "scheduler", lr_scheduler)  # Accelerate wraps it
        return (
            [scheduler]
            if scheduler and not isinstance(scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau)
            else []
        )

    def follow_run(training, state, control, lr_scheduler):
        step = training.follow_run(schedulers_of(lr_scheduler))
        if step != state.global_step:
            state.global_step, control.should_training_stop = step, step >= state.max_steps

    def log(training, original, logs, *arguments, **keywords):
        return original({**logs, **training.metrics()} if "loss" in logs else logs, *arguments, **keywords)

    class TuttiCallback(transformers.TrainerCallback):
        sync = _training = None

        def on_train_begin(self, args, state, control, optimizer=None, lr_scheduler=None, **_):
            if self._training:  # an earlier train() has ended with an exception
                self._training.close()
                self._training = None
            if not distributed.is_initialized() and not is_elastic:
                return
            if is_elastic and args.load_best_model_at_end:
                raise ValueError(
                    "trainer_callback: load_best_model_at_end cannot be used with a membership, since each process has other "
                    "checkpoints; load the best one of a single process after training"
                )
            trainer, checkpoint = _calling_trainer(transformers.Trainer)
            self._training = training = _Training(
                "Trainer",
                trainer.model_wrapped,
                optimizer,
                schedulers_of(lr_scheduler),
                state.global_step,
                state.max_steps,
                load(checkpoint),
                {"method": method, "codec": codec, **options},
            )
            self.sync = training.sync
            if (
                args.average_tokens_across_devices
                and args.world_size > 1
                and not training.is_bulk_synchronous
                and not is_elastic
            ):
                training.replace(args, "average_tokens_across_devices", False)
                warnings.warn(
                    "tutti: average_tokens_across_devices is off during training, since it would make the replicas wait for each other "
                    "in every step; set it to False to confirm that",
                    stacklevel=1,
                )
            if (
                args.save_on_each_node
            ):  # Transformers 5 would write the weights only on rank 0, so that other hosts could not resume
                training.replace(
                    trainer.model, "should_save_on_this_rank", lambda is_main_process: is_main_process
                )
            training.wrap(trainer, "evaluate", training.evaluating)
            training.wrap(trainer, "predict", training.evaluating)
            training.wrap(trainer, "save_model", training.saving)
            training.replace(trainer, "log", functools.partial(log, training, trainer.log))
            if is_elastic:
                follow_run(training, state, control, lr_scheduler)

        def on_step_begin(self, args, state, control, **_):
            if self._training:
                self._training.begin_step()

        def on_step_end(self, args, state, control, lr_scheduler=None, **_):
            if is_elastic:
                follow_run(self._training, state, control, lr_scheduler)
            elif self._training:
                self._training.end_step(state.global_step)

        def on_save(self, args, state, control, **_):
            if self._training and not args.save_only_model:
                file = file_of(os.path.join(args.output_dir, f"checkpoint-{state.global_step}"))
                os.makedirs(os.path.dirname(file), exist_ok=True)
                torch.save(self.sync.state_dict(), file + ".partial")
                os.replace(file + ".partial", file)

        def on_train_end(self, args, state, control, **_):
            if not self._training:
                return
            self._training.finish()  # it keeps the best model, which the Trainer has loaded already
            if is_elastic and self.sync.step < state.max_steps and state.epoch >= state.num_train_epochs:
                warnings.warn(
                    f"tutti: the run ends after step {self.sync.step} of {state.max_steps}, since failed steps have used up batches "
                    "of the last epoch",
                    stacklevel=2,
                )
            self._training.close()
            self._training = None

    return TuttiCallback()


def lightning_callback(method: Method | str, codec: Codec | str | None = None, **options: Any) -> Any:
    """Returns a callback for Lightning. Otherwise like `trainer_callback()`.

    A Lightning checkpoint is a single file that rank 0 writes. It gets the step and the outer optimizer, and nothing crosses the link for
    it. So all replicas resume from its model and optimizer, and not bit for bit.

    Lightning broadcasts before every batch whether rank 0 has received SIGTERM. With local steps, it does so only after each exchange.

    With a `Membership` as `across=`, give the Trainer `max_steps`. Its `global_step`, and schedulers with the interval "step", then follow
    the run.
    """
    import lightning.pytorch as lightning

    is_elastic = isinstance(options.get("across"), Membership)

    def follow_run(training, trainer):
        step = training.follow_run(
            [
                each.scheduler
                for each in trainer.lr_scheduler_configs
                if each.interval == "step" and each.frequency == 1
            ]
        )
        loop = trainer.fit_loop.epoch_loop
        is_automatic = trainer.lightning_module.automatic_optimization
        progress = (
            loop.automatic_optimization.optim_progress.optimizer.step
            if is_automatic
            else loop.manual_optimization.optim_step_progress
        )
        progress.total.completed = step  # this is global_step

    class TuttiCallback(lightning.Callback):
        sync = _training = _saved = None

        def on_load_checkpoint(self, trainer, module, checkpoint):
            self._saved = checkpoint.get("tutti")

        def on_train_start(self, trainer, module):
            if not distributed.is_initialized() and not is_elastic:
                return
            if is_elastic and trainer.max_steps < 0:
                raise ValueError(
                    "lightning_callback: with a membership, sites have different numbers of batches and epochs; give the Trainer "
                    "max_steps"
                )
            if len(trainer.optimizers) != 1:
                raise ValueError(
                    f"tutti needs one optimizer to count steps by, but the module has {len(trainer.optimizers)}"
                )
            last_step = trainer.max_steps if is_elastic else trainer.estimated_stepping_batches
            schedulers = [each.scheduler for each in trainer.lr_scheduler_configs]
            self._training = training = _Training(
                "Lightning",
                trainer.strategy.model,
                trainer.optimizers[0],
                schedulers,
                trainer.global_step,
                int(last_step) if math.isfinite(last_step) else 0,
                self._saved,
                {"method": method, "codec": codec, **options},
            )
            self.sync, self._saved = training.sync, None
            validation = trainer.fit_loop.epoch_loop.val_loop
            if any(
                isinstance(each, getattr(lightning.callbacks, "WeightAveraging", ()))
                for each in trainer.callbacks
            ):
                training.evaluate_between(
                    validation, "on_run_start", "on_run_end"
                )  # for the mean of the averages that it swaps in
            else:
                training.wrap(validation, "run", training.evaluating)
            training.wrap(trainer, "save_checkpoint", training.saving)
            if is_elastic:
                follow_run(training, trainer)
            elif not training.is_bulk_synchronous and hasattr(
                trainer.fit_loop.epoch_loop, "_broadcast_sigterm_tensor"
            ):
                training.only_after_exchanges(trainer.fit_loop.epoch_loop, "_broadcast_sigterm_tensor")

        def on_train_batch_start(self, trainer, module, *_):
            if self._training:
                self._training.begin_step()

        def on_train_batch_end(self, trainer, module, *_):
            if self._training:
                follow_run(self._training, trainer) if is_elastic else self._training.end_step(
                    trainer.global_step
                )
                module.log_dict(
                    {name: float(value) for name, value in self._training.metrics().items()}, batch_size=1
                )

        def on_save_checkpoint(self, trainer, module, checkpoint):
            if self._training:
                checkpoint["tutti"] = self._training.state_of_first_replica()

        def on_train_end(self, trainer, module):
            if not self._training:
                return
            training, self._training = self._training, None
            training.finish()
            training.close()
            # A later callback may put each rank's own average of weights into the model. The strategy is called last.
            repair, strategy, original = (
                training.keep_replicas_equal(),
                trainer.strategy,
                trainer.strategy.on_train_end,
            )

            def on_train_end():
                del strategy.on_train_end
                repair()
                original()

            strategy.on_train_end = on_train_end

        def on_exception(self, trainer, module, exception):
            if self._training:
                self._training.close()
                self._training = None

    return TuttiCallback()
