"""A rank that has finished an exchange must let its peers finish it too, whatever it waits for next."""

import os

import pytest
from programs import BUILD, assert_lines, mpirun, run

PROGRAM = BUILD / "tests/programs/mpi_progress"
WAITS = (
    "allreduce long-allreduce async-allreduce barrier split part-allreduce part-receive "
    "join group-allreduce group-async-allreduce group-receive file"
).split()
# Open MPI would otherwise give up the core once for each pending message, which takes long on a busy machine.
VARIABLES = {"TUTTI_TIMEOUT": "120", "OMPI_MCA_mpi_yield_when_idle": "0"}
pytestmark = pytest.mark.mpi


def assert_complete(output, waits):
    assert_lines(output, once=[f"^{wait}: complete$" for wait in waits], never=["wrong"])


def run_on_one_core(library, ranks, exchange, repeats, waits, **variables):
    one_core = ("taskset", "--cpu-list", max(os.sched_getaffinity(0)))
    command = (*mpirun(ranks, library), *one_core, PROGRAM, exchange, repeats, *waits)
    assert_complete(run(*command, env=VARIABLES | variables), waits)


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long("mpi"))


@pytest.mark.parametrize(
    "library, ranks, shared_memory",
    [
        ("openmpi", 2, "on"),
        ("mpich", 2, "on"),
        long("openmpi", 3, "on"),
        long("mpich", 3, "on"),
        long("openmpi", 2, "off"),
        long("mpich", 2, "off"),
    ],
)
def test_sent_messages_arrive_during_every_wait(library, ranks, shared_memory):
    run_on_one_core(library, ranks, "messages", 1, WAITS, TUTTI_SHM=shared_memory)


@pytest.mark.long("mpi")
@pytest.mark.parametrize("library", ["openmpi", "mpich"])
@pytest.mark.parametrize("codec", ["bf16", "int8", "int4", "topk"])
def test_a_compressed_exchange_completes_during_every_wait(library, codec):
    run_on_one_core(library, 2, codec, 4, WAITS)


@pytest.mark.root
@pytest.mark.long("networks")
def test_sent_messages_arrive_during_every_wait_between_hosts(hosts):
    job = hosts.start_mpirun(PROGRAM, "messages", 1, *WAITS, places=(1, 1, 2), **VARIABLES)
    assert job.status(600) == 0, job.output
    assert_complete(job.output, WAITS)
