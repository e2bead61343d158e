"""Tests that a signal stops all ranks after the same step, with a checkpoint that can be resumed."""

import os
import random
import re
import signal
import time

import pytest
from jobs import accuracy_in, first_steps, ranks_in
from programs import (
    NO_GRACE_PERIOD,
    RUN_MPI,
    TUTTI,
    Background,
    mpirun,
    run,
    state_of,
    text_of,
)
from waiting import wait_until

pytestmark = pytest.mark.mpi
TRAIN = [TUTTI, "train", "--model", 512]


def start(launcher, env=None):
    job = Background(*launcher, *TRAIN, "--epochs", 100000, "--output-dir", "run", env=env)
    job.wait_for("run/metrics.jsonl", '"epoch":2')
    return job


def assert_stops_and_resumes(job):
    assert "tutti: stopped by SIG" in job.finish(75)
    step = int(re.findall(r'"steps":(\d+)', text_of("run/metrics.jsonl"))[-1])
    assert first_steps(
        run(
            *mpirun(3),
            *TRAIN,
            "--steps",
            step + 3,
            "--resume",
            "run/checkpoint.tutti",
            "--output-dir",
            "again",
        )
    ) == [step]


def test_a_signal_to_one_rank(folder):
    job = start(mpirun(3))
    os.kill(ranks_in(folder)[2], signal.SIGTERM)
    assert_stops_and_resumes(job)


def test_a_signal_to_run_mpi():
    job = start([RUN_MPI, 3])
    job.terminate()
    assert_stops_and_resumes(job)


def test_only_a_second_signal_ends_a_rank_that_waits_for_others(folder):
    job = start(mpirun(3), NO_GRACE_PERIOD)
    others = ranks_in(folder)
    waiting = others.pop(2)
    for process in others.values():
        os.kill(process, signal.SIGSTOP)
    wait_until(lambda: set(map(state_of, others.values())) == {"T"}, "the other ranks pause")
    os.kill(waiting, signal.SIGTERM)
    time.sleep(3)  # signals within 2.5 s count as one, since launchers repeat them
    assert 2 in ranks_in(folder)
    os.kill(waiting, signal.SIGTERM)
    wait_until(lambda: 2 not in ranks_in(folder), "the second signal ends the rank", 10)
    assert job.wait(60) != 0


@pytest.mark.parametrize("method", ["local", "async", "gossip", "registry"])
@pytest.mark.long("programs")
def test_a_run_that_is_stopped_twice_reaches_its_accuracy(folder, method):
    chance = random.Random(method)
    command = [
        *mpirun(4),
        TUTTI,
        *("train", "--sync", method, "--steps", 1200, "--lr", 0.05, "--stragglers", "1ms"),
        *("--output-dir", "run"),
    ]
    resume = ["--resume", "run/checkpoint.tutti"]
    for options in ([], resume):
        job = Background(*command, *options)
        job.wait_for("log", "^training ")
        time.sleep(chance.uniform(0.05, 0.2))  # any moment will do
        os.kill(ranks_in(folder)[0], signal.SIGUSR1)
        job.finish(75)
    assert accuracy_in(run(*command, *resume)) >= 90
