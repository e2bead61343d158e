"""A real Slurm on simulated hosts."""

import contextlib
import os
import shutil
import subprocess
from pathlib import Path

import pytest


@contextlib.contextmanager
def slurm_on(hosts):
    """Yields the variables for the clients of a real Slurm."""
    if not shutil.which("slurmctld"):
        pytest.skip("needs Slurm: scripts/setup --slurm")
    hosts.folder.chmod(0o755)  # for the user munge
    script = """source "$1"; on_host() { on_simulated_host "$@"; }; address_of() { echo "10.94.0.${1#h}"; }
                trap stop_slurm EXIT
                start_slurm "$TUTTI_TEST_HOSTS/slurm" "${@:2}" >&2 </dev/null &&
                  echo started && read -r"""
    with subprocess.Popen(
        [
            "bash",
            "-c",
            script,
            "bash",
            Path(__file__).with_suffix(".sh"),
            *(f"h{host}" for host in hosts.numbers),
        ],
        cwd="/",
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | {"TUTTI_TEST_HOSTS": str(hosts.folder)},
    ) as services:
        assert services.stdout.readline() == "started\n"
        yield {"SLURM_CONF": hosts.folder / "slurm/slurm.conf"}
