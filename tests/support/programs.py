"""Runs the programs and scripts of the project in tests. A test works in a folder of its own, which is the current one."""

import contextlib
import os
import re
import signal
import subprocess
from pathlib import Path

import pytest
from waiting import wait_until

ROOT = Path(__file__).resolve().parents[2]
SCRIPTS = ROOT / "scripts"
BENCHMARKS = ROOT / "benchmarks"
BUILD = Path(os.environ.get("TUTTI_BUILD", ROOT / "build")).resolve()
TUTTI = BUILD / "tutti"
ANY_FAILURE = tuple(range(1, 256))  # exit statuses
NO_GRACE_PERIOD = {"OMPI_MCA_odls_base_sigkill_timeout": "0"}  # Open MPI otherwise sleeps for up to two seconds after a failure


def run(*command, status=0, env=None, timeout=120):
    """Returns all output of a command, which must end with this exit status, or with one of several."""
    result = subprocess.run(list(map(str, command)), env=os.environ | (env or {}), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                            stderr=subprocess.STDOUT, text=True, timeout=timeout)
    assert result.returncode in (status if isinstance(status, tuple) else (status,)), result.stdout
    return result.stdout


def mpirun(ranks):
    """Returns the command that starts an MPI job: the plain launcher of the build, or scripts/run-mpi outside ctest."""
    launcher = os.environ.get("TUTTI_TEST_LAUNCHER")
    return [*(launcher.split() if launcher else [SCRIPTS / "run-mpi"]), ranks]


def assert_line(pattern, text):
    assert re.search(pattern, text, re.MULTILINE), f"no line matches {pattern} in:\n{text}"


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
    header, *lines = [line.split(separator) for line in Path(path).read_text().splitlines() if not line.startswith("#")]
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


def wait_for_no_process():
    """Waits until no other process works in the current folder. Ranks and helpers may end shortly after their launcher."""
    wait_until(lambda: not processes_in("."), lambda: f"processes are left: {processes_in('.')}", 10)


def state_of(process):
    """Returns the letter that `ps` shows, such as T for a paused process."""
    return Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[0]


class Background(subprocess.Popen):
    """A command in a process group of its own, as a shell starts it. `log` is the file of its output."""

    def __init__(self, *command, env=None, log="log"):
        self.log = log
        with open(log, "w") as file:
            super().__init__(list(map(str, command)), env=os.environ | (env or {}), stdin=subprocess.DEVNULL, stdout=file, stderr=file,
                             preexec_fn=self.prepare_child)

    @staticmethod
    def prepare_child():
        os.setpgrp()
        for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTSTP):  # whoever has started the test may ignore them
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
        assert self.wait(120) == status, text_of(self.log)
        return text_of(self.log)


@pytest.fixture(autouse=True, name="folder")
def own_folder(tmp_path, monkeypatch):
    """Also fails the test if it leaves a process behind."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TUTTI_BUILD", str(BUILD))
    monkeypatch.setenv("TUTTI_TUNING_FILE", "off")
    for name in [name for name in os.environ if name.startswith("SLURM_") and name != "SLURM_CONF"]:
        monkeypatch.delenv(name)
    yield tmp_path
    left = processes_in(tmp_path)
    for process in left:
        with contextlib.suppress(ProcessLookupError):
            os.kill(process, signal.SIGKILL)
    assert not left, left
