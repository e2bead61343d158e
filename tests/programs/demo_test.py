"""Tests what scripts/demo and scripts/test print, with the real program and fakes of the build tools.

.ci/run has the real builds.
"""

import os
import re
import shutil
from pathlib import Path

import pytest
from programs import BUILD, CONFIG, SCRIPTS, TUTTI, assert_lines, run, write_program


@pytest.fixture(autouse=True)
def clone(folder, monkeypatch):
    shutil.copytree(SCRIPTS, "scripts")
    for program in ("scripts/setup", "bin/cmake", "bin/ninja", "bin/ctest"):
        write_program(program, "exit 0")
    monkeypatch.setenv("PATH", str(folder / "bin"), prepend=os.pathsep)
    Path("build/tests").mkdir(parents=True)
    Path("build/tests/config.json").write_text('{"mpi": ""}')
    for file in (TUTTI, *BUILD.glob("libtutti-mpi-*.so")):
        Path("build", file.name).symlink_to(file)


@pytest.mark.parametrize("with_mpi", [False, pytest.param(True, marks=pytest.mark.mpi)])
def test_the_demo_fits_a_screen_and_its_advice_works(with_mpi):
    if with_mpi:
        Path("build/CMakeCache.txt").write_text(f"MPIEXEC_EXECUTABLE:FILEPATH={CONFIG.mpiexec}\n")
    output = run("scripts/demo")
    rows = ["tutti, ring", "tutti, tree", "tutti, default"] + ["MPI_Allreduce"] * with_mpi
    assert re.findall(r"^  (\S.*?)(?: +(?!0\.0)\d+\.\d){3}$", output, re.MULTILINE) == rows
    assert_lines(
        output, once=[r"^  test accuracy +9[6-9]\.", "bit-identical on 4 ranks"], never=["warning", "^epoch"]
    )
    assert ("run-mpi" in output) == with_mpi
    assert len(output.splitlines()) < 24 and max(map(len, output.splitlines())) <= 80, output
    for command in output.partition("Try next:\n")[2].splitlines():
        run("bash", "-c", command)


@pytest.mark.mpi
def test_the_demo_does_without_an_mpi_that_cannot_start():
    Path("build/CMakeCache.txt").write_text(
        f"MPIEXEC_EXECUTABLE:FILEPATH={write_program('bin/mpiexec', 'exit 1')}\n"
    )
    assert_lines(
        run("scripts/demo"),
        once=["^MPI does not start", "bit-identical on 4 ranks", "tutti, ring"],
        never=["MPI_Allreduce"],
    )


def test_options_reach_the_training():
    Path("build/CMakeCache.txt").write_text(f"MPIEXEC_EXECUTABLE:FILEPATH={CONFIG.mpiexec}\n")
    assert "bit-identical" in run("scripts/demo", "--elastic", "--output-dir", "run", "--epochs", 1)
    assert_lines(
        run("scripts/demo", "--epochs", 2, "--ranks", 3), once=["^epoch +2/2", "bit-identical on 3 ranks"]
    )
    assert_lines(
        run("scripts/demo", "--epocs", 2, status=2), once=["unknown option --epocs"], never=["Try next"]
    )


@pytest.mark.parametrize("script", ["demo", "test"])
@pytest.mark.parametrize("tool", ["cmake", "ninja"])
def test_a_failed_build_ends_the_script(script, tool):
    write_program(f"bin/{tool}", "echo planted error; exit 1")
    assert run(f"scripts/{script}", status=1) == "planted error\n"


@pytest.mark.parametrize("status", [0, 8])
def test_the_quick_tests_keep_the_status_and_say_what_they_leave_out(status):
    write_program("bin/ctest", f"exit {status}")
    assert_lines(
        run("scripts/test", status=status),
        once=["^Left out:", "scripts/test all", "^Skipped: all jobs under mpirun"],
    )


def test_ctest_is_told_the_number_of_cores():
    write_program("bin/ctest", 'echo "$CTEST_PARALLEL_LEVEL at once"')
    variables = {"CTEST_PARALLEL_LEVEL": None, "OMP_NUM_THREADS": 64}
    assert (
        run("taskset", "-c", min(os.sched_getaffinity(0)), "scripts/test", "all", env=variables)
        == "2 at once\n"
    )
