"""`tutti bench --links` on hosts with planted faults, and beside iperf3."""

import json
import re
import shutil
from pathlib import Path

import pytest
from cluster_faults import LOSS
from network import Hosts
from programs import TUTTI
from tutti_report import links

pytestmark = [pytest.mark.root, pytest.mark.long("networks")]
LINKS = (TUTTI, "bench", "--links", "--format", "csv", "--seconds", "60")
RACKS = r"The uplink between the 2 racks \(h1, h2, h3 and h4\) and \(h5, h6, h7 and h8\) is "


def shape(hosts, place, interface, megabits, queue="latency 50ms"):
    hosts.limit(place, interface, f"{megabits}mbit", queue)


def shape_ports(hosts, *interfaces, megabits):
    for interface in interfaces:
        shape(hosts, "switch", interface, megabits)


def slow_down_host(hosts):
    shape(hosts, 3, "net0", 50)
    shape_ports(hosts, "port0-3", megabits=50)


def overflow_queues(hosts):
    """CUBIC then loses packets all the time, on healthy links."""
    for host in hosts.numbers:
        hosts.run(host, "ip route replace 10.94.0.0/24 dev net0 congctl lock cubic")
        shape(hosts, "switch", f"port0-{host}", 80, "limit 100kb")


def remove_limits(hosts):
    for host in hosts.numbers:
        hosts.run(host, "tc qdisc del dev net0 root")


FAULTS = {
    "healthy": (lambda hosts: None,),
    "short_queues": (overflow_queues,),
    "processors": (remove_limits,),
    "slow_host": (slow_down_host, "Node h3 is slow:"),
    "slow_sender": (lambda hosts: shape(hosts, 1, "net0", 10), "Node h1 is slow when sending"),
    "slow_receiver": (lambda hosts: shape_ports(hosts, "port0-6", megabits=40), "Node h6 is slow when rec"),
    "lossy_host": (lambda hosts: hosts.filter_input(5, LOSS), "Node h5 is lossy when receiving"),
    "lossy_pair": (lambda hosts: hosts.filter_input(7, f"ip saddr 10.94.0.2 {LOSS}"), ".* h2 to h7 is lossy"),
    "thin_uplink": (
        lambda hosts: shape_ports(hosts, "uplink1", "uplink2", megabits=25),
        RACKS + "a bottleneck",
    ),
    "shared_uplink": (
        lambda hosts: shape_ports(hosts, "uplink1", "uplink2", megabits=100),
        RACKS + "too slow",
    ),
}


def network_of(processes):
    for process in processes:
        assert process.status(120) == 0, process.output
    path = Path("a.links.csv")
    path.write_text("".join(re.findall(r"^(?:sender|h\d),.*\n", processes[0].output, re.M)))
    return links.read(path, "a")


@pytest.mark.parametrize("name", FAULTS)
def test_the_only_finding_names_the_planted_fault(name):
    plant, *expected = FAULTS[name]
    with Hosts("1+1+1+1/1+1+1+1", declares_sites=False) as hosts:
        for host in hosts.numbers:
            shape(hosts, host, "net0", 100)
        plant(hosts)
        # Neither a variable nor the order of the ranks tells the racks.
        ranks = hosts.start_ranks(*LINKS, places=[1, 5, 6, 2, 7, 3, 4, 8])
        titles = [cause.finding.title for cause in network_of(ranks).causes]
    print(titles)
    assert len(titles) == len(expected) and all(map(re.match, expected, titles)), titles


@pytest.mark.skipif(not shutil.which("iperf3"), reason="needs iperf3")
@pytest.mark.parametrize("launcher", ["none", pytest.param("mpirun", marks=pytest.mark.mpi("openmpi"))])
def test_the_rates_are_those_of_iperf3(launcher):
    with Hosts("2+2+1") as hosts:
        for host, megabits in zip(hosts.numbers, (10, 50, 1000)):
            shape(hosts, host, "net0", megabits)
        network = network_of(
            [hosts.start_mpirun(*LINKS)] if launcher == "mpirun" else hosts.start_ranks(*LINKS)
        )
        rates = {(link.sender, link.receiver): 8e6 * link.rate for link in network.links}
        for sender, receiver in ((1, 2), (2, 3), (3, 1)):
            hosts.start(receiver, "iperf3", "--server", "--one-off", "--forceflush").wait_for("listening")
            result = json.loads(
                hosts.run(sender, f"iperf3 --client 10.94.0.{receiver} --time 3 --omit 1 --json")
            )
            expected = result["end"]["sum_received"]["bits_per_second"]
            print(f"tutti: {rates[f'h{sender}', f'h{receiver}']:.4g} bit/s, iperf3: {expected:.4g} bit/s")
            assert rates[f"h{sender}", f"h{receiver}"] == pytest.approx(expected, rel=0.15)


@pytest.mark.parametrize("is_physical", [True, False])
def test_only_a_physical_port_sets_the_expected_bandwidth(is_physical):
    port = "/sys/class/net/net0"
    script = f"mount -t tmpfs tmpfs /sys/class && mkdir -p {port}/{'device' * is_physical}"
    script += f" && echo 1000 >{port}/speed"
    with Hosts(2) as hosts:
        hosts.limit_links("100mbit")
        network = network_of(hosts.start_ranks("sh", "-c", f'{script} && exec "$@"', "sh", *LINKS[:-1], 10))
    assert network.diagnosis.expected_rate == (125 if is_physical else 0)
    assert ("expected" in [fault.symptom for fault in network.diagnosis.faults]) == is_physical
