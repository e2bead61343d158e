"""Tests that scripts/lib.sh gives each MPI launcher the options that it needs, and counts the processes
killed for lack of memory."""

import os
from pathlib import Path

import pytest
from programs import SCRIPTS, run, write_program

AS_ROOT = "--allow-run-as-root" if os.geteuid() == 0 else ""
OPEN_MPI_4 = f"{AS_ROOT} --oversubscribe --mca mpi_yield_when_idle 1 -x OPAL_OUTPUT_STDERR_FD=2"
OPEN_MPI_5 = f"{AS_ROOT} --map-by :oversubscribe --mca mpi_yield_when_idle 1"


def call(commands, status=0):
    return run("bash", "-c", f'set -euo pipefail; source "$0"; {commands}', SCRIPTS / "lib.sh", status=status)


@pytest.mark.parametrize(
    "version, ranks, options",
    [
        ("mpirun (Open MPI) 4.1.4", 4, OPEN_MPI_4),
        ("mpirun (Open MPI) 4.1.4", 5, f"{OPEN_MPI_4} --bind-to none"),
        ("mpirun (Open MPI) 5.0.3", 4, OPEN_MPI_5),
        ("mpirun (Open MPI) 5.0.3", 5, f"{OPEN_MPI_5} --bind-to none"),
        ("HYDRA build details: Version: 4.0.2", 5, ""),
        ("Intel(R) MPI Library for Linux* OS, Version 2021.11 Build 20231005", 5, ""),
    ],
)
def test_the_options_of_a_launcher_on_four_cores(version, ranks, options):
    write_program("mpirun", f"echo '{version}'")
    assert (
        call(f'jobs=4 MPIRUN=./mpirun mpi_launch {ranks}; echo "${{launch[@]}}"').split()
        == f"./mpirun -n {ranks} {options}".split()
    )


def test_a_machine_without_mpirun():
    assert "no mpirun found; scripts/setup installs one" in call(
        "MPIRUN= PATH=/nonexistent build=/nonexistent mpi_launch 2", status=1
    )


@pytest.mark.parametrize(
    "kills, group, file, counters",
    [
        (3, "0::/user/job", "sys/fs/cgroup/user/job/memory.events", "oom 4\noom_kill 3\noom_group_kill 0"),
        (2, "4:memory:/job", "sys/fs/cgroup/memory/job/memory.oom_control", "under_oom 0\noom_kill 2"),
        (
            2,
            "4:hugetlb,memory:/job",
            "sys/fs/cgroup/memory/job/memory.oom_control",
            "under_oom 0\noom_kill 2",
        ),
        (5, "0::/", "proc/vmstat", "nr_free_pages 9\noom_kill 5"),
        (0, "0::/", "proc/vmstat", "nr_free_pages 9"),
    ],
)
def test_memory_kills(kills, group, file, counters):
    for path, text in ((Path("proc/self/cgroup"), f"8:cpu:/other\n{group}"), (Path(file), counters)):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text + "\n")
    assert int(call("memory_kills .")) == kills
