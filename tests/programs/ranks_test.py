"""Tests jobs without mpirun: `tutti train --ranks`, and the variables of torchrun."""

import os
import re
import signal
import subprocess
from pathlib import Path

import pytest
from jobs import ranks_in
from launchers import slurm_variables
from ports import free_port
from programs import TUTTI, Background, assert_line, processes_in, run, wait_for_no_process

TRAIN = [TUTTI, "train"]


def start_slow_job(ranks, **options):
    job = Background(
        *TRAIN,
        *("--ranks", ranks, "--model", 16, "--steps", 100000, "--stragglers", "20ms", "--log-steps"),
        *("--output-dir", "run"),
        **options,
    )
    job.wait_for("run/steps.jsonl")
    return job


def test_the_variables_of_torchrun_give_the_same_model():
    output = run(*TRAIN, "--ranks", 3, "--steps", 40, "--output-dir", "run")
    assert "bit-identical on 3 ranks" in output
    variables = {"WORLD_SIZE": "3", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    command = [*TRAIN, "--steps", 40, "--output-dir", "other"]
    # Rank 0 starts last, and serves the store, since no launcher does.
    others = [Background(*command, env=variables | {"RANK": rank}, log=f"log{rank}") for rank in "21"]
    assert re.search("hash [0-9a-f]+", output)[0] in run(*command, env=variables | {"RANK": "0"})
    for rank in others:
        rank.finish(0)


def placed_by_slurm(rank, nodes, node):
    """Each node has one task, and an address of its own on the loopback interface."""
    place = slurm_variables(rank, [1] * nodes, hosts=f"127.0.0.[1-{nodes}]")
    return place | {"SLURM_GTIDS": str(rank), "SLURMD_NODENAME": f"127.0.0.{node}"}


def test_the_ranks_find_rank_0_on_the_last_node_of_a_slurm_step():
    others = [
        Background(TUTTI, "info", env=placed_by_slurm(rank, 3, node=rank), log=f"log{rank}")
        for rank in (1, 2)
    ]
    assert_line(r"^ranks +3", run(TUTTI, "info", env=placed_by_slurm(0, 3, node=3)))
    for rank in others:
        rank.finish(0)


def test_rank_0_knows_if_the_others_will_not_find_it():
    assert "set MASTER_ADDR=127.0.0.40" in run(TUTTI, "info", env=placed_by_slurm(0, 40, node=40), status=2)


def test_a_task_of_flux_without_mpi_does_not_train_alone():
    task = {"FLUX_JOB_ID": "f1", "FLUX_JOB_SIZE": "2", "FLUX_JOB_NNODES": "2", "FLUX_TASK_RANK": "0"}
    assert "Flux has started this process as rank 0" in run(*TRAIN, "--output-dir", "", env=task, status=2)


def test_the_script_of_flux_batch_is_not_a_task_of_pals():
    left_by_broker = {"FLUX_URI": "local:///broker", "PALS_APID": "77", "PALS_RANKID": "0"}
    assert_line(r"^ranks +1", run(TUTTI, "info", env=left_by_broker))


def test_tasks_of_the_cray_plugin_connect_without_the_mpi_of_cray():
    def task(rank):
        of_plugin = {"SLURM_MPI_TYPE": "cray_shasta", "PALS_APID": "7.0", "PMI_JOBID": "7", "PMI_SIZE": "2"}
        return slurm_variables(rank, [2]) | of_plugin | {"PALS_RANKID": rank, "PMI_RANK": rank}

    other = Background(TUTTI, "info", env=task(1))
    assert_line(r"^ranks +2", run(TUTTI, "info", env=task(0)))
    other.finish(0)


def test_a_wrong_argument_is_reported_once():
    output = run(*TRAIN, "--ranks", 3, "--data", "missing.csv", "--output-dir", "none", status=2)
    assert sum("missing.csv" in line for line in output.splitlines()) == 1


def test_two_launchers():
    output = run(
        *TRAIN, "--ranks", 3, env={"OMPI_COMM_WORLD_SIZE": "2", "OMPI_COMM_WORLD_RANK": "0"}, status=2
    )
    assert "--ranks 3: Open MPI has already started 2 processes" in output


def test_the_ranks_leave_the_standard_input_alone():
    Path("input").write_text("1\n2\n4\n")
    with open("input") as file:
        subprocess.run([*TRAIN, "--ranks", "2", "--steps", "1", "--output-dir", ""], stdin=file, check=True)
        assert file.read() == "1\n2\n4\n"


def test_a_signal_to_the_first_process_stops_all():
    job = start_slow_job(2)
    job.terminate()
    job.finish(75)
    assert Path("run/checkpoint.tutti").stat().st_size > 0


def test_the_ranks_stop_if_the_first_process_is_killed(folder):
    job = start_slow_job(2)
    job.kill()
    job.wait()
    wait_for_no_process(folder)
    assert Path("run/checkpoint.tutti").stat().st_size > 0


def test_a_killed_rank_is_named_and_the_others_save_the_model(folder):
    job = start_slow_job(3)
    last = ranks_in(folder)[2]
    os.kill(last, signal.SIGKILL)
    assert_line(rf"rank 2 \(pid {last}\) was ended by a signal", job.finish(137))
    assert list(Path("run").glob("*.tutti"))


@pytest.mark.parametrize("victim", [0, 1])
def test_a_rank_that_dies_before_the_job_has_formed_ends_the_others(folder, victim):
    # With this timeout, the others would outlast the test.
    fault = {
        "LD_PRELOAD": str(TUTTI.parent / "tests/programs/libinject_fault.so"),
        "TUTTI_TIMEOUT": "1000000",
    }
    fault["INJECT_FAULT"] = f"socket {'connect' if victim else 'accept4'} 1 0"
    output = run(*TRAIN, "--ranks", 2, "--output-dir", "", env=fault, status=137)
    assert_line(rf"rank {victim} \(pid \d+\) was ended by a signal", output)
    assert not processes_in(folder)


def test_a_frozen_rank_does_not_outlive_the_failed_job(folder):
    job = start_slow_job(2, env={"TUTTI_TIMEOUT": "15"})
    frozen = ranks_in(folder)[1]
    os.kill(frozen, signal.SIGSTOP)
    assert f"pid {frozen}" in job.finish(1)
    assert not processes_in(folder)
