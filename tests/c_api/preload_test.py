"""An unchanged MPI program with the library of bridges/preload."""

import re
from pathlib import Path

import pytest
from mpi_programs import compile_with
from programs import BUILD, CONFIG, assert_line, assert_lines, execute, mpirun, run

LONG = pytest.mark.long("mpi")
FUNCTIONS = "Allreduce Reduce Reduce_scatter Allgather Alltoall Barrier".split()


def preloading(library, *before):
    """Returns the words that start a program with the library, and with a report."""
    files = [*before, BUILD / f"libtutti_preload_{library}.so"]
    return ["env", f"LD_PRELOAD={':'.join(map(str, files))}", "TUTTI_PRELOAD_REPORT=on"]


def taken(report):
    counts = {name: int(count) for name, count in re.findall(r"MPI_(\w+)\S*: (\d+) taken", report)}
    assert list(counts) == FUNCTIONS, report
    return counts


@pytest.mark.parametrize(
    ("library", "ranks"), [("openmpi", 3), ("mpich", 2), pytest.param("openmpi", 8, marks=LONG)]
)
def test_the_results_are_those_of_mpi(library, ranks):
    compile_with(library, "unchanged", link=None)
    output = run(*mpirun(ranks, library), *preloading(library), "./unchanged", "calls")
    assert all(taken(output).values())
    reasons = ["Allreduce.* their type", "Alltoall.* at their size", "Barrier.* has one rank"]
    assert_lines(output, once=reasons, never=["warning", "error"])


def test_a_program_can_link_the_library():
    compile_with("openmpi", "unchanged", link="tutti_preload_openmpi")
    output = run(*mpirun(2, "openmpi"), "./unchanged", 1, env={"TUTTI_PRELOAD_REPORT": "on"})
    assert taken(output)["Allgather"] == 9000


@pytest.mark.parametrize(("library", "times"), [("openmpi", 100), pytest.param("mpich", 2100, marks=LONG)])
def test_only_the_first_and_the_busy_communicators_are_set_up(library, times):
    compile_with(library, "unchanged", link=None)
    output = run(*mpirun(2, library), *preloading(library), "./unchanged", times)
    # The first four make three calls each, and the last one is set up in its call 8,192 of 9,000.
    assert taken(output)["Allgather"] == 4 * 3 + 809


@pytest.mark.parametrize("reason", ["GPU memory", "is off"])
def test_one_rank_decides_for_all(reason):
    compile_with("openmpi", "unchanged", link=None)
    Path("driver.c").write_text("int driver;\n")
    run(CONFIG.cc, "-shared", "-Wl,-soname,libcuda.so.1", "driver.c", "-o", "driver.so")
    second = preloading("openmpi", "./driver.so")
    if reason == "is off":
        second = [*preloading("openmpi"), "TUTTI_PRELOAD=off"]
    program = ["./unchanged", "calls"]
    output = run(*mpirun(1, "openmpi"), *preloading("openmpi"), *program, ":", "-n", 1, *second, *program)
    assert not any(taken(output).values())
    assert_line(f"Allreduce.*{reason}", output)


def test_a_failed_call_reaches_the_error_handler():
    compile_with("openmpi", "unchanged", link=None)
    result = execute(*mpirun(2, "openmpi"), *preloading("openmpi"), "./unchanged", "mismatch")
    assert result.returncode != 0
    assert_line("tutti .* error: .*allreduce", result.stderr)


def test_the_library_for_another_mpi_is_refused():
    mpirun(1, "mpich")
    compile_with("openmpi", "unchanged", link=None)
    assert "use libtutti_preload_openmpi.so" in run(*preloading("mpich"), "./unchanged", 1, status=1)


@pytest.mark.root
@pytest.mark.long("networks")
def test_reductions_are_taken_between_nodes(hosts, folder):
    compile_with("openmpi", "unchanged", link=None)
    job = hosts.start_mpirun(*preloading("openmpi"), folder / "unchanged", "calls", places=(1, 1, 2))
    assert job.status(120) == 0, job.output
    # tutti keeps MPI between the nodes if it measures that TCP is slower.
    counts = taken(job.output)
    assert len({bool(counts[name]) for name in FUNCTIONS[:3]}) == 1
    assert not any(counts[name] for name in FUNCTIONS[3:])
    assert_line("Barrier.*between these nodes", job.output)
