"""Runs the programs and scripts of the project in tests.

The variable TUTTI_BUILD names another build than build/.
"""

import contextlib
import csv
import json
import os
import re
import shutil
import signal
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest
from parts import SKIPPED_STATUS
from waiting import HANG_SECONDS, wait_until

ROOT = Path(__file__).resolve().parents[2]
SCRIPTS = ROOT / "scripts"
BENCHMARKS = ROOT / "benchmarks"
BUILD = Path(os.environ.get("TUTTI_BUILD", ROOT / "build")).resolve()
TUTTI = BUILD / "tutti"
FAKE_TUTTI = BUILD / "tests/gpu/fakes/tutti_with_fake_devices"
RUN_MPI = SCRIPTS / "run-mpi"
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "tutti"
ANY_FAILURE = (*range(1, 256), *range(-64, 0))  # exit statuses; a negative one is a signal
# Open MPI otherwise sleeps for up to two seconds after a failure.
NO_GRACE_PERIOD = {"OMPI_MCA_odls_base_sigkill_timeout": "0"}

if not (BUILD / "tests/config.json").exists():
    raise pytest.UsageError(f"{BUILD} has no build with tests; run scripts/build, or set TUTTI_BUILD")
# tests/CMakeLists.txt writes this file.
CONFIG = SimpleNamespace(**json.loads((BUILD / "tests/config.json").read_text()))


def is_long():
    """Whether this is the long tier, in which tests with the marker `scales` check more cases."""
    return "TUTTI_TEST_LONG" in os.environ


def environment_with(changes):
    """A value of None removes a variable."""
    return {name: str(value) for name, value in (os.environ | (changes or {})).items() if value is not None}


def execute(*command, env=None, cwd=None, input=None, stderr=subprocess.PIPE, timeout=HANG_SECONDS):
    """Returns the CompletedProcess of a command, whatever its exit status.

    `env` has changes of the environment.
    """
    with subprocess.Popen(
        list(map(str, command)),
        env=environment_with(env),
        cwd=cwd,
        stdout=subprocess.PIPE,
        stderr=stderr,
        text=True,
        errors="replace",
        stdin=subprocess.DEVNULL if input is None else subprocess.PIPE,
    ) as process:
        try:
            output = process.communicate(input, timeout)
        except BaseException as error:
            process.terminate()  # unlike SIGKILL, this lets a launcher end its ranks
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(10)
            process.kill()
            if isinstance(error, subprocess.TimeoutExpired):
                print(b"".join(filter(None, (error.stdout, error.stderr))).decode(errors="replace"))
            raise
    return subprocess.CompletedProcess(process.args, process.returncode, *output)


def run(*command, status=0, **options):
    """Returns all output of a command, which must end with this exit status, or with one of several. See
    `execute` for the options."""
    result = execute(*command, stderr=subprocess.STDOUT, **options)
    if result.returncode not in (status if isinstance(status, tuple) else (status,)):
        pytest.fail(f"exit status {result.returncode} of {' '.join(result.args)}:\n{result.stdout[-30000:]}")
    return result.stdout


def run_or_skip(*command, **options):
    """Like `run`, for a script that tells by its exit status that something is missing on this machine."""
    result = execute(*command, stderr=subprocess.STDOUT, **options)
    if result.returncode == SKIPPED_STATUS:
        pytest.skip(result.stdout[-300:].strip())
    assert result.returncode == 0, result.stdout[-30000:]
    return result.stdout


def launcher_of(library=None):
    """Returns the launcher of "openmpi" or "mpich", by default that of the build's own library.

    It is empty if there is none.
    """
    if CONFIG.mpi and library in (None, CONFIG.mpi):
        return CONFIG.mpiexec
    return CONFIG.mpich_mpiexec if library == "mpich" else ""


def mpirun(ranks, library=None):
    """Returns the command that starts an MPI job. Skips the test if the build has no such library."""
    if not launcher_of(library):
        pytest.skip(f"the build has no {library or 'MPI'}")
    return [launcher_of(library), "-n", ranks]


def from_conda_forge(name, *packages, options=("--no-deps",)):
    """Returns a folder with these packages, by default without their dependencies.

    They are installed on first use.
    """
    prefix = CACHE / name
    if not prefix.exists():
        conda = shutil.which("micromamba") or shutil.which("conda")
        if not conda:
            pytest.skip(
                f"install {', '.join(packages)} into {prefix}, or install micromamba, which gets them "
                "from conda-forge"
            )
        run(
            conda,
            *("create", "--yes", "--prefix", prefix, "--override-channels", "--channel", "conda-forge"),
            *options,
            *packages,
            timeout=3000,
        )
    return prefix


def assert_line(pattern, text):
    assert re.search(pattern, text, re.MULTILINE), f"no line matches {pattern} in:\n{text}"


def assert_lines(text, once=(), some=(), never=()):
    """Each pattern must match exactly one line, at least one, or none."""
    for patterns, counts, expected in (
        (once, [1], "one line"),
        (some, range(1, len(text) + 1), "a line"),
        (never, [0], "no line"),
    ):
        for pattern in patterns:
            count = sum(bool(re.search(pattern, line)) for line in text.splitlines())
            assert count in counts, f"expected {expected} that matches {pattern}, found {count} in:\n{text}"


def write_program(path, text):
    """Writes a bash script, and returns its absolute path."""
    path = Path(path).absolute()
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"#!/usr/bin/env bash\n{text}\n")
    path.chmod(0o755)
    return path


def text_of(path):
    return Path(path).read_text() if Path(path).exists() else ""


def csv_rows(path, separator=","):
    rows = (line for line in Path(path).read_text().splitlines() if not line.startswith("#"))
    header, *lines = csv.reader(rows, delimiter=separator)
    assert all(len(line) == len(header) for line in lines) and Path(path).read_text().endswith("\n")
    return [dict(zip(header, line)) for line in lines]


def processes_in(folder):
    """Returns the command line of each other process that works in this folder."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has ended, or is not ours
            if (process / "cwd").readlink() == Path(folder).resolve() and int(process.name) != os.getpid():
                found[int(process.name)] = (process / "cmdline").read_text().replace("\0", " ")
    return found


def wait_for_no_process(folder="."):
    """Waits until no other process works in this folder.

    Ranks and helpers may end shortly after their launcher.
    """
    wait_until(lambda: not processes_in(folder), lambda: f"processes are left: {processes_in(folder)}", 60)


def state_of(process):
    """Returns the letter that `ps` shows, such as T for a paused process."""
    return Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[0]


class Background(subprocess.Popen):
    """A command in a process group of its own, as a shell starts it. `log` is the file of its output."""

    def __init__(self, *command, env=None, log="log"):
        self.log = log
        with open(log, "w") as file:
            super().__init__(
                list(map(str, command)),
                env=environment_with(env),
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                preexec_fn=self.prepare_child,
            )

    @staticmethod
    def prepare_child():
        os.setpgrp()
        # Whoever has started the test may ignore these signals.
        for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTSTP):
            signal.signal(number, signal.SIG_DFL)

    def wait_for(self, path, pattern="(?s)."):
        """Waits until this file has a match, or by default any text. Fails if the command ends before."""

        def found():
            has_ended = self.poll() is not None
            match = re.search(pattern, text_of(path), re.MULTILINE)
            assert match or not has_ended, text_of(self.log)
            return match

        wait_until(found, lambda: text_of(self.log))

    def finish(self, status):
        assert self.wait(HANG_SECONDS) == status, text_of(self.log)
        return text_of(self.log)
