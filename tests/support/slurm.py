"""A fixture with a real Slurm, whose services run for one test on this machine alone."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

needs_slurm = pytest.mark.skipif(os.getuid() != 0 or not shutil.which("slurmctld"), reason="needs root and Slurm: scripts/setup --slurm")


@pytest.fixture(name="cluster")
def slurm_cluster(monkeypatch):
    """Runs Slurm until the input of the script ends."""
    script = """source "$1"; on_host() { "${@:2}"; }; address_of() { echo 127.0.0.1; }
                trap stop_slurm EXIT; start_slurm "$2" "$(hostname -s)" >&2 </dev/null && echo started && read -r"""
    with tempfile.TemporaryDirectory() as folder:
        os.chmod(folder, 0o755)  # for the user munge
        with subprocess.Popen(["bash", "-c", script, "bash", Path(__file__).with_name("slurm.sh"), folder], stdin=subprocess.PIPE,
                              stdout=subprocess.PIPE, text=True) as services:
            assert services.stdout.readline() == "started\n"
            monkeypatch.setenv("SLURM_CONF", f"{folder}/slurm.conf")
            yield
