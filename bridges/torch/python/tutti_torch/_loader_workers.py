"""Keeps the workers of a DataLoader alive after a preemption notice.

torchrun, Slurm and systemd send SIGTERM to all processes of a job. If a worker died of it, the training
process would get an exception instead of the time to save. So each DataLoader, also one that a framework has
created, gets a multiprocessing context whose processes accept SIGTERM only from their parent.
"""

import functools
import multiprocessing
import os
import signal
import sys
import warnings
from multiprocessing.context import BaseContext, ForkContext, ForkProcess, SpawnContext, SpawnProcess
from multiprocessing.process import BaseProcess

from torch.utils.data import DataLoader

from . import engine
from ._torch_private import call_after_signal_setup_of_loader_worker


class _Worker(BaseProcess):
    def start(self) -> None:
        """The worker inherits a blocked SIGTERM, which protects it while it imports the program."""
        self._trainer_pid = os.getpid()
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        try:
            super().start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)

    def run(self) -> None:
        call_after_signal_setup_of_loader_worker(self._handle_sigterm)
        super().run()

    def _handle_sigterm(self) -> None:
        engine.accept_sigterm_only_from_parent()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
        if os.getppid() != self._trainer_pid:  # the training process has died while this worker was starting
            sys.exit()

    def join(self, timeout: float | None = None) -> None:
        """At exit, multiprocessing terminates each worker, and then joins it without a timeout.

        That SIGTERM must be repeated, because a starting worker loses it if a notice is already pending.
        """
        super().join(1 if timeout is None else timeout)
        while timeout is None and self.is_alive():
            self.terminate()
            super().join(1)


class _ForkedWorker(_Worker, ForkProcess):
    pass


class _SpawnedWorker(_Worker, SpawnProcess):
    pass


class _ForkContext(ForkContext):
    Process = _ForkedWorker


class _SpawnContext(SpawnContext):
    Process = _SpawnedWorker


@functools.cache
def protect_loader_workers() -> None:
    """Applies to all workers that this process starts from now on."""
    original = vars(DataLoader)["multiprocessing_context"]
    # The fork server is shared with the rest of the program. It dies of a notice, and its workers then exit.
    # So those workers are spawned instead, which puts the same demands on a dataset.
    protected = {"fork": _ForkContext(), "spawn": _SpawnContext(), "forkserver": _SpawnContext()}

    def context_of(loader: DataLoader) -> BaseContext | None:
        chosen = original.fget(loader)
        if loader.num_workers == 0:
            return chosen
        context = chosen or multiprocessing.get_context()
        if type(context).__module__ != BaseContext.__module__:
            return context
        if context.get_start_method() == "forkserver" and not getattr(loader, "persistent_workers", True):
            warnings.warn(
                "tutti: a fork server would not survive a preemption notice, so the workers of this "
                "DataLoader are spawned instead, which can take seconds in each epoch; pass "
                "persistent_workers=True or multiprocessing_context='fork'",
                stacklevel=1,
            )
        return protected[context.get_start_method()]

    def set_context(loader: DataLoader, context: object) -> None:
        """A program may copy the context of another loader, which one without workers would refuse."""
        original.fset(loader, None if loader.num_workers == 0 and context in protected.values() else context)

    DataLoader.multiprocessing_context = property(context_of, set_context)  # type: ignore[assignment, method-assign]
    # The forked workers of a program's own kind of context inherit this protection.
    call_after_signal_setup_of_loader_worker(engine.accept_sigterm_only_from_parent)
