"""Programs on the C API under mpirun.

The test with dlib is a long one, and prints the accuracy and the step times.
"""

import gzip
import re
import statistics
import time
from pathlib import Path

import pytest
from mpi_programs import compile_with
from programs import BUILD, SCRIPTS, Background, run
from waiting import wait_until

FASHION = Path("/usr/share/datasets/fashion-mnist")


@pytest.mark.parametrize(
    ("library", "ranks", "shared_memory"), [("openmpi", 5, "on"), ("openmpi", 5, "off"), ("mpich", 3, "on")]
)
def test_a_program_passes_its_own_communicator(library, ranks, shared_memory):
    compile_with(library, "own_mpi")
    run(f"mpiexec.{library}", "-n", ranks, "./own_mpi", env={"TUTTI_SHM": shared_memory})


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long("mpi"))


@pytest.mark.parametrize("library", ["openmpi", "mpich"])
@pytest.mark.parametrize(
    ("level", "ranks", "shared_memory"),
    [
        ("funneled", 2, "on"),
        ("multiple", 2, "on"),
        long("single", 3, "on"),
        long("serialized", 3, "on"),
        long("funneled", 3, "off"),
        long("multiple", 3, "off"),
    ],
)
def test_the_requests_of_a_program_advance_in_every_wait(library, level, ranks, shared_memory):
    compile_with(library, "own_requests")
    output = run(f"mpiexec.{library}", "-n", ranks, "./own_requests", level, env={"TUTTI_SHM": shared_memory})
    assert "complete after" in output


@pytest.mark.long("mpi")
@pytest.mark.parametrize("library", ["openmpi", "mpich"])
def test_requests_with_many_round_trips_complete_while_a_group_forms(library):
    compile_with(library, "own_requests")
    assert "complete after" in run(f"mpiexec.{library}", "-n", 2, "./own_requests", "funneled", 1000)


@pytest.mark.long("mpi")
@pytest.mark.parametrize("late_for", ["init", "session"])
def test_one_rank_warns_for_all_that_wait_at_the_start(late_for):
    compile_with("openmpi", "late_rank")
    log = Path("log")
    with Background("mpiexec.openmpi", "-n", 3, "./late_rank", late_for, env={"TUTTI_TIMEOUT": None}) as job:
        try:
            wait_until(lambda: "has waited" in log.read_text(), log.read_text, 200)
            time.sleep(3)  # the other rank has waited as long by now
        finally:
            Path("go").touch()
    assert job.returncode == 0 and log.read_text().count("has waited") == 1, log.read_text()


@pytest.mark.root
@pytest.mark.long("networks")
@pytest.mark.parametrize("level", ["funneled", "multiple"])
def test_the_requests_of_a_program_advance_between_hosts(hosts, folder, level):
    compile_with("openmpi", "own_requests")
    job = hosts.start_mpirun(folder / "own_requests", level, places=(1, 1, 2, 2))
    assert job.status(120) == 0 and "complete after" in job.output, job.output


@pytest.mark.skipif(
    not (FASHION.exists() and Path("/usr/include/dlib").exists()), reason="run scripts/setup --dlib"
)
@pytest.mark.long("data")
def test_dlib(folder):
    run("cmake", "--install", BUILD, "--prefix", "installed")
    run(
        "cmake",
        "-S",
        "installed/share/tutti/examples/dlib",
        "-B",
        "build",
        f"-DCMAKE_PREFIX_PATH={folder}/installed",
    )
    assert set(re.findall(r"-std=\S+", run("cmake", "--build", "build", "--verbose", timeout=900))) == {
        "-std=gnu++14"
    }
    for file in FASHION.glob("*.gz"):
        Path(file.stem).write_bytes(gzip.decompress(file.read_bytes()))

    def train(ranks, steps, *method):
        program = "build/with_tutti" if method else "build/with_mpi"
        output = run(
            SCRIPTS / "run-mpi",
            ranks,
            program,
            ".",
            steps,
            *method,
            env={"OPENBLAS_NUM_THREADS": "1"},
            timeout=900,
        )
        return tuple(map(float, re.search(r"test accuracy (\S+) %, (\S+) ms", output).groups()))

    assert 70 < train(2, 200, "bsp", "powersgd")[0] != train(2, 200, "bsp")[0]
    for ranks in (1, 2, 4):
        for method in (["bsp"], ["local:period=8", "int8"], ["auto"]):
            accuracy, milliseconds = train(ranks, 1400, *method)
            print(f"{ranks} ranks, {' '.join(method)}: {accuracy} %, {milliseconds} ms")
            assert accuracy > 86
        turns = [(train(ranks, 200, "bsp"), train(ranks, 200)) for _ in range(7)]
        print(
            f"{ranks} ranks, step time of bsp / MPI_Allreduce: "
            f"{statistics.median(ours[1] / theirs[1] for ours, theirs in turns):.3f}"
        )
        ours, theirs = turns[0]
        # Two numbers have only one order of additions.
        assert ours[0] == pytest.approx(theirs[0], abs=0 if ranks <= 2 else 1)
