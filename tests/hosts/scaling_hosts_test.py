"""Tests the scripts that measure on simulated hosts."""

import contextlib
import subprocess

import pytest
from network import Hosts
from programs import BENCHMARKS, SCRIPTS, TUTTI, assert_line, csv_rows, run
from slurm import slurm_on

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


@contextlib.contextmanager
def scaling_run(hosts, launcher, slots, *options):
    """Yields the process of a scaling run on all hosts, whose files are in `hosts.folder`."""
    variables = {f"OMPI_MCA_{name}": value for name, value in hosts.open_mpi_settings().items()}
    variables["OMPI_MCA_hwloc_base_binding_policy"] = "none"  # all hosts have the same processors
    command = [SCRIPTS / "scaling/run", "--tutti", TUTTI, *options]
    if launcher == "mpirun":
        (hosts.folder / "hosts").write_text("".join(f"h{host} slots={slots}\n" for host in hosts.numbers))
        yield hosts.start(1, *command, "--hostfile", "hosts", **variables)
    else:
        with slurm_on(hosts) as slurm:
            allocation = ["salloc", "--no-kill", "--nodes", hosts.count, "--ntasks-per-node", slots]
            yield hosts.start(1, *allocation, *command, "--launcher-args", "--mpi=pmix", **variables, **slurm)


def power_off(hosts, host):
    hosts.cut_off(host)
    subprocess.run(["kill", "-KILL", *run("ip", "netns", "pids", hosts.namespace(host)).split()])


@pytest.mark.parametrize(
    "launcher",
    [
        pytest.param(name, marks=pytest.mark.long(part))
        for name, part in [("mpirun", "networks"), ("srun", "slurm")]
    ],
)
def test_a_scaling_run_names_a_slow_host_and_outlives_a_dead_one(launcher):
    with Hosts(5) as hosts:
        hosts.limit_links("100mbit")
        hosts.run(3, "tc qdisc replace dev net0 root tbf rate 25mbit burst 32kb latency 50ms")
        with scaling_run(hosts, launcher, 1, "--kinds", "bench", "--bench", "--algorithm ring") as job:
            job.wait_for("bench selected, 5 ranks:", 200)
            power_off(hosts, 2)
            assert job.status(400) == 1, job.output
        assert {(row["kind"], row["hosts"]) for row in csv_rows(hosts.folder / "scaling.csv")} == {
            ("bench", "h1=0;h2=1;h3=2;h4=3;h5=4"),
            ("lost", "h2"),
            ("bench", "h1=0;h3=1;h4=2;h5=3"),
            ("bench", "h1=0;h3=1"),
        }, job.output
        assert_line(r"^1\. .*h2.*\n2\. .*h3.*\n(?!3\.)", job.output)


@pytest.mark.long("networks")
def test_a_scaling_run_names_a_host_behind_a_firewall_and_measures_the_others():
    with Hosts(4) as hosts:
        hosts.limit_links("100mbit")
        hosts.filter_input(3, "tcp flags & (syn | ack) == syn drop")
        with scaling_run(hosts, "mpirun", 1, "--kinds", "links") as job:
            assert job.status(500) == 1, job.output
        assert {row["sender"] for row in csv_rows(hosts.folder / "scaling.links.csv")} == {"h1", "h2", "h4"}
        assert_line(r"^1\. .*leave out the host h3", job.output)
        assert "cannot connect to h3" in (hosts.folder / "scaling.html").read_text()
