"""Starts C++ and PyTorch on two simulated hosts with the real launchers, and with no variable set by hand."""

import contextlib
import os
import re
import sys

import pytest
from jobs import hash_in
from launch_test import JOB, result_in
from network import Hosts
from programs import ANY_FAILURE, BUILD, TUTTI, Background, assert_lines, from_conda_forge, mpirun, run
from slurm import slurm_on

pytestmark = [
    pytest.mark.long("torch-clusters"),
    pytest.mark.root,
    pytest.mark.mpi("openmpi"),
    pytest.mark.mpi("mpich"),
]
TRAIN = [TUTTI, "train", "--steps", 40, "--output-dir", ""]
TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]


@contextlib.contextmanager
def launcher(name, hosts):
    """Yields a function that starts a command with two ranks on each host.

    The first process that it returns has the output of rank 0.
    """
    agent = hosts.folder / "agent"
    if name.startswith("srun"):
        with slurm_on(hosts) as variables:
            yield lambda command: [
                hosts.start(1, *name.split(), "--nodes", 2, "--ntasks-per-node", 2, *command, **variables)
            ]
    elif name == "torchrun":
        options = ["--nnodes", 2, "--nproc-per-node", 2, "--master-addr", "h1", "--no-python"]
        yield lambda command: [
            hosts.start(host, *TORCHRUN, *options, "--node-rank", host - 1, *command) for host in (1, 2)
        ]
    elif name == "prterun":
        # LD_LIBRARY_PATH is what `module load` would set.
        prefix = from_conda_forge("openmpi5", "openmpi=5", options=())
        options = [
            "--allow-run-as-root",
            "--host",
            "h1:2,h2:2",
            "--bind-to",
            "none",
            "--prtemca",
            "plm_ssh_agent",
            agent,
        ]
        yield lambda command: [
            hosts.start(
                1, prefix / "bin/prterun", *options, "-n", 4, *command, LD_LIBRARY_PATH=prefix / "lib"
            )
        ]
    elif name == "mpiexec of MPICH":
        options = ["-launcher", "ssh", "-launcher-exec", agent, "-hosts", "h1:2,h2:2"]
        yield lambda command: [hosts.start(1, *mpirun(4, "mpich"), *options, *command)]
    else:
        yield lambda command: [hosts.start(1, *hosts.mpirun(places=(1, 1, 2, 2)), *command)]


def output_of(processes):
    assert [process.status(120) for process in processes] == [0] * len(processes), [
        process.output for process in processes
    ]
    return processes[0].output


@pytest.fixture(scope="module")
def expected():
    """The hashes of the two models after training on one host without MPI."""
    return hash_in(run(*TRAIN, "--ranks", 4)), result_in(
        run(*TORCHRUN, "--standalone", "--nproc-per-node", 4, *JOB[1:])
    )["weights"]


@pytest.mark.parametrize(
    "name, reported, library",
    [
        ("mpirun", "Open MPI", "Open MPI"),
        ("mpiexec of MPICH", "MPICH or Intel MPI (PMI)", "MPICH"),
        ("prterun", "a launcher with PMIx", "Open MPI v5"),
        ("srun --mpi=pmix", "Slurm with PMIx", "Open MPI"),
        ("srun --mpi=pmi2", "Slurm with PMI", "MPICH"),
        ("srun", "Slurm without PMI", "none"),
        ("torchrun", "torchrun", "none"),
    ],
)
def test_every_launcher_trains_the_same_models(name, reported, library, expected):
    with Hosts(2) as hosts, launcher(name, hosts) as start:
        assert_lines(
            output_of(start([TUTTI, "info"])),
            once=[f"^launcher +{re.escape(reported)}$", f"^MPI +{library}", "^ranks +4$"],
        )
        assert hash_in(output_of(start(TRAIN))) == expected[0]
        output = output_of(start(JOB))
    result = result_in(output)
    print(result)
    assert (result["launcher"], result["hosts"]) == (reported, {"h1": [0, 1], "h2": [2, 3]})
    # MPICH's UCX finds System V memory between these hosts.
    assert result["interface"] == ("" if library == "MPICH" else "net0")
    assert result["weights"] == expected[1]
    assert_lines(output, never=["tutti.*warning", "UCX +WARN"])


def test_a_network_that_is_not_ip_carries_all_gradients(expected):
    with Hosts(2) as hosts:
        variables = hosts.fabric("sysv,self")
        output = output_of([hosts.start_mpirun(*JOB, places=(1, 1, 2, 2), **variables)])
        assert hosts.sent_bytes(2, "net0") < 200_000
    result = result_in(output)
    assert (result["transport"], result["interface"], result["weights"]) == ("MPI", "", expected[1])
    assert_lines(output, never=["tutti.*warning", "UCX +WARN"])


SUM = """
import sys, torch, tutti_torch
torch.distributed.init_process_group("tutti")
total = torch.tensor(int(sys.argv[1]))
torch.distributed.all_reduce(total)
assert total == 2 * int(sys.argv[1]), total
"""


@pytest.mark.parametrize("program", ["prterun", "mpirun"])
def test_open_mpi_4_never_falls_apart_under_the_launchers_of_5(program):
    start = [
        from_conda_forge("openmpi5", "openmpi=5", options=()) / "bin" / program,
        "--allow-run-as-root",
        "-n",
        2,
    ]
    assert_lines(run(*start, *TRAIN), once=["^training .* on 2 ranks"])
    if "Open MPI v4" in run(*start, TUTTI, "info"):  # by default, it would make each process a singleton
        output = run(*start, "env", "OMPI_MCA_schizo=^flux", *TRAIN, status=ANY_FAILURE)
        assert_lines(output, some=["belongs to another MPI library"], never=["on 1 rank"])


@pytest.mark.parametrize("pair", range(20))
def test_two_jobs_start_together_on_one_node(pair, tmp_path):
    launch = mpirun(2, ("openmpi", "mpich")[pair % 2])
    for value in 1, 100:
        (tmp_path / str(value)).mkdir()  # two of Open MPI's launchers race for a common folder
    jobs = [
        Background(
            *launch,
            sys.executable,
            "-c",
            SUM,
            value,
            env={"TMPDIR": tmp_path / str(value)},
            log=tmp_path / f"{value}.log",
        )
        for value in (1, 100)
    ]
    for job in jobs:
        job.finish(0)


BESIDE_MPI4PY = """
import os, sys, torch
if sys.argv[1] == "first":
    from mpi4py import MPI
import tutti_torch
torch.distributed.init_process_group("tutti")
from mpi4py import MPI
for _ in range(20):
    total = torch.ones(1 << 16)
    work = torch.distributed.all_reduce(total, async_op=True)
    assert MPI.COMM_WORLD.allreduce(1) == 2
    work.wait()
    assert total.min() == 2
os.write(1, f"transport {tutti_torch.network().transport} {MPI.Get_library_version()[:5]};".encode())
"""


@pytest.fixture(scope="module")
def mpi4py(tmp_path_factory):
    """Returns a folder with the package.

    It stays out of the environment, where Lightning would find it and start MPI.
    """
    folder = tmp_path_factory.mktemp("mpi4py")
    run(
        sys.executable,
        *"-m pip install --quiet --only-binary :all:".split(),
        *("--target", folder, "mpi4py"),
    )
    # The wheel asks for MPICH by its usual name, which Debian has changed.
    (folder / "libmpi.so.12").symlink_to(
        re.search(r"libmpich.so.12 => (\S+)", run("ldd", BUILD / "libtutti-mpi-mpich.so"))[1]
    )
    return folder


@pytest.mark.parametrize("library, name", [("openmpi", "Open"), ("mpich", "MPICH")])
@pytest.mark.parametrize("order", ["first", "second"])
def test_beside_mpi4py(mpi4py, library, name, order):
    variables = {
        "TUTTI_SHM": "off",
        "MPI4PY_MPIABI": library,
        "LD_LIBRARY_PATH": mpi4py,
        "PYTHONPATH": f"{mpi4py}:{os.environ['PYTHONPATH']}",
    }
    output = run(*mpirun(2, library), sys.executable, "-c", BESIDE_MPI4PY, order, env=variables)
    assert output.count(f"transport MPI {name}") == 2 and "warning" not in output.lower(), output
