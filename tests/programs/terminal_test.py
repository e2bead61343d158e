"""Runs `tutti train` and `tutti tune` in a pseudo-terminal, and checks what a user sees there and
in log files."""

import contextlib
import fcntl
import os
import re
import select
import shlex
import shutil
import signal
import struct
import subprocess
import termios
from pathlib import Path

import pytest
from programs import BUILD, ROOT
from waiting import wait_until

pytestmark = pytest.mark.mpi
TUTTI = shlex.quote(str(BUILD / "tutti"))
RUN_MPI = shlex.quote(str(ROOT / "scripts/run-mpi"))
SHORT = f"{TUTTI} train --model 16 --epochs 3"
ENDLESS = f"{TUTTI} train --model 16 --steps 100000 --stragglers 10ms"
BAR = r"\[[#.]{10,}\] +\d+ %"
long = pytest.mark.long("programs")


def needs(program):
    return pytest.mark.skipif(not shutil.which(program), reason=f"{program} is not installed")


class Terminal:
    """A shell command in a terminal that controls it, with the text that a screen would show."""

    def __init__(self, command, folder, columns=80):
        self.master, slave = os.openpty()
        self.resize(columns)
        self.raw = ""
        self.process = subprocess.Popen(
            ["env", "TERM=xterm", "setsid", "--ctty", "bash", "-c", command],
            cwd=folder,
            stdin=slave,
            stdout=slave,
            stderr=slave,
        )
        os.close(slave)

    def resize(self, columns):
        self.columns = columns
        fcntl.ioctl(self.master, termios.TIOCSWINSZ, struct.pack("4H", 24, columns, 0, 0))

    def read(self):
        """Shows what has arrived. Returns whether the terminal is closed."""
        while select.select([self.master], [], [], 0)[0]:
            try:
                text = os.read(self.master, 1 << 16).decode()
            except OSError:
                return True
            self.raw += text
        return False

    def screen(self):
        """Returns the rows. As in a VT100, a full row wraps only when another character follows."""
        rows, column = [""], 0
        for token in re.findall(r"\x1b\[K|.", self.raw, re.DOTALL):
            if token == "\r":
                column = 0
            elif token == "\x1b[K":
                rows[-1] = rows[-1][:column]
            elif token == "\n":
                rows.append("")
            else:
                if column == self.columns:
                    rows, column = [*rows, ""], 0
                rows[-1] = rows[-1][:column] + token + rows[-1][column + 1 :]
                column += 1
        return "\n".join(row.rstrip() for row in rows)

    def wait_for(self, pattern):
        def found():
            self.read()
            return re.search(pattern, self.raw)

        return wait_until(found, lambda: f"no {pattern} in {self.raw!r}")

    def finish(self):
        wait_until(self.read, lambda: self.raw)
        return self.process.wait(60)

    def ranks(self):
        """Returns the processes that `--ranks` has started."""
        return [
            int(pid)
            for pid in Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split()
        ]


@pytest.fixture
def start(tmp_path):
    terminals = []

    def start_one(command, **options):
        terminals.append(Terminal(command, tmp_path, **options))
        return terminals[-1]

    yield start_one
    for terminal in terminals:
        if terminal.process.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(terminal.process.pid, signal.SIGKILL)
        os.close(terminal.master)
        terminal.process.wait()


def is_plain(text):
    return not re.search(r"\r(?!\n)|\x1b", text)


@pytest.mark.parametrize(
    "command",
    [
        f"{SHORT} --ranks 2",
        f"{RUN_MPI} 2 {SHORT}",
        pytest.param(f"mpirun.mpich -n 2 {SHORT}", marks=needs("mpirun.mpich")),
        pytest.param(f"{SHORT} --ranks 2 --elastic --output-dir run", marks=long),
        pytest.param(f"{RUN_MPI} 2 sh -c '{SHORT}; true'", marks=long),
        pytest.param(
            f"torchrun --standalone --nproc-per-node 2 --no-python {SHORT}", marks=[long, needs("torchrun")]
        ),
    ],
)
def test_a_terminal_gets_a_bar_that_leaves_no_trace(start, command):
    terminal = start(command, columns=120)
    assert terminal.finish() == 0
    assert re.search(BAR + r" +\d+/69 steps", terminal.raw)
    assert not re.search(BAR, terminal.screen())
    assert len(re.findall(r"^epoch +\d/3 .* communication \d+ %$", terminal.screen(), re.MULTILINE)) == 3


@pytest.mark.parametrize(
    "command",
    [
        f"{SHORT} >log",
        f"{SHORT} | tee log",
        f"{RUN_MPI} 2 {SHORT} >log",
        pytest.param(f"mpirun.mpich -n 1 {SHORT} >log", marks=needs("mpirun.mpich")),
        pytest.param(f"mpirun.mpich -n 1 bash -c 'exec {SHORT} > >(tee log)'", marks=needs("mpirun.mpich")),
        pytest.param(f"mpirun.mpich -n 1 -outfile-pattern log {SHORT}", marks=needs("mpirun.mpich")),
        pytest.param(f"{RUN_MPI} 1 sh -c '{SHORT} | tee log'", marks=long),
        pytest.param(f"{RUN_MPI} 1 sh -c '{SHORT}; true' >log", marks=long),
        pytest.param(
            f"mpirun.openmpi -n 1 --output-filename files {SHORT}; cat $(find files -name stdout) >log",
            marks=[long, needs("mpirun.openmpi")],
        ),
    ],
)
def test_a_log_gets_only_plain_lines(start, tmp_path, command):
    terminal = start(command)
    assert terminal.finish() == 0
    log = (tmp_path / "log").read_bytes().decode()
    assert "epoch   3/3" in log
    assert not re.search("[\r\x1b]", log)
    assert is_plain(terminal.raw)


@pytest.mark.parametrize("command", [f"TERM=dumb {SHORT}", f"set -m; {SHORT} & wait"])
def test_dumb_terminals_and_jobs_in_the_background_get_plain_lines(start, command):
    terminal = start(command)
    assert terminal.finish() == 0
    assert "epoch   3/3" in terminal.raw
    assert is_plain(terminal.raw)


def test_the_bar_follows_the_width_and_ends_with_ctrl_c_and_resume_continues_it(start):
    terminal = start(f"exec {ENDLESS} --output-dir run --eval-interval 0")
    terminal.wait_for(BAR + r" +\d+/100000 steps  loss \d\.\d+ +\d+ (min|h) .* to go")
    terminal.resize(30)
    terminal.wait_for(r"\r(?=[^\r]{30}\r) +0 %  .* to go")
    os.write(terminal.master, b"\x03")
    assert terminal.finish() == 75
    step = int(terminal.wait_for(r"stopped by SIGINT after step (\d+)")[1])
    assert is_plain(terminal.raw[terminal.raw.rindex("\x1b[K") + 3 :])
    assert int(start(f"exec {ENDLESS} --resume run").wait_for(BAR + r" +(\d+)/100000")[1]) == step + 1


def test_messages_of_other_processes_get_lines_of_their_own(start):
    terminal = start(f"exec {ENDLESS} --ranks 2 --eval-interval 0", columns=400)
    terminal.wait_for(BAR)
    os.kill(terminal.ranks()[1], signal.SIGKILL)
    assert terminal.finish() != 0
    screen = terminal.screen()
    assert re.search(r"^tutti: rank 1 \(pid \d+\) was ended by a signal: Killed$", screen, re.MULTILINE), (
        screen
    )
    assert re.search(r"^tutti: error on rank 0 of 2: ", screen, re.MULTILINE), screen


def test_tune_has_the_same_bar(start):
    terminal = start(
        f"{TUTTI} tune --ranks 2 --collective broadcast -b 4 -e 16 --seconds 0.001 --output profile.json",
        columns=120,
    )
    assert terminal.finish() == 0
    assert re.search(BAR, terminal.raw)
    assert not re.search(BAR, terminal.screen())
    assert re.search(r"^ +broadcast +16 ", terminal.screen(), re.MULTILINE)


@long
def test_a_long_epoch_shows_progress_in_the_log(start, tmp_path):
    terminal = start(f"exec {RUN_MPI} 2 {ENDLESS} --eval-interval 0 >log")
    log = tmp_path / "log"
    wait_until(lambda: log.exists() and b"to go\n" in log.read_bytes(), "no progress", 120)
    os.write(terminal.master, b"\x03")
    assert terminal.finish() == 75
    assert re.search(
        r"\nprogress \d+ %, \d+ of 100000 steps, loss \d\.\d+, [\d a-z]+ to go\n", log.read_bytes().decode()
    )
