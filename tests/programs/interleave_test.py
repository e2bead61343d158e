"""Tests --interleave with real jobs."""

import pytest
from jobs import hash_in, wait_for_compute_lock
from programs import TUTTI, Background, assert_line, mpirun, processes_in, run

pytestmark = pytest.mark.mpi


def test_a_job_waits_while_another_computes_and_continues_when_that_is_killed(folder):
    train = [*mpirun(2), TUTTI, "train", "--steps", 50, "--output-dir", ""]
    expected = hash_in(run(*train))
    computing = Background(*train, "--interleave", "lock", "--stragglers", "60s", log="computing.log")
    wait_for_compute_lock(computing, "lock")
    victims = processes_in(folder)
    waiting = Background(*train, "--interleave", "lock")
    wait_for_compute_lock(waiting, "lock", is_blocked=True)
    run("kill", "-KILL", *victims)
    output = waiting.finish(0)
    assert hash_in(output) == expected
    assert_line("^use of this time .* % waiting for other jobs", output)
