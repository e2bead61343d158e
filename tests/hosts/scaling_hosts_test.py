"""Tests scripts/scaling/run on two hosts, simulated by network namespaces."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from programs import ROOT, SCRIPTS, csv_rows, run, own_folder  # noqa: F401

HOSTS = ROOT / "tests/hosts/hosts.sh"


@pytest.fixture
def hosts(monkeypatch):
    if os.getuid() != 0 or not all(map(shutil.which, ["ip", "tc", "mpirun.openmpi"])):
        pytest.skip("needs root, iproute2 and Open MPI")
    monkeypatch.setenv("TUTTI_TEST_HOSTS", "tutti-s")
    for name, value in {"plm": "rsh", "plm_rsh_agent": f"{HOSTS} _agent", "btl": "tcp,vader,self", "btl_tcp_if_include": "10.78.0.0/24",
                        "oob_tcp_if_include": "10.78.0.0/24"}.items():
        monkeypatch.setenv(f"OMPI_MCA_{name}", value)
    subprocess.run([HOSTS, "down"])
    try:
        if subprocess.run([HOSTS, "up", "2", "1gbit"]).returncode != 0:
            pytest.skip("network namespaces cannot be made here")
        yield
    finally:
        subprocess.run([HOSTS, "down"])


def test_a_measurement_continues_only_on_the_same_hosts(hosts):
    command = [HOSTS, "_enter", "tutti-s1", SCRIPTS / "scaling/run", "--no-report", "--hostfile", "hosts", "--sizes", "1M", "--batches", 32,
               "--kinds", "bench-strong train-weak", "--bench", "-n 5", "--train", "--model none --steps 40"]
    Path("hosts").write_text("tutti-s1 slots=1\ntutti-s2 slots=1\n")
    before = int(run(HOSTS, "sent", 2))
    run(*command, "--repeats", 1)
    # tutti and MPI make ten calls each, and each host sends at least 1 MiB in a call.
    assert int(run(HOSTS, "sent", 2)) - before >= 20 * 2**20
    assert "scaling.csv: 4 rows measured, 4 were there" in run(*command, "--repeats", 2)
    assert [tuple(row.values())[:5] for row in csv_rows("scaling.csv")] == [
        (kind, ranks, size, repeat, where) for repeat in "12" for kind, size in (("bench-strong", "1048576"), ("train-weak", "32"))
        for ranks, where in (("1", "tutti-s1=0"), ("2", "tutti-s1=0;tutti-s2=1"))]
    Path("hosts").write_text("tutti-s1 slots=2\n")
    assert "was measured on other hosts" in run(*command, "--repeats", 3, status=1)
    run(SCRIPTS / "scaling/summary", "scaling.csv")
