"""An unchanged MPI program with the library of bridges/preload."""

import sys
from pathlib import Path

import pytest
from mpi_programs import FUNCTIONS, compile_with, preloading, taken
from programs import CONFIG, assert_line, assert_lines, execute, mpirun, run

LONG = pytest.mark.long("mpi")


@pytest.mark.parametrize(
    ("library", "ranks"), [("openmpi", 3), ("mpich", 2), pytest.param("openmpi", 8, marks=LONG)]
)
def test_the_results_are_those_of_mpi(library, ranks):
    compile_with(library, "unchanged", link=None)
    output = run(*mpirun(ranks, library), *preloading(), "./unchanged", "calls")
    assert all(taken(output).values())
    reasons = ["Allreduce.* their type", "Alltoall.* at their size", "Barrier.* has one rank"]
    assert_lines(output, once=reasons, never=["warning", "error"])


def test_a_program_can_link_the_library():
    compile_with("openmpi", "unchanged", link="tutti_preload")
    output = run(*mpirun(2, "openmpi"), "./unchanged", 1, env={"TUTTI_PRELOAD_REPORT": "on"})
    assert taken(output)["Allgather"] == 9000


@pytest.mark.parametrize(("library", "times"), [("openmpi", 100), pytest.param("mpich", 2100, marks=LONG)])
def test_only_the_first_and_the_busy_communicators_are_set_up(library, times):
    compile_with(library, "unchanged", link=None)
    output = run(*mpirun(2, library), *preloading(), "./unchanged", times)
    # The first two make three calls each, and the last one is set up in its call 8,192 of 9,000.
    assert taken(output)["Allgather"] == 2 * 3 + 809


@pytest.mark.parametrize("reason", ["GPU memory", "is off"])
def test_one_rank_decides_for_all(reason):
    compile_with("openmpi", "unchanged", link=None)
    Path("driver.c").write_text("int driver;\n")
    run(CONFIG.cc, "-shared", "-Wl,-soname,libcuda.so.1", "driver.c", "-o", "driver.so")
    second = preloading("./driver.so")
    if reason == "is off":
        second = [*preloading(), "TUTTI_PRELOAD=off"]
    program = ["./unchanged", "calls"]
    output = run(*mpirun(1, "openmpi"), *preloading(), *program, ":", "-n", 1, *second, *program)
    assert not any(taken(output).values())
    assert_line(f"Allreduce.*{reason}", output)


def test_a_failed_call_reaches_the_error_handler():
    compile_with("openmpi", "unchanged", link=None)
    result = execute(*mpirun(2, "openmpi"), *preloading(), "./unchanged", "mismatch")
    assert result.returncode != 0
    assert_line("tutti .* error: .*allreduce", result.stderr)


@pytest.mark.parametrize("library", ["openmpi", "mpich"])
def test_the_program_may_load_mpi_later_and_privately(library):
    compile_with(library, "unchanged", link=None)
    run(f"mpicc.{library}", "-shared", "-fPIC", Path(__file__).with_name("unchanged.c"), "-o", "plugin.so")
    code = "import ctypes as C; C.CDLL('./plugin.so').main(2, (C.c_char_p * 3)(b'plugin', b'1'))"
    output = run(*mpirun(2, library), *preloading(), sys.executable, "-c", code)
    assert taken(output)["Allgather"] == 9000
    assert "libmpi" not in run(*preloading(), "cat", "/proc/self/maps")


def test_a_failed_setup_leaves_the_calls_to_mpi():
    compile_with("openmpi", "unchanged", link=None)
    output = run(*mpirun(2, "openmpi"), *preloading(), "TUTTI_PORTS=none", "./unchanged", "calls")
    assert not any(taken(output).values())
    assert_lines(output, once=["Allreduce.*could not start"], some=["stay with MPI.*TUTTI_PORTS"])


def test_habits_that_mpi_tolerates_and_a_wait_without_sleep():
    compile_with("openmpi", "unchanged", link=None)
    counts = taken(run(*mpirun(2, "openmpi"), *preloading(), "./unchanged", "habits"))
    assert counts["Allgather"] == counts["Reduce_scatter"] == 1


@pytest.mark.root
@pytest.mark.long("networks")
def test_reductions_are_taken_between_nodes(hosts, folder):
    compile_with("openmpi", "unchanged", link=None)
    job = hosts.start_mpirun(*preloading(), folder / "unchanged", "calls", places=(1, 1, 2))
    assert job.status(120) == 0, job.output
    counts = taken(job.output)
    assert all(counts[name] for name in FUNCTIONS[:3])
    assert not any(counts[name] for name in FUNCTIONS[3:])
    assert_line("Barrier.*between these nodes", job.output)
