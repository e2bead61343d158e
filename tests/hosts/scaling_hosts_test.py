"""Tests the scripts that measure on simulated hosts."""

from pathlib import Path

import pytest
from programs import BENCHMARKS, SCRIPTS, TUTTI, assert_line, csv_rows, run

pytestmark = [pytest.mark.root, pytest.mark.mpi("openmpi")]


def test_on_hosts_runs_a_job_and_returns_its_status():
    assert_line(
        "^layout +h1: rank 0(?s:.*)h2: rank 1", run(BENCHMARKS / "on-hosts", 2, "1gbit", TUTTI, "info")
    )
    assert "cannot set up the hosts" in run(BENCHMARKS / "on-hosts", 2, "fast", TUTTI, "info", status=1)
    run(BENCHMARKS / "on-hosts", 1, "1gbit", "sh", "-c", "exit 3", status=3)


@pytest.mark.long("networks")
def test_compare_limits_the_links_of_hosts():
    run(
        BENCHMARKS / "compare",
        *("--hosts", "--links", "none 20mbit", "--seeds", 1, "--", "--model", 512, "--steps", 20),
    )
    slow = next(row for row in csv_rows("compare.csv", ";") if row["link"] == "20mbit")
    assert float(slow["seconds"]) > 0.8 * int(slow["sent_bytes"]) * 8 / 20e6 > 0.5


@pytest.mark.long("networks")
def test_a_measurement_continues_only_on_the_same_hosts(hosts, monkeypatch):
    for name, value in hosts.open_mpi_settings().items():
        monkeypatch.setenv(f"OMPI_MCA_{name}", value)
    command = [
        *hosts.enter(1),
        SCRIPTS / "scaling/run",
        *"--no-report --hostfile hosts --sizes 1M --batches 32".split(),
        *("--kinds", "bench-strong train-weak", "--bench", "-n 5", "--train", "--model none --steps 40"),
    ]
    Path("hosts").write_text("h1 slots=1\nh2 slots=1\n")
    before = hosts.sent_bytes(2, "net0")
    run(*command, "--repeats", 1)
    # tutti and MPI make ten calls each, and each host sends at least 1 MiB in a call.
    assert hosts.sent_bytes(2, "net0") - before >= 20 * 2**20
    assert "scaling.csv: 4 rows measured, 4 were there" in run(*command, "--repeats", 2)
    assert [tuple(row.values())[:5] for row in csv_rows("scaling.csv")] == [
        (kind, ranks, size, repeat, where)
        for repeat in "12"
        for kind, size in (("bench-strong", "1048576"), ("train-weak", "32"))
        for ranks, where in (("1", "h1=0"), ("2", "h1=0;h2=1"))
    ]
    Path("hosts").write_text("h1 slots=2\n")
    assert "was measured on other hosts" in run(*command, "--repeats", 3, status=1)
    run(SCRIPTS / "scaling/summary", "scaling.csv")
