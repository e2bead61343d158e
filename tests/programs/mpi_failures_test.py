"""What the programs of an MPI job print if ranks disagree, throw, hang or are killed."""

import pytest
from programs import ANY_FAILURE, BUILD, assert_lines, mpirun, run

PROGRAMS = BUILD / "tests/programs"
pytestmark = pytest.mark.mpi


def fault(name, ranks, *options):
    """`options` are those of Open MPI's launcher."""
    return pytest.param(name, ranks, options, id=name, marks=[pytest.mark.mpi("openmpi")] * bool(options))


# With a simulated link, each rank is a host of its own.
@pytest.mark.parametrize("link", [None, "10gbit,0.05ms"])
@pytest.mark.parametrize(
    "name, ranks, options",
    [
        fault("roots", 4),
        fault("counts", 3),
        fault("uneven", 2),
        fault("outlive", 3),
        fault("work_beside_a_group", 2),
        # Without single-copy support, as in most containers, the MPI library copies a long message
        # in many steps.
        fault("own_messages", 2, "--mca", "btl_vader_single_copy_mechanism", "none"),
        fault("killed", 3, "--enable-recovery"),
        fault("killed_outside_the_group", 3, "--enable-recovery"),
        fault("killed_before_a_split", 3, "--enable-recovery"),
        fault("killed_at_the_end", 2, "--enable-recovery"),
    ],
)
def test_every_living_rank_gets_the_right_error(name, ranks, options, link):
    output = run(*mpirun(ranks), *options, PROGRAMS / "mpi_faults", name, env={"TUTTI_EMULATE_LINK": link})
    assert_lines(
        output,
        some=[f"^rank {rank}: right$" for rank in range(ranks) if rank != 1 or not name.startswith("killed")],
    )


def test_a_rank_that_reads_its_input():
    assert_lines(
        run(*mpirun(2), PROGRAMS / "mpi_faults", "reads_input"), some=["^rank 0: right$", "^rank 1: right$"]
    )


@pytest.mark.parametrize(
    "where, message", [("call", "in a session"), ("work", "beside work"), ("all", "in a session")]
)
def test_an_exception_passes_through_the_session(where, message):
    output = run(*mpirun(3), PROGRAMS / "mpi_unwind", where, status=ANY_FAILURE)
    assert_lines(output, some=[f"^caught: thrown {message}$"], never=["not reached"])


# For each tag of mpi_selftest.cpp: lines that must be printed, and lines that must not.
REPORTS = {
    "passes": ([r"^3 ranks: all passed \(6 assertions\)$"], ["failed"]),
    "fails": (
        [r"^==== rank 1 of 3 failed \(.*, pid \d+\) ====$", "fails on rank 1"],
        ["==== rank [02]", "all passed"],
    ),
    "alike": ([r"^==== rank 1, 2 of 3 failed \(.*pid.*; .*pid.*\) ====$"], ["==== rank 0"]),
    "throws": (["^==== rank 2 of 3 failed", "thrown by rank 2"], ["watchdog"]),
    "deserts": (
        [
            "watchdog: rank 1 of 3 .* hangs in",
            "thrown by rank 1",
            "watchdog: rank 0 of 3 .* hangs in test case 'rank 1 throws, the",
        ],
        [],
    ),
    "hangs": (
        ["watchdog: rank 0 of 3 .* hangs in test case 'rank 1 does not reach the barrier'"],
        ["all passed"],
    ),
    "nosuch": (["no test case ran"], ["all passed"]),
}


@pytest.mark.parametrize("tag", REPORTS)
def test_the_main_function_of_mpi_tests_reports(tag):
    output = run(
        *mpirun(3),
        PROGRAMS / "mpi_selftest",
        f"[.{tag}]",
        status=0 if tag == "passes" else ANY_FAILURE,
        env={"TUTTI_TEST_LIMIT": 4},
    )
    assert_lines(output, some=REPORTS[tag][0], never=REPORTS[tag][1])
