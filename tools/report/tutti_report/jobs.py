"""Runs one job at a time, passes signals on to it, and makes sure that none of its processes is left.

This needs Linux.

A job has a session of its own, so only the script decides which signals reach it, whoever signals the
terminal or the process group. The script blocks its signals and receives them while it waits, so they never
interrupt the writing of a result.

After the first signal, or its timeout, a job is stopped in three stages. Each begins when the time of the
previous one is over, or at once if the user repeats Ctrl-C or SIGTERM:
1. The launcher gets SIGTERM.
2. It gets a second SIGTERM, on which scripts/run-mpi and srun end all ranks at once.
3. It is killed.
The script is a subreaper: processes that lose their parent become its children, and are ended after the
job. If the script itself is killed, the kernel sends SIGTERM to the launcher.
"""

import contextlib
import csv
import ctypes
import itertools
import json
import math
import os
import re
import shlex
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from .command_line import ROOT, Failure, Stopped
from .progress import Progress

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGXCPU)
EXIT_SECONDS = 10
TICK_SECONDS = 0.5
PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36


def mpirun(ranks: int) -> list[object]:
    """Returns the command that starts this many ranks with the options that this machine's MPI needs."""
    return [ROOT / "scripts/run-mpi", ranks]


class Result(NamedTuple):
    command: list[str]
    status: int  # as in a shell: 128 + N after signal N
    output: str  # standard output and standard error
    seconds: float
    timed_out: bool

    def failure(self, problem: str) -> Failure:
        return Failure(
            f"this command {problem}:\n  {shlex.join(self.command)}\n---- what it printed:\n"
            f"{self.output.rstrip()}"
        )

    def require_success(self) -> "Result":
        if self.timed_out:
            raise self.failure(f"did not end, and was stopped after {self.seconds:.0f} s")
        if self.status != 0:
            raise self.failure(f"failed with exit status {self.status}")
        return self


def csv_lines(output: str, first_column: str) -> list[str]:
    """Returns the header that begins with this column, and its rows, without what a launcher has printed."""
    lines = list(
        itertools.dropwhile(lambda line: not line.startswith(f"{first_column},"), output.splitlines())
    )
    return [
        line for line in lines if line.count(",") == lines[0].count(",") and re.match(r"[^\s,]+,\S", line)
    ]


def bench_rows(output: str, first_column: str = "bytes") -> list[dict[str, str]]:
    """Returns the rows of `tutti bench --format csv`, each by the names of its columns."""
    return list(csv.DictReader(csv_lines(output, first_column)))


def json_in(result: Result) -> Any:
    """Returns the first object that a job has printed. Launchers may print more lines around it."""
    found = re.search(r"^\{$.*?^\}$", result.output, re.MULTILINE | re.DOTALL)
    try:
        return json.loads(found[0] if found else "")
    except ValueError:
        raise result.failure("printed no JSON object") from None


def children() -> set[int]:
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:  # the usual case, which needs no search of all processes
        return set()
    found = set()
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # the process has ended
            if int(path.read_bytes().rpartition(b")")[2].split()[1]) == os.getpid():
                found.add(int(path.parent.name))
    return found


class Runner:
    """A script has one Runner, and starts all its processes through it."""

    def __init__(self, progress: Progress) -> None:
        self.progress = progress
        self.signals_received = 0
        self.last_signal_time = 0.0
        self.prctl = ctypes.CDLL(None).prctl
        self.prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))
        self.inherited = children()  # such as the `tee` of `script > >(tee log)`
        # A signal that the caller ignores, as nohup does, stays ignored.
        self.signals = {
            number for number in (*STOP_SIGNALS, signal.SIGTSTP) if signal.getsignal(number) != signal.SIG_IGN
        }
        self.signals.add(signal.SIGCHLD)
        self.original_mask = signal.pthread_sigmask(signal.SIG_BLOCK, self.signals)

    def raise_if_signaled(self, seconds: float = 0.0) -> None:
        """Raises Stopped if a signal has arrived, or arrives within this time."""
        deadline = time.monotonic() + seconds
        while not self.signals_received and self.receive_signal(max(0.0, deadline - time.monotonic())):
            pass
        if self.signals_received:
            raise Stopped()

    def run(
        self, command: Iterable[object], *, env: Mapping[str, str] | None = None, timeout: float = math.inf
    ) -> Result:
        """Runs a command without input, and returns its Result.

        Raises Stopped if the script has received a signal. `timeout` is in seconds.
        """
        self.raise_if_signaled()
        words = [str(word) for word in command]

        def prepare_child() -> None:
            self.prctl(PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGTERM))
            signal.pthread_sigmask(signal.SIG_SETMASK, self.original_mask)

        with tempfile.TemporaryFile("w+", errors="replace") as output:
            begin = time.monotonic()
            try:
                job = subprocess.Popen(
                    words,
                    env=env,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    start_new_session=True,
                    preexec_fn=prepare_child,
                )
            except OSError as error:
                raise Failure(f"cannot start '{words[0]}': {error.strerror}") from None
            try:
                timed_out = self.wait_for(job, begin + timeout)
                seconds = time.monotonic() - begin
            finally:
                self.end_children()
            # A signal that was sent to all processes may have ended the job first.
            self.raise_if_signaled()
            output.seek(0)
            status = job.returncode if job.returncode >= 0 else 128 - job.returncode
            return Result(words, status, output.read(), seconds, timed_out)

    def wait_for(self, job: subprocess.Popen[bytes], deadline: float) -> bool:
        """Returns whether the job was stopped because it has reached the deadline."""
        stages = [signal.SIGTERM, signal.SIGTERM, signal.SIGKILL]
        handled, timed_out = self.signals_received, False
        while job.poll() is None:
            if stages and (self.signals_received > handled or time.monotonic() > deadline):
                timed_out = timed_out or not self.signals_received
                job.send_signal(stages.pop(0))
                handled, deadline = self.signals_received, time.monotonic() + EXIT_SECONDS
            self.progress.refresh()
            before = time.monotonic()
            self.receive_signal(TICK_SECONDS, job)
            deadline += max(0.0, time.monotonic() - before - TICK_SECONDS)  # a pause does not count
        return timed_out

    def receive_signal(self, seconds: float, job: subprocess.Popen[bytes] | None = None) -> bool:
        """Waits at most this long for a signal or the end of a child, and returns whether one has come."""
        received = signal.sigtimedwait(self.signals, seconds)
        if received is None:
            return False
        if received.si_signo == signal.SIGTSTP:
            self.pause(job)
        elif received.si_signo in STOP_SIGNALS:
            # `timeout` sends the same signal twice in a row: to this process, and to its group.
            is_repeated = (
                received.si_signo in (signal.SIGINT, signal.SIGTERM)
                and time.monotonic() - self.last_signal_time > 0.2
            )
            if not self.signals_received or is_repeated:
                self.signals_received += 1
            self.last_signal_time = time.monotonic()
        return True

    @staticmethod
    def pause(job: subprocess.Popen[bytes] | None) -> None:
        """Handles Ctrl-Z, until `fg` or `bg`.

        A job pauses only if its launcher handles SIGTSTP, as mpirun does.
        """
        if job:
            job.send_signal(signal.SIGTSTP)
        os.kill(os.getpid(), signal.SIGSTOP)
        if job:
            job.send_signal(signal.SIGCONT)

    def end_children(self) -> None:
        """Sends SIGTERM first, so that a launcher among them can end its ranks on other hosts."""
        deadline = time.monotonic() + EXIT_SECONDS
        terminated: set[int] = set()
        while remaining := children() - self.inherited:
            for child in remaining:
                if time.monotonic() > deadline:
                    os.kill(child, signal.SIGKILL)
                elif child not in terminated:
                    os.kill(child, signal.SIGTERM)
                    terminated.add(child)
                os.waitpid(child, os.WNOHANG)
            time.sleep(0.01)
