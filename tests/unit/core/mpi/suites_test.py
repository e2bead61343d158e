"""Runs the Catch2 programs whose ranks are processes of MPI."""

import pytest
from programs import BUILD, CONFIG, mpirun, run

WATCHDOG_SECONDS = 170  # a rank that hangs then says where


def suite(program, ranks, long_ranks=(), library=None):
    return [
        pytest.param(
            program,
            count,
            library,
            id=f"{program}-{count}",
            marks=[pytest.mark.long("mpi")] * (count in long_ranks),
        )
        for count in sorted((*ranks, *long_ranks))
    ]


SUITES = [
    *suite("core/mpi/mpi_conformance", (1, 2, 3, 5), (4, 8)),
    *suite("core/mpi/mpi_control_channel", (1, 3)),
    *suite("core/mpi/mpi_large", (2,)),
    *suite("compression/reducer/mpi_reducer", (2, 4)),
]
if CONFIG.has_program:
    SUITES += suite("cuda/mpi_devices", (2,), (1, 3, 4, 8))
if CONFIG.mpi != "mpich":
    SUITES += suite("core/mpi/mpich_conformance", (1, 2, 3), library="mpich") + suite(
        "core/mpi/mpich_reducer", (2, 4), library="mpich"
    )


@pytest.mark.parametrize("program, ranks, library", SUITES)
def test_suite(program, ranks, library):
    run(
        *mpirun(ranks, library),
        BUILD / "tests/unit" / program,
        env={"TUTTI_TEST_LIMIT": WATCHDOG_SECONDS},
        timeout=WATCHDOG_SECONDS + 10,
    )
