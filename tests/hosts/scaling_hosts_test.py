"""Tests the scripts that measure on simulated hosts."""

import contextlib
import random
import re
import subprocess

import pytest
from cluster_faults import FAULTS, NEW_CONNECTION, lose_large_packets
from network import Hosts
from programs import BENCHMARKS, SCRIPTS, TUTTI, assert_line, csv_rows, mpirun, run
from slurm import slurm_on

pytestmark = [pytest.mark.root, pytest.mark.mpi("openmpi")]


def test_on_hosts_runs_a_job_and_returns_its_status():
    assert_line(
        "^layout +h1: rank 0(?s:.*)h2: rank 1", run(BENCHMARKS / "on-hosts", 2, "1gbit", TUTTI, "info")
    )
    assert "cannot set up the nodes" in run(BENCHMARKS / "on-hosts", 2, "fast", TUTTI, "info", status=1)
    run(BENCHMARKS / "on-hosts", 1, "1gbit", "sh", "-c", "exit 3", status=3)


@pytest.mark.long("networks")
def test_compare_limits_the_links_of_hosts():
    run(
        BENCHMARKS / "training/compare",
        *("--hosts", "--links", "none 20mbit", "--seeds", 1, "--", "--model", 512, "--steps", 20),
    )
    slow = next(row for row in csv_rows("compare.csv", ";") if row["link"] == "20mbit")
    assert float(slow["seconds"]) > 0.8 * int(slow["sent_bytes"]) * 8 / 20e6 > 0.5


@contextlib.contextmanager
def scaling_run(hosts, launcher, slots, *options, network="net0", firewalled=None):
    """Yields the process of a scaling run on all hosts, whose files are in `hosts.folder`. MPI uses
    `network`. The host `firewalled` accepts only the connections of the launcher."""
    variables = {f"OMPI_MCA_{name}": value for name, value in hosts.open_mpi_settings(network).items()}
    variables["OMPI_MCA_hwloc_base_binding_policy"] = "none"  # all hosts have the same processors
    command = [SCRIPTS / "scaling/run", "--tutti", TUTTI, *options]
    if launcher == "mpich":
        hydra = f"{mpirun(1, 'mpich')[0]} -launcher ssh -launcher-exec {hosts.folder}/agent"
        command += ["--launcher", hydra]
        variables = {"UCX_TLS": "tcp,self"}
    if launcher != "srun":
        if firewalled:
            FAULTS["firewall"](hosts, firewalled)  # the simulated ssh needs no port
        (hosts.folder / "hosts").write_text("".join(f"h{host} slots={slots}\n" for host in hosts.numbers))
        yield hosts.start(1, *command, "--hostfile", "hosts", **variables)
    else:
        with slurm_on(hosts) as slurm:
            if firewalled:
                port = re.search(r"SlurmdPort=(\d+)", slurm["SLURM_CONF"].read_text())[1]
                hosts.filter_input(firewalled, f"tcp dport != {port} {NEW_CONNECTION} drop")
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


def findings_in(output):
    return re.findall(r"^\d+\. scaling.csv: (.*)", output, re.MULTILINE)


def measured_hosts(hosts):
    return sorted({row["sender"] for row in csv_rows(hosts.folder / "scaling.links.csv")})


@pytest.mark.parametrize(
    "launcher",
    [
        pytest.param("mpirun", marks=pytest.mark.long("clusters")),
        pytest.param("mpich", marks=pytest.mark.long("clusters")),
        pytest.param("srun", marks=pytest.mark.long("slurm")),
    ],
)
def test_a_scaling_run_names_a_host_behind_a_firewall_and_measures_the_others(launcher):
    with Hosts(4) as hosts:
        hosts.limit_links("100mbit")
        with scaling_run(hosts, launcher, 1, "--kinds", "links", firewalled=3) as job:
            assert job.status(500) == 1, job.output
        print(job.output)
        assert findings_in(job.output) == ["Other nodes cannot communicate with the node h3"], job.output
        assert measured_hosts(hosts) == ["h1", "h2", "h4"]
        assert "firewall" in (hosts.folder / "scaling.html").read_text()


def reject_connections(hosts, host):
    hosts.filter_input(host, "ct state established,related accept; reject")


@pytest.mark.long("clusters")
@pytest.mark.parametrize(
    "plant, faulty, title",
    [
        (reject_connections, [2], "Other nodes cannot communicate with the node h2"),
        (reject_connections, [4], "Other nodes cannot communicate with the node h4"),
        (FAULTS["firewall"], [1], "The launcher on h1 cannot start tutti on any other node"),
        (FAULTS["firewall"], [2, 3, 4], "No two of the tested nodes can communicate"),
        (lose_large_packets, [1], "Small messages pass, but large messages hang between h1 and the nodes"),
    ],
)
def test_other_firewalls_and_faults_of_the_whole_cluster_are_named(plant, faulty, title):
    with Hosts(4) as hosts:
        hosts.limit_links("100mbit")
        for host in faulty:
            plant(hosts, host)
        with scaling_run(hosts, "mpirun", 1, "--kinds", "links") as job:
            assert job.status(500) == 1, job.output
        assert [found[: len(title)] for found in findings_in(job.output)] == [title], job.output


@pytest.mark.long("clusters")
def test_a_wrong_mtu_is_found_on_a_network_that_the_launcher_does_not_use():
    with Hosts(4) as hosts:
        hosts.add_network(1)
        lose_large_packets(hosts, 2, network=1)
        with scaling_run(hosts, "mpirun", 1, "--kinds", "links", network="net1") as job:
            assert job.status(500) == 1, job.output
        print(job.output)
        assert re.match("Small messages pass, .* the node h2: the MTU", findings_in(job.output)[0]), (
            job.output
        )
        assert measured_hosts(hosts) == ["h1", "h3", "h4"]


@pytest.mark.long("clusters")
@pytest.mark.parametrize("launcher", ["none", "mpirun"])
def test_any_job_points_to_the_mtu_instead_of_hanging_at_its_start(launcher):
    with Hosts(2) as hosts:
        hosts.add_network(1)
        lose_large_packets(hosts, 2, network=1)
        if launcher == "mpirun":
            processes = [hosts.start_mpirun(TUTTI, "info", network="net1", TUTTI_TIMEOUT=5)]
        else:
            processes = hosts.start_ranks(TUTTI, "info", TUTTI_INTERFACE="net1", TUTTI_TIMEOUT=5)
        assert all(process.status(90) != 0 for process in processes)
        assert "large messages hang; check that the MTU" in "".join(process.output for process in processes)


def random_clusters(seed):
    """Yields the number of hosts and the faults of twelve clusters: three are healthy, and two have two
    faults. The launcher runs on h1, which has none."""
    generator = random.Random(seed)
    names = generator.sample(list(FAULTS), len(FAULTS))
    for count in 3 * [0] + 7 * [1] + 2 * [2]:
        size = generator.randint(4 + 2 * (count == 2), 8)
        faults = {names.pop(): host for host in generator.sample(range(2, size + 1), count)}
        yield pytest.param(size, faults, id="-".join([str(size), *(faults or ["healthy"])]))


@pytest.mark.long("clusters")
@pytest.mark.parametrize("size, faults", list(random_clusters(108)))
def test_the_report_names_each_fault_of_a_random_cluster_and_nothing_else(size, faults):
    racks = "+".join("1" * (size // 2)) + "/" + "+".join("1" * (size - size // 2))
    with Hosts(racks, declares_sites=False) as hosts:
        for host in hosts.numbers:
            hosts.limit(host, "net0", "100mbit")
        expected = [FAULTS[name](hosts, host) for name, host in faults.items()]
        with scaling_run(hosts, "mpirun", 1, "--kinds", "links", "--link-rate", "100mbit") as job:
            job.status(800)
        print(job.output)
        titles = findings_in(job.output)
        assert (hosts.folder / "scaling.html").exists() and len(titles) == len(expected), job.output
        assert all(any(re.match(pattern, title) for title in titles) for pattern in expected), job.output


@pytest.mark.long("clusters")
def test_the_advice_for_slow_links_has_local_steps_and_a_codec():
    with Hosts(4) as hosts:
        hosts.limit_links("50mbit")
        model = "--parameters", "3.2M", "--compute", "25ms"
        with scaling_run(hosts, "mpirun", 1, "--kinds", "links train", "--ranks", "1 4", *model) as job:
            assert job.status(600) == 0, job.output
        print(job.output)
        assert_line(r"^ +tutti train --sync local:period=\S+ --codec (int4|blocktopk)", job.output)
        assert re.fullmatch(r"Weak scaling of training is poor: .* is 1 %", *findings_in(job.output))
