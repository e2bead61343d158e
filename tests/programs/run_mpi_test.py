"""Tests what scripts/run-mpi does with signals, terminals, standard input and a lack of memory.

Each way to stop a run must leave a checkpoint and no process."""

import os
import shlex
import signal
import subprocess
import time
from pathlib import Path

import pytest
from jobs import ranks_in, saved_step, train, wait_for_compute_lock
from programs import (
    ANY_FAILURE,
    RUN_MPI,
    TUTTI,
    Background,
    assert_line,
    processes_in,
    run,
    state_of,
    text_of,
    wait_for_no_process,
)
from terminal_test import Terminal
from waiting import wait_until

pytestmark = pytest.mark.mpi
ENDLESS = [str(RUN_MPI), "2", *train("--steps", 10**6, "--stragglers", "5ms", "--output-dir", "run")]


@pytest.fixture(autouse=True)
def without_settings_for_mpi(monkeypatch):
    """The script must find the options of the launcher by itself."""
    for name in [name for name in os.environ if name.startswith(("OMPI_", "PRTE_"))]:
        monkeypatch.delenv(name)


def start(*wrapper):
    job = Background(*wrapper, *ENDLESS)
    job.wait_for("run/metrics.jsonl")
    return job


def start_in_terminal(command):
    terminal = Terminal(command, ".")
    wait_until(lambda: terminal.read() or text_of("run/metrics.jsonl"), lambda: terminal.raw)
    return terminal


def finish_in_terminal(terminal, status):
    assert terminal.finish() == status, terminal.raw
    return terminal.raw


def assert_saved():
    wait_for_no_process()
    assert saved_step("run") > 0


def assert_stopped(name, output):
    assert f"run-mpi: {name}: " in output
    assert_line(r"tutti: stopped by SIG\w+ after step [1-9]\d*\. To continue, .*--resume run/", output)
    # Open MPI 5 mixes its messages with those of the ranks, so the script cannot filter them.
    if "prterun" not in output:
        assert "has been aborted" not in output and "exited with non-zero" not in output
    assert_saved()


def test_ctrl_c():
    terminal = start_in_terminal(shlex.join(ENDLESS))
    os.write(terminal.master, b"\x03")
    assert_stopped("SIGINT", finish_in_terminal(terminal, 75))


@pytest.mark.long("programs")
def test_ctrl_z_pauses_the_ranks_until_fg(folder):
    terminal = start_in_terminal(f"set -m; {shlex.join(ENDLESS)} --steps 400; read; fg")
    os.write(terminal.master, b"\x1a")
    wait_until(lambda: list(map(state_of, ranks_in(folder).values())) == ["T", "T"], "both ranks pause")
    os.write(terminal.master, b"\n")
    assert_line("steps +400", finish_in_terminal(terminal, 0))


@pytest.mark.long("programs")
def test_the_terminal_closes():
    terminal = start_in_terminal(f"{shlex.join(ENDLESS)}; true")
    os.close(terminal.master)
    assert_saved()


def test_a_time_limit():
    job = start("timeout", "--preserve-status", 600)
    # The time is over: `timeout` signals the script, and then its whole process group.
    job.send_signal(signal.SIGALRM)
    assert_stopped("SIGTERM", job.finish(75))


@pytest.mark.long("programs")
def test_a_scheduler_signals_every_process(folder):
    job = start()
    run(
        "kill",
        "-TERM",
        *(process for process, command in processes_in(folder).items() if "--output-dir" in command),
    )
    assert_stopped("SIGTERM", job.finish(75))


def test_the_job_notices_that_the_script_was_killed():
    start().kill()
    assert_saved()


@pytest.mark.long("programs")
def test_a_second_signal_does_not_wait_for_the_step(folder):
    job = Background(*ENDLESS, "--stragglers", "60s", "--interleave", "lock")
    wait_for_compute_lock(job, "lock")  # the first step has begun
    job.terminate()
    job.wait_for("log", "run-mpi: SIGTERM")
    time.sleep(0.5)  # signals within 0.2 s count as one
    job.terminate()
    assert job.wait(20) != 0 and "a second signal" in text_of("log") and not ranks_in(folder)


@pytest.mark.parametrize("options, read, left", [([], "", "word\n"), (["-i"], "word\n", "")])
def test_rank_0_reads_the_standard_input_only_on_request(options, read, left):
    Path("input").write_text("word\n")
    with open("input") as file:
        assert (
            subprocess.check_output(
                [RUN_MPI, *options, "2", "cat"], stdin=file, stderr=subprocess.STDOUT, text=True, timeout=60
            )
            == read
        )
        assert file.read() == left


@pytest.fixture
def control_group():
    root = Path("/sys/fs/cgroup")
    parent, limit = (
        (root, "memory.max")
        if (root / "cgroup.controllers").exists()
        else (root / "memory", "memory.limit_in_bytes")
    )
    group = parent / f"tutti-test-{os.getpid()}"
    try:
        group.mkdir()
        (group / limit).write_text("200M")
    except OSError:
        pytest.skip("cannot create a control group")
    else:
        yield group
    finally:
        if group.exists():
            wait_until(lambda: not text_of(group / "cgroup.procs"), "processes are left in the control group")
            group.rmdir()


def test_a_lack_of_memory_is_named(control_group):
    limited = ["sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', control_group]
    output = run(
        *limited, RUN_MPI, 1, "awk", 'BEGIN { text = "x"; while (1) text = text text }', status=ANY_FAILURE
    )
    assert "run-mpi: the kernel has ended a process for lack of memory" in output
    assert_line(f"^memory limit +200.0 MiB by control group {control_group}", run(*limited, TUTTI, "info"))
    Path("large.csv").write_bytes(b"1,2,3,0\n" * (60 * 2**20 // 8))
    assert "large.csv' would need 480.0 MiB" in run(
        *limited, TUTTI, "train", "--data", "large.csv", "--output-dir", "", status=2
    )
    Path("large.csv").unlink()  # pytest keeps the folder
