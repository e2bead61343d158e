"""The environment, markers and fixtures of all Python tests.

pyproject.toml describes the markers, and CONTRIBUTING.md the tiers.
"""

import contextlib
import importlib.util
import os
import shlex
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

import network
import pytest

pytest.register_assert_rewrite("programs")
from programs import BUILD, CONFIG, ROOT, TUTTI, mpirun, processes_in, run, wait_for_no_process  # noqa: E402

pytest_plugins = ["tiers"]

ENVIRONMENT = {
    "TUTTI_BUILD": str(BUILD),
    "TUTTI_TUNING_FILE": "off",
    # Open MPI must accept root, and more ranks than cores.
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    "OMPI_MCA_mpi_yield_when_idle": "1",
    "OMPI_MCA_rmaps_base_oversubscribe": "1",
    "OMPI_MCA_hwloc_base_binding_policy": "none",
    "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
}


def isolate_configuration(config):
    """Keeps the default secret out of the user's home directory. pip and ccache keep their settings."""
    real = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
    own = Path(tempfile.mkdtemp(prefix="tutti-config-"))
    config.add_cleanup(lambda: shutil.rmtree(own))
    for entry in real.glob("*"):
        if entry.name != "tutti":
            (own / entry.name).symlink_to(entry)
    os.environ["XDG_CONFIG_HOME"] = str(own)
    if not CONFIG.has_tls:
        os.environ["TUTTI_SECRET_FILE"] = "off"


def pytest_configure(config):
    os.environ.update(ENVIRONMENT)
    isolate_configuration(config)
    for name in [name for name in os.environ if name.startswith("SLURM_")]:
        del os.environ[name]
    # Tests send SIGINT, but a job in the background of a shell ignores it.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # pytest-timeout handles this signal, but forked ranks rely on it to end them.
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGALRM, signal.SIG_DFL))


def pytest_ignore_collect(collection_path):
    """The tests of PyTorch need the module of the build, and the Python that it was built for."""
    if collection_path == ROOT / "tests/torch":
        # Without PyTorch, this finds the folder tests/torch, which has no origin.
        torch = importlib.util.find_spec("torch")
        return not (CONFIG.torch_python and torch and torch.origin) or None
    return None


def pytest_runtest_setup(item):
    for marker in item.iter_markers("mpi"):
        mpirun(1, *marker.args)  # skips the test if there is no launcher
    if item.get_closest_marker("root") and not network.is_available():
        pytest.skip("simulated hosts need root, iproute2 and nftables")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    """Each test works in a folder of its own, and fails if it leaves a process there."""
    monkeypatch.chdir(tmp_path)
    yield tmp_path
    try:
        wait_for_no_process(tmp_path)
    except AssertionError:
        for process in processes_in(tmp_path):
            with contextlib.suppress(ProcessLookupError):
                os.kill(process, signal.SIGKILL)
        raise


@pytest.fixture
def tutti():
    """Runs the program with the words of a command line, and returns its output.

    The other options are those of `run`.

    `ranks` are started by the program itself, which takes a quarter of the time of mpirun. `mpi` is True for
    the MPI library of the build, or names one.
    """

    def run_tutti(line, ranks=None, mpi=False, program=TUTTI, **options):
        if mpi:
            return run(*mpirun(ranks, None if mpi is True else mpi), program, *shlex.split(line), **options)
        return run(program, *shlex.split(line), *(["--ranks", ranks] if ranks else []), **options)

    return run_tutti


@pytest.fixture
def hosts():
    """Three simulated hosts with links of 1 Gbit/s, for tests with the marker `root`."""
    with network.Hosts(3) as hosts:
        hosts.limit_links("1gbit")
        yield hosts


@pytest.fixture
def slurm(monkeypatch):
    """A real Slurm, whose services run for one test on this machine alone."""
    if os.getuid() != 0 or not shutil.which("slurmctld"):
        pytest.skip("needs root and Slurm: scripts/setup --slurm")
    # The services run until the input of this script ends.
    script = """source "$1"; on_host() { "${@:2}"; }; address_of() { echo 127.0.0.1; }
                trap stop_slurm EXIT
                start_slurm "$2" "$(hostname -s)" >&2 </dev/null && echo started && read -r"""
    with tempfile.TemporaryDirectory() as files:
        os.chmod(files, 0o755)  # for the user munge
        with subprocess.Popen(
            ["bash", "-c", script, "bash", ROOT / "tests/support/slurm.sh", files],
            cwd="/",
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as services:
            assert services.stdout.readline() == "started\n"
            monkeypatch.setenv("SLURM_CONF", f"{files}/slurm.conf")
            yield
