"""The hooks through which a program's backward(), optimizer.step() and scaler.update() answer the requests of the engine."""

import functools
import sys
import warnings

import torch
from torch import distributed

from .._model import optimizers
from .._model.bypass import keep_gradients_in_replica
from .site import GradientAveraging
from .steps import Phase


def _running_steps():
    """Counts the calls of step() with hooks on this thread's stack."""
    frame, count = sys._getframe(), 0
    while frame := frame.f_back:
        count += (
            frame.f_code.co_name == "wrapper"
            and frame.f_globals.get("__name__") == torch.optim.Optimizer.__module__
        )
    return count


class Hooks:
    """Everything that happens within a step."""

    def __init__(self, run, steps, lifecycle, gradients, checks, loads):
        self._has_evaluated = False
        self._run, self._replica, self._steps, self._lifecycle = run, run.replica, steps, lifecycle
        self._gradients, self._checks, self._loads = gradients, checks, loads
        self._depth = 0  # of calls of step(), which a subclass of an optimizer may nest
        self._steps_on_stack = (
            0  # in the outermost of them, which may be called by the step of another optimizer
        )
        self._request_of_step = None  # the request that it answers
        self._is_empty_step = False  # whether it only creates the optimizer's state
        self.steps_of_program = self._steps_at_scaler = 0
        self._handles = keep_gradients_in_replica(run.parallelism, run.replica.parameters, self)
        if run.site and run.parallelism.is_plain():
            self._handles.append(GradientAveraging(run.site, run.replica.parameters))
        for each in run.replica.optimizers:
            self._handles += [
                each.register_step_pre_hook(self._before_step),
                each.register_step_post_hook(self._after_step),
            ]
        if run.scaler:
            run.scaler.update = functools.partial(self._update_scaler, run.scaler.update)

    def remove(self):
        for handle in self._handles:
            handle.remove()
        if self._run.scaler:
            del self._run.scaler.update

    # ---- Backward, if DDP or HSDP would have averaged the gradients in it; see bypass.py. In rounds it stays local, so that clipping sees
    # one gradient, as it does in a plain module.

    def after_evaluation(self):
        """DDP would have given all ranks the statistics of rank 0."""
        run = self._run
        if self._has_evaluated or self.steps_of_program == 0 or self._steps.phase is Phase.COMMON:
            return
        self._has_evaluated = True
        if not run.traits.is_bulk_synchronous or not run.parallelism.ddp.broadcast_buffers:
            return
        changed = self._replica.buffer_kinds.statistics.intersection(self._replica.changed_names())
        layers = [run.parallelism.module.get_submodule(name.rpartition(".")[0]) for name in changed]
        if not all(isinstance(each, torch.nn.SyncBatchNorm) for each in layers):
            warnings.warn(
                "synchronize: unlike with DDP, each rank evaluates with its own "
                "statistics of batch normalization, so decisions such as early stopping "
                "may differ; evaluate in `with sync.averaged_model():`",
                stacklevel=1,
            )

    def wants_backward(self):
        if not self._run.traits.is_lockstep or self._steps.phase is Phase.COMMON:
            return False
        return self._steps.phase is not Phase.COMPUTING or self._steps.request.shares_gradient

    def begin_backward(self, overlaps):
        """Returns whether end_backward() must follow. If it `overlaps`, write_gradient() must be called for each gradient."""
        if (
            self._steps.phase is Phase.UPDATING
            and not self._steps.stepped
            and not self._run.scaler
            and self.steps_of_program < 2
        ):
            warnings.warn(
                "synchronize: each backward pass exchanges the gradients, and this step has several; run all but the last under DDP's "
                "no_sync(), or with set_requires_gradient_sync(False) of FSDP2",
                stacklevel=1,
            )
        with self._replica.keeping_buffers():
            self._steps.complete_update(counts=self._has_failed_step())
        self._lifecycle.open_request(has_computed=True)
        if self._steps.request.shares_gradient and overlaps:
            self._gradients.begin_backward()
        return self._steps.request.shares_gradient

    def write_gradient(self, number):
        self._gradients.write_early(number)

    def end_backward(self):
        self._gradients.write_all()
        if self._steps.submit_gradient():
            self._gradients.read()

    # ---- The optimizers and the scaler

    def _with_gradient(self, optimizer):
        """Submits the gradient unless backward has done so, and prepares the optimizer's step."""
        if self._steps.phase is Phase.DROPPED:  # by an earlier optimizer of this step
            return
        joins = self._run.membership and self._steps.phase in (Phase.WAITING, Phase.JOINING)
        self._lifecycle.open_request(has_computed=True)
        self._loads.before_step()
        if not self._steps.request:
            raise distributed.DistBackendError(
                f"synchronize: other processes have ended the run after step {self._run.step()}; call "
                "finish(), and end the loop by sync.step instead of by the data"
            )
        if joins:  # no hook has seen the forward pass, so the gradient belongs to the model from before
            self._steps.drop_step()
        elif self._steps.phase is Phase.COMPUTING:
            if self._steps.request.shares_gradient:
                self._checks.before_exchange_in_step(optimizer)
                self._gradients.unscale(optimizer)
                self._gradients.write_all()
            if self._steps.submit_gradient():
                self._gradients.read()
        elif self._steps.request.shares_gradient:
            self._checks.before_common_step(optimizer)
        if self._steps.phase is not Phase.DROPPED:
            self._steps.prepare_update(has_contributed=True)
        self._request_of_step = self._steps.request

    def _has_failed_step(self):
        """Whether step() has raised an exception for the open request, so that its post-hook never ran."""
        return self._depth > 0 and self._steps.request is self._request_of_step

    def _before_step(self, optimizer, arguments, keywords):
        if self._steps.takes_own_step:
            return None
        if self._depth > 0 and _running_steps() > self._steps_on_stack:
            self._depth += 1
            return None
        if self._has_failed_step():
            self._steps.complete_update(counts=True)
        self._depth, self._steps_on_stack, self._request_of_step = 1, _running_steps(), None
        closure = arguments[1] if len(arguments) > 1 else keywords.get("closure")
        self._is_empty_step = closure is None and optimizers.is_empty_step(optimizer)
        if self._is_empty_step:
            return None
        self._steps.require_training("optimizer.step()")
        self._checks.before_step()
        if closure is None:
            return self._with_gradient(optimizer)
        self._lifecycle.open_request()
        return arguments[:1], {
            **keywords,
            "closure": functools.partial(self._run_closure, optimizer, closure, []),
        }

    def _run_closure(self, optimizer, closure, calls):
        if calls and self._steps.request.shares_gradient:
            raise ValueError(
                f"synchronize: {type(optimizer).__name__} computes several gradients in a step, but {self._run.method!r} averages "
                "one; use local"
            )
        calls.append(None)
        self._checks.before_step()
        loss = closure()
        self._with_gradient(optimizer)
        return loss

    def _after_step(self, optimizer, *_):
        if self._steps.takes_own_step:
            return
        self._depth -= 1
        if self._depth > 0 or self._is_empty_step:
            return
        self._steps.stepped.add(optimizer)
        if waiting := [each for each in self._replica.optimizers if each not in self._steps.stepped]:
            self._checks.after_part_of_step(waiting)
            return
        self._gradients.use_own_settings()
        if getattr(optimizer, "found_inf", None) is not None and not self._run.traits.is_lockstep:
            optimizer.grad_scale, optimizer.found_inf = (
                None,
                None,
            )  # for the steps with gradients of other ranks
        self.steps_of_program += 1
        if not self._run.parallelism.ddp:  # DDP does this in its next forward pass
            self._run.timed(self._replica.buffer_kinds.copy_inside_replica)
        self._checks.after_step()
        self._steps.end_step()

    def _update_scaler(self, update, *arguments, **keywords):
        update(*arguments, **keywords)
        if self._steps_at_scaler == self.steps_of_program:
            self._steps.skip_step()
        self._steps_at_scaler = self.steps_of_program
