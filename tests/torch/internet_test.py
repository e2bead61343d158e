"""Runs the documented commands for training across the internet on four nodes, two of them behind NAT."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import network
import pytest
from programs import BUILD, ROOT, TUTTI
from waiting import wait_until

PAGES = ["examples/internet/README.md", "docs/guides/fault-tolerance.md"]
MACHINES = {"hub": 1, "aws": 2, "gcp": 3, "home": 4}
pytestmark = [
    pytest.mark.long("torch"),
    pytest.mark.root,
    pytest.mark.skipif(not shutil.which("nebula"), reason="needs Nebula"),
]


def paste(hosts, block):
    """Starts each line that names a machine there, after the lines that name none."""
    lines = [line.rpartition(" # on ") for line in block.splitlines()]
    common = "\n".join(line for _, marker, line in lines if not marker)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    return {
        name: hosts.start(
            MACHINES[name],
            "bash",
            "-ec",
            f"{common}\nexec {command}",
            PATH=path,
            PYTHONPATH=BUILD / "python",
            OMP_NUM_THREADS=1,
        )
        for command, marker, name in lines
        if marker
    }


@pytest.mark.timeout(600)
def test_two_clouds_and_a_machine_at_home():
    certificates, overlay, training = re.findall(
        r"^```sh internet\n(.*?)^```",
        "".join((ROOT / page).read_text() for page in PAGES),
        re.MULTILINE | re.DOTALL,
    )
    with network.Hosts(6) as hosts:
        hosts.put_behind_nat(3, router=5)
        hosts.put_behind_nat(4, router=6)
        hosts.run(6, "sysctl -qw net.ipv4.conf.net0.promote_secondaries=1")
        (hosts.folder / "examples").symlink_to(ROOT / "examples")
        subprocess.run(
            ["bash", "-euc", certificates],
            cwd=hosts.folder,
            env={**os.environ, "HUB": "10.94.0.1"},
            check=True,
        )
        for process in paste(hosts, overlay).values():
            process.wait_for("Nebula interface is active")
        sites = paste(hosts, training)
        for name, ranks in (("aws", 3), ("gcp", 2), ("home", 1)):
            assert (
                sites[name].status(400) == 0
                and sites[name].output.count("of 3: the first weight is 1.00") == ranks
            ), sites[name].output

        # In a second run, the router at home gets another public address.
        command = [
            TUTTI,
            *"train --elastic --store etcd://10.95.0.1:2379/second-run --min-ranks 3 --sync local".split(),
            *("--steps", 10**6, "--stragglers", "20ms", "--output-dir"),
        ]
        members = [
            hosts.start(host, *command, f"run{host}", TUTTI_SECRET_FILE="run.secret") for host in (2, 3, 4)
        ]

        def output():
            return "".join(each.output for each in members)

        wait_until(lambda: "\nepoch" in output(), output)
        changes, epochs = len(re.findall(" ranks? (begin|continue)", output())), output().count("\nepoch")
        hosts.run(6, "ip address add 10.94.0.66/24 dev net0")
        hosts.run(6, "ip address del 10.94.0.6/24 dev net0")
        # Longer than the host timeout.
        wait_until(lambda: output().count("\nepoch") > epochs + 60, output, 120)
        assert len(re.findall(" ranks? (begin|continue)", output())) == changes, output()
