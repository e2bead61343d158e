"""Tests that a failure loses no training: ranks are killed, and the same command then ends with the hash of
an undisturbed run.

A host without a shared folder is a rank with a working directory of its own. TUTTI_BUILD names the folder of
the program.
"""

import fcntl
import functools
import os
import re
import shutil
import signal
import subprocess
import time

import pytest
from jobs import SAME_COMMAND, Job, first_steps, hash_in, ranks_in, saved_step, train, wait_for
from programs import ROOT, RUN_MPI, TUTTI

STEPS = 400
SLOW = ("--stragglers", "10ms")  # so that a run is far from its end when its first epoch is printed
FIRST_EPOCH = 23


def cases(names, values, quick=1):
    """Parametrizes a test. Only the long tier has more than the first `quick` values."""
    rows = [value if "," in names else (value,) for value in values]
    return pytest.mark.parametrize(
        names,
        [
            pytest.param(*row, marks=[pytest.mark.long("programs")] * (i >= quick))
            for i, row in enumerate(rows)
        ],
    )


@functools.cache
def uses_open_mpi_4():
    """Whether run-mpi can delay the end of a job.

    It passes a variable of Open MPI 4 only to that launcher.
    """
    return "OPAL_OUTPUT_STDERR_FD" in subprocess.check_output([RUN_MPI, "1", "env"], text=True)


def command(*options):
    return train("--steps", STEPS, *SAME_COMMAND, *options)


@functools.cache
def undisturbed(ranks, *options):
    return hash_in(
        subprocess.check_output(
            train("--steps", STEPS, "--ranks", ranks, "--output-dir", "", *options), text=True
        )
    )


def fail(folders, victims, *options):
    """Runs an attempt whose ranks `victims` are killed after the first epoch. Returns its log."""
    with Job(folders[0].parent / "log").start_ranks(command(*SLOW, *options), folders) as job:
        job.wait_for("^epoch")
        job.kill(*victims)
        assert job.wait() == [-signal.SIGKILL if rank in victims else 1 for rank in range(len(folders))], (
            job.log
        )
        return job.log


def attempt(folders, arguments, status=0):
    """Runs an attempt to its end, and returns its log."""
    with Job(folders[0].parent / "log").start_ranks(arguments, folders) as job:
        if status == 0:
            assert job.wait() == [0] * len(folders), job.log
        else:  # the other ranks wait for a launcher to end them
            assert job.processes[0].wait(60) == status, job.log
        return job.log


@pytest.fixture
def shared(tmp_path):
    return [tmp_path / "all"] * 3


@pytest.fixture
def private(tmp_path):
    return [tmp_path / host for host in "abc"]


@cases(
    "victims, saver, options",
    [
        ((0,), 1, ("--codec", "int8:rounding=stochastic")),
        ((0, 1), 2, ()),
        ((2,), 0, ("--optimizer", "adam")),
        ((1,), 0, ("--sync", "async:quorum=3")),
    ],
    quick=2,
)
def test_the_lowest_survivor_saves_and_the_same_command_continues(shared, victims, saver, options):
    log = fail(shared, victims, *options)
    assert "so the run begins" in log
    [(rank, step)] = re.findall(r"\[rank (\d) .* failed after step (\d+); continue with --resume run", log)
    assert int(rank) == saver and int(step) >= FIRST_EPOCH
    log = attempt(shared, command(*options))
    assert first_steps(log) == [int(step)]
    assert hash_in(log) == undisturbed(3, *options)


def test_the_next_rank_takes_over_from_a_saver_that_dies(shared):
    # Rank 1 freezes in the middle of saving, before its temporary file is renamed.
    freezes = {
        "LD_PRELOAD": str(TUTTI.parent / "tests/programs/libinject_fault.so"),
        "INJECT_FAULT": "checkpoint fsync 1 -1",
    }
    with Job(shared[0].parent / "log").start_ranks(command(*SLOW), shared, {1: freezes}) as job:
        job.wait_for("^epoch")
        job.kill(0)
        wait_for(
            lambda: os.waitid(os.P_PID, job.processes[1].pid, os.WSTOPPED | os.WNOHANG), "freeze of rank 1"
        )
        assert job.processes[2].poll() is None and saved_step(shared[0] / "run") == 0
        job.kill(1)
        job.wait()
        (shared[0] / f"run/checkpoint-0.tutti.{os.uname().nodename}.{job.processes[1].pid}.new").write_text(
            "what such a rank leaves"
        )
        assert re.search(r"\[rank 2 .* continue with --resume run", job.log), job.log
    log = attempt(shared, command())
    assert first_steps(log)[0] >= FIRST_EPOCH and hash_in(log) == undisturbed(3)
    assert not list(shared[0].glob("run/*.new"))


@cases("order", [(0, 1, 2), (2, 0, 1)])
def test_the_host_with_the_newest_checkpoint_supplies_it(private, order):
    fail(private, [0], "--checkpoint-interval", 10)
    step = saved_step(private[1] / "run")
    assert step > saved_step(private[0] / "run") > 0 or step % 10 == 0
    log = attempt([private[host] for host in order], command())
    assert first_steps(log) == [step] and hash_in(log) == undisturbed(3)


@cases(
    "options", [("--sync", "local"), ("--codec", "topk"), ("--layout", "pipeline:stages=3", "--model", "8,8")]
)
def test_any_rank_can_supply_the_state_of_all_ranks(private, options):
    fail(private, [1], "--checkpoint-seconds", 0.05, *options)
    step = saved_step(private[0] / "run")
    log = attempt(private[::-1], command(*options))
    assert step > 0 and f"continuing after step {step} of 'run/checkpoint.tutti' on rank 2" in log
    assert hash_in(log) == undisturbed(3, *options)


def test_a_host_that_has_seen_another_rank_save_after_a_failure_does_not_begin_again(private, tmp_path):
    fail(private, [0])
    log = attempt([private[2], tmp_path / "new"], command(), status=2)
    assert f"is that of step {saved_step(private[1] / 'run')} on the node" in log


def test_the_latest_run_continues_on_hosts_without_a_shared_folder(private):
    attempt(private, train("--steps", 5))
    assert first_steps(attempt(private, train("--resume", "--steps", 9))) == [5]


def test_export_does_not_take_an_old_checkpoint_for_the_newest(private):
    attempt(private[:2], command("--steps", 5))
    attempt(private[1::-1], command("--steps", 9))
    assert "that of step 9 on the node" in attempt(private[:1], [TUTTI, "export", "run", "model"], status=2)
    attempt(private[:1], [TUTTI, "export", "run/checkpoint.tutti", "model"])


def test_a_fixed_job_continues_as_an_elastic_run_and_back_on_hosts_without_a_shared_folder(private, tmp_path):
    first, second, _ = private
    attempt([first, second], command("--steps", 5))

    def elastic(store):
        return train("--elastic", "--store", tmp_path / store, "--output-dir", "run", "--steps", 10**6, *SLOW)

    with Job(tmp_path / "alone").start(elastic("other"), second) as job:
        assert job.wait() == [2] and "that of step 5 on the node" in job.log
    with Job(tmp_path / "elastic").start(elastic("store"), first) as job:
        job.wait_for("^epoch")
        job.start(elastic("store"), second).wait_for("joined")
        job.send(signal.SIGTERM, 0)
        assert job.processes[0].wait(120) == 75
        job.wait_for("^epoch", len(re.findall("^epoch", job.log, re.MULTILINE)) + 1)
        job.send(signal.SIGTERM, 1)
        job.wait()
    step = saved_step(second / "run")
    assert step > saved_step(first / "run") > 5
    assert first_steps(attempt([first, second], command("--steps", step + 1))) == [step]


def test_a_checkpoint_that_lacks_the_option_keep_costs_none_of_the_present_ones(shared):
    shutil.copytree(ROOT / "tests/stored/0.4/train-bsp", shared[0])
    run = shared[0] / "run"
    for step in range(1, 7):
        shutil.copy(run / "checkpoint.tutti", run / f"checkpoint-{step}.tutti")
    assert "--keep 7" in attempt(shared[:2], [TUTTI, "train", *SAME_COMMAND])


def test_a_new_host_does_not_bring_in_an_older_run_of_the_same_name(private):
    attempt([private[2]], command("--seed", 7))
    attempt(private[:2], command("--steps", 5))
    log = attempt([private[0], private[2]], command(), status=2)
    assert "two different runs" in log and f"step {STEPS} on this node" in log
    (private[2] / "run").rename(private[2] / "older")
    log = attempt([private[0], private[2]], command())
    assert first_steps(log) == [5] and "--seed 7" not in log


def test_a_run_that_was_replaced_does_not_return_from_another_host(private):
    attempt(private[::-1], command("--seed", 7))
    fresh = train("--steps", 5, "--output-dir", "run")
    assert f"whose checkpoint of step {STEPS} is on the node" in attempt(private[:2], fresh, status=2)
    assert "rank 1 of 2" in attempt([private[0].parent / "new", private[2]], fresh, status=2)
    attempt(private, train("--steps", 5, "--output-dir", "run", "--overwrite"))
    assert first_steps(attempt(private[::-1], command())) == [5]
    assert not list(private[2].glob("run/checkpoint-[0-9]*"))


@cases("options", [("--codec", "topk"), ("--sync", "local")])
def test_a_checkpoint_without_the_state_of_other_ranks_is_used_only_by_name(shared, tmp_path, options):
    assert "is used only if you name this file" in fail(shared, [0], *options)
    log = attempt(shared, train("--resume", "run/checkpoint-partial.tutti", "--output-dir", ""))
    assert first_steps(log)[0] >= FIRST_EPOCH and "the result will differ" in log
    log = attempt(shared, command(*options))
    assert "checkpoint-partial.tutti' has the model of step" in log
    assert first_steps(log) == [0] and hash_in(log) == undisturbed(3, *options)


def test_a_job_that_is_killed_before_its_first_checkpoint_begins_again(shared):
    options = ("--sync", "async:quorum=3")  # it leaves a journal
    fail(shared, [0, 1, 2], *options)
    log = attempt(shared, command(*options))
    assert first_steps(log) == [0] and hash_in(log) == undisturbed(3, *options)


def test_a_restart_of_a_complete_run_reports_its_hash(private):
    attempt(private, command())
    log = attempt(private[::-1], command())
    assert "nothing is left to train" in log and hash_in(log) == undisturbed(3)


@cases("size", [5000, 0])
def test_a_damaged_checkpoint_is_skipped_but_never_a_reason_to_begin_again(shared, size):
    attempt(shared, command("--checkpoint-interval", 150))
    run = shared[0] / "run"
    os.truncate(run / "checkpoint.tutti", size)
    log = attempt(shared, command())
    assert "'run/checkpoint-300.tutti' is used instead" in log
    assert first_steps(log) == [300] and hash_in(log) == undisturbed(3)
    for file in run.glob("*.tutti"):
        os.truncate(file, size)
    assert "run/checkpoint.tutti" in attempt(shared, command(), status=2)


@pytest.mark.long("programs")
def test_a_lock_that_is_never_released_outlasts_a_lease_and_a_copy_of_the_folder_continues(tutti):
    lease_seconds = 90
    tutti("train --steps 5 --output-dir run", ranks=2)
    with open("run/.lock") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        begin = time.monotonic()
        output = tutti(
            "train --steps 9 --resume run --output-dir run",
            ranks=2,
            status=1,
            env={"TUTTI_TIMEOUT": 30},
            timeout=300,
        )
        assert time.monotonic() - begin > lease_seconds
        assert "copy the directory" in output and "timeout" not in output, output
        shutil.copytree("run", "copy")
        assert first_steps(tutti("train --steps 9 --resume copy --output-dir copy", ranks=2)) == [5]


def test_an_attempt_waits_for_the_one_before_and_continues_from_its_checkpoint(tmp_path):
    with Job(tmp_path / "first").start(command("--stragglers", "500ms"), tmp_path) as first:
        first.wait_for("^training")
        with Job(tmp_path / "second").start(command(), tmp_path) as second:
            second.wait_for("waiting up to")
            first.send(signal.SIGTERM, 0)
            assert first.wait() == [75] and second.wait() == [0], second.log
            assert first_steps(second.log)[0] > 0 and hash_in(second.log) == undisturbed(1)


@cases("options", [(), ("--output-dir", "run", "--overwrite"), ("--resume", "run", "--output-dir", "new")])
def test_a_restart_that_would_repeat_training_is_refused(shared, monkeypatch, options):
    attempt(shared, command("--steps", 5))
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "1")
    log = attempt(shared, train("--steps", 9, *options), status=2)
    assert "the launcher has restarted this command" in log and not first_steps(log)


@pytest.mark.mpi
def test_run_mpi_lets_survivors_finish_a_long_step_and_restarts_the_job(tmp_path):
    # Plain mpirun kills the survivors after two seconds. The attempt after the kill has no stragglers.
    slow_at_first = [
        "sh",
        "-c",
        'if [ "$RUN_MPI_RESTART_COUNT" = 0 ]; then exec "$@" --stragglers 3s; fi; exec "$@"',
        "sh",
    ]
    options = ("--global-batch-size", 2000, "--steps", 20)  # an epoch is one step
    with Job(tmp_path / "log").start(
        [RUN_MPI, "--restart", "1", "3", *slow_at_first, *command(*options)], tmp_path
    ) as job:
        job.wait_for("^epoch")
        os.kill(ranks_in(tmp_path)[0], signal.SIGKILL)
        assert job.wait() == [0], job.log
        assert "restart 1 of 1" in job.log and hash_in(job.log) == undisturbed(3, *options)
        if uses_open_mpi_4():
            assert first_steps(job.log)[1] > 0, job.log


@pytest.mark.mpi
@cases(
    "arguments, status, restarts",
    [
        (command("--lr", "1e30"), 3, 0),
        (["false"], 1, 2),
        (train("--lr", "fast"), 2, 0),
        (["sh", "-c", '[ "$RUN_MPI_RESTART_COUNT" != 0 ] && exec "$@"', "sh", str(TUTTI), "train"], 2, 1),
    ],
    quick=2,
)
def test_run_mpi_restarts_only_while_that_can_help(tmp_path, arguments, status, restarts):
    with Job(tmp_path / "log").start([RUN_MPI, "--restart", "2", "2", *arguments], tmp_path) as job:
        assert job.wait() == [status], job.log
        assert len(re.findall(r"; restart \d of 2", job.log)) == restarts
        if uses_open_mpi_4():
            assert job.log.count("tutti: error") == (status in (2, 3)), job.log
