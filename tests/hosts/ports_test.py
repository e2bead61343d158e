"""Compares the table of ports in SECURITY.md with what listens on simulated hosts."""

import re

import pytest
from jobs import train
from programs import ROOT, TUTTI
from waiting import wait_until

pytestmark = pytest.mark.root
ENDLESS = ("--steps", 10**6, "--stragglers", "20ms")
PORTS = {"TUTTI_PORTS": "29601-29610"}


def sockets_of(hosts, host):
    """Returns all listening sockets on a host, with "any" for a port that the system has chosen."""
    lines = [
        line.split()
        for line in hosts.run(host, "ss --no-header --listening --numeric --tcp --udp --unix").splitlines()
    ]
    return sorted(re.sub(r":[3-6]\d{4}$", ":any", words[4]) for words in lines)


def expect(hosts, host, *sockets):
    wait_until(
        lambda: sockets_of(hosts, host) == sorted(sockets),
        lambda: f"expected {sockets}, but found {sockets_of(hosts, host)}",
    )


def test_the_table_has_the_ports_of_these_tests():
    table = (ROOT / "SECURITY.md").read_text().partition("## Ports")[2].partition("\n## ")[0]
    assert re.findall(r"^\| ([^|]+) \|", table, re.MULTILINE)[1:] == [
        "master",
        "rendezvous",
        "group",
        "trace",
        "control",
        "registry",
        "job's registry",
        "feed",
        "shared memory",
    ]


def test_master_group_and_trace(hosts):
    command = train(*ENDLESS, "--output-dir", "")
    # Keeps the group from forming while the port of the trace is open.
    hosts.filter_input(1, "tcp dport 29602 drop")
    first = hosts.start_rank(0, *command, "--trace", "trace.json", WORLD_SIZE=2, **PORTS)
    expect(hosts, 1, "*:29500")
    hosts.start_rank(1, *command, WORLD_SIZE=2, **PORTS)
    expect(hosts, 1, "10.94.0.1:29601", "10.94.0.1:29602")
    hosts.run(1, "nft flush ruleset")
    first.wait_for("training")
    expect(hosts, 1, "10.94.0.1:29601")
    expect(hosts, 2, "10.94.0.2:29601")


@pytest.mark.parametrize(("method", "count"), [("bsp", 2), ("registry", 3)])
def test_a_job_on_one_host_keeps_only_loopback_ports_and_no_socket_for_shared_memory(hosts, method, count):
    hosts.start(
        1,
        *train(*ENDLESS, "--output-dir", "", "--ranks", 2, "--sync", method, "--trace", "trace.json"),
        **PORTS,
    ).wait_for("training")
    expect(hosts, 1, *["127.0.0.1:any"] * count)


@pytest.mark.parametrize(("interface", "address"), [("", "*"), ("net0", "10.94.0.1")])
def test_an_elastic_run_listens_on_loopback_until_another_host_comes(hosts, interface, address):
    command = train(*ENDLESS, "--elastic", "--output-dir", "run")
    variables = {**PORTS, "TUTTI_INTERFACE": interface}
    first = hosts.start(1, *command, "--ranks", 2, **variables)
    first.wait_for("2 ranks begin")
    expect(hosts, 1, *["127.0.0.1:any"] * 4)
    second = hosts.start(2, *command, **variables)
    wait_until(
        lambda: "3 ranks continue" in first.output + second.output, lambda: first.output + second.output
    )
    outside = address if address == "*" else "10.94.0.2"
    expect(hosts, 2, "127.0.0.1:any", f"{outside}:29601", f"{outside}:29602")
    expect(hosts, 1, *["127.0.0.1:any"] * 2, *(f"{address}:{port}" for port in range(29601, 29605)))


def test_registry_and_feed(hosts):
    hosts.start(1, TUTTI, "registry", "--port", 17110, "--output-dir", "registry").wait_for("listening")
    expect(hosts, 1, "127.0.0.1:17110")
    hosts.start(2, TUTTI, "feed", "--augment", "affine:shift=1", "--name", "images")
    assert re.fullmatch(r"@tutti.*images", *wait_until(lambda: sockets_of(hosts, 2), "no socket of the feed"))
