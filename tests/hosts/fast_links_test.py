"""Tests the defaults for the networks of a datacenter: flows, the size of messages, and the measured link."""

import json
import re
import signal
from collections import Counter

import pytest
from network import Hosts, wait_until
from programs import TUTTI, assert_lines

pytestmark = pytest.mark.root
ENDLESS_CALLS = (TUTTI, "bench", "-b", "8M", "-e", "8M", "-c", 0, "-N", 0)
ENDLESS_STEPS = (TUTTI, "bench", "--parameters", 1 << 21, "--compute", "1ms", "-n", 1_000_000)
long = pytest.mark.long("networks")


def profile_with(hosts, mbit):
    """Returns a tuning profile that states the link, so that the load of the machine decides nothing."""
    link = {"latency_s": 25e-6, "seconds_per_byte": 8e-6 / mbit, "reduce_seconds_per_byte": 5e-11}
    path = hosts.folder / "profile.json"
    path.write_text(
        json.dumps({"tutti_profile": 2, "machine": "any", "rules": [], "links": {"remote": link}})
    )
    return path


def output_of(processes):
    for process in processes:
        assert process.status() == 0, process.output
    return processes[0].output


def sent_by_flow(hosts):
    """Returns the bytes that host 2 has sent over each of its connections to other hosts."""
    found = re.findall(r"(\S+ +10\.\S+) *\n.* bytes_acked:(\d+)", hosts.run(2, "ss -Htin not dst 10.94.0.2"))
    return Counter({tuple(ends.split()): int(sent) for ends, sent in found})


@pytest.mark.parametrize(
    ("shape", "command", "mbit"),
    [
        ("2", ENDLESS_CALLS, 5000),
        ("2+2", ENDLESS_CALLS, 200),  # the calls of a rail then have one segment
        ("2", (*ENDLESS_STEPS, "--codec", "int8"), 5000),
        pytest.param("2+2", (*ENDLESS_STEPS, "--codec", "int8"), 200, marks=long),
        pytest.param("4", (*ENDLESS_CALLS, "--algorithm", "ring"), 5000, marks=long),
        ("4", (*ENDLESS_CALLS, "--algorithm", "direct"), 5000),
    ],
)
def test_a_node_spreads_large_calls_over_about_eight_flows(shape, command, mbit):
    with Hosts(shape) as hosts:
        ranks = hosts.start_ranks(*command, TUTTI_TUNING_FILE=profile_with(hosts, mbit))
        wait_until(lambda: sent_by_flow(hosts).total() > 200 << 20, lambda: ranks[0].output)
        sent = sent_by_flow(hosts)
        assert max(sent.values()) < sent.total() / 5, sent
        assert sum(each > 1 << 20 for each in sent.values()) <= 9, sent


@pytest.mark.parametrize(("shape", "connections", "flows"), [("2", 0, 8), ("2+2", 0, 8), ("2", 2, 2)])
def test_the_link_is_measured_with_the_flows_of_a_node(shape, connections, flows):
    with Hosts(shape) as hosts:
        short_calls = (TUTTI, "bench", "-b", 4, "-e", 4, "-c", 0, "-N", 0)

        def used_flows():
            ranks = hosts.start_ranks(*short_calls, TUTTI_CONNECTIONS=connections, TUTTI_LOG_LEVEL="info")
            ranks[0].wait_for("measured briefly")
            sent = sent_by_flow(hosts)
            for rank in ranks:
                rank.signal(signal.SIGKILL)
                rank.status()
            return sum(each > 60 << 10 for each in sent.values())

        # A busy machine can make the link look slow, and a slow link is measured with one flow.
        wait_until(lambda: used_flows() in (flows, flows + 1), lambda: f"{used_flows()} flows")


def test_a_receiver_behind_a_firewall_opens_each_flow_itself():
    with Hosts(2) as hosts:
        hosts.filter_input(2, "tcp flags & (syn|ack) == syn drop")
        one_way = (TUTTI, *"bench --collective broadcast -b 400K -e 400K -n 8".split())
        # The sender would ask the receiver to connect only after 3 seconds.
        output_of(hosts.start_ranks(*one_way, TUTTI_TIMEOUT=2.9, TUTTI_TUNING_FILE=profile_with(hosts, 5000)))


def test_only_a_named_profile_replaces_the_measurement_of_the_link():
    with Hosts(2) as hosts:

        def mbit(profile):
            info = hosts.start_ranks(
                TUTTI, "info", "--json", XDG_CACHE_HOME=hosts.folder, TUTTI_TUNING_FILE=profile
            )
            output = output_of(info)
            return json.loads(output[output.index("{\n") :])["links"]["nodes"]["Mbps"]

        tune = (TUTTI, *"tune -b 4 -e 4 --collective allreduce --seconds 0.01".split())
        output_of(hosts.start_ranks(*tune, XDG_CACHE_HOME=hosts.folder, TUTTI_TUNING_FILE=""))
        (cached,) = (hosts.folder / "tutti").glob("*.json")
        profile = json.loads(cached.read_text())
        profile["links"]["remote"]["seconds_per_byte"] = 8e-6 / 4000
        cached.write_text(json.dumps(profile))
        hosts.limit_links("20mbit")
        assert mbit("") < 100 and mbit(cached) == pytest.approx(4000)
        limit = (TUTTI, *"explain --bytes 4K".split())
        output = output_of(hosts.start_ranks(*limit, XDG_CACHE_HOME=hosts.folder, TUTTI_TUNING_FILE=""))
        assert "the rate measured when the session started" in output


def test_the_level_info_shows_the_network_and_each_choice_once():
    with Hosts("2+2") as hosts:
        bench = (TUTTI, "bench", "-b", 4, "-e", "2M", "-f", 8, "-n", 2)
        named = {"TUTTI_TUNING_FILE": profile_with(hosts, 5000)}
        ranks = hosts.start_ranks(*bench, TUTTI_LOG_LEVEL="info", **named)
        assert_lines(
            output_of(ranks),
            once=[
                "transport between nodes is TCP on the interface net0, with up to 4 flows from each rank",
                "link between nodes has a latency of 25.0 us and 5000 Mbit/s, according to TUTTI_TUNING_FILE",
                r"allreduce of \d+ \w+ on 4 ranks uses hierarchical: 2 rails",
            ],
            some=["allreduce of .* on 2 ranks, as a stage of a hierarchical call, uses .* messages over tcp"],
        )
        assert not any(" uses " in rank.output for rank in ranks[1:])
        steps = (TUTTI, *"bench --parameters 100000 --compute 0ms -n 2 --codec int8".split())
        output = output_of(hosts.start_ranks(*steps, TUTTI_LOG_LEVEL="info"))
        assert_lines(output, once=["measured briefly", "uses an exchange of compressed gradients"])
        assert " uses " not in output_of(hosts.start_ranks(*bench))


@pytest.mark.mpi("openmpi")
@pytest.mark.parametrize(("is_fabric", "kib"), [(True, 512), (False, 60)])
def test_mpi_gets_long_messages_only_on_a_network_that_is_not_ip(is_fabric, kib):
    with Hosts(2) as hosts:
        fabric = hosts.fabric("sysv,self")
        for type in ("f32", "bf16"):
            explain = (TUTTI, "explain", "--bytes", "8M", "--type", type, "--algorithm", "direct")
            job = hosts.start_mpirun(*explain, **(fabric if is_fabric else {"TUTTI_TCP": "off"}))
            messages, size = map(int, re.search(r"(\d+) messages, (\d+) bytes", output_of([job])).groups())
            assert size / messages == pytest.approx(kib << 10, rel=0.02), job.output
