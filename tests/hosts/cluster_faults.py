"""Faults to plant in simulated hosts whose links have 100 Mbit/s.

Each function takes the hosts and the number of the faulty one, and returns a pattern for the title of the
finding that a scaling run should report.
"""

import sys

LOSS = "numgen random mod 100 < 1 drop"
NEW_CONNECTION = "tcp flags & (syn | ack) == syn"

# Does to the ranks of a namespace what a CPU quota of 50 % does, which would need control groups.
THROTTLE = """
import contextlib, os, signal, subprocess, sys, time
while True:
    pids = [int(pid) for pid in subprocess.check_output(["ip", "netns", "pids", sys.argv[1]]).split()]
    for number in 10 * [signal.SIGSTOP, signal.SIGCONT]:
        for pid in pids:
            with contextlib.suppress(OSError), open(f"/proc/{pid}/comm") as name:
                if name.read() == "tutti\\n":
                    os.kill(pid, number)
        time.sleep(0.005)
"""


def block_incoming_connections(hosts, host):
    hosts.filter_input(host, f"{NEW_CONNECTION} drop")
    return f"Other nodes cannot communicate with the node h{host}$"


def block_pair(hosts, host):
    first, second = sorted((host, host + 1 if host < hosts.count else 2))
    hosts.filter_input(second, f"ip saddr 10.94.0.{first} drop")
    return f"Node h{first} and node h{second} cannot communicate"


def lose_large_packets(hosts, host, network=0):
    """All hosts and switches use jumbo frames, except for the switch port of one host."""
    for name in hosts.run("switch", "ls /sys/class/net").split():
        hosts.run("switch", f"ip link set {name} mtu {1500 if name == f'port{network}-{host}' else 9000}")
    for each in hosts.numbers:
        hosts.run(each, f"ip link set net{network} mtu 9000 gso_max_segs 1")
    return f"Small messages pass, but large messages hang .* node h{host}: the MTU"


def flap_port(hosts, host):
    """The port is down for one second in five."""
    state = f"bridge link set dev port0-{host} state"
    hosts.start(
        "switch", "sh", "-c", f"while sleep 4; do {state} disabled; sleep 1; {state} forwarding; done"
    )
    return f"Node h{host} is intermittent"


def throttle_cpu(hosts, host):
    hosts.start("switch", sys.executable, "-c", THROTTLE, hosts.namespace(host))
    return f"Node h{host} has a slow CPU"


def limit_flows(hosts, _):
    """A hash of the ports selects a queue of 25 Mbit/s, since not every kernel has `fq maxrate`."""
    queues = range(1, 257)
    commands = ["qdisc add dev net0 parent 1:1 handle 2: htb r2q 100"]
    commands += [
        f"class add dev net0 parent 2: classid 2:{n} htb rate 25mbit burst 32k cburst 32k" for n in queues
    ]
    (hosts.folder / "queues").write_text("\n".join(commands) + "\n")
    classes = ", ".join(f"{n - 1} : 2:{n}" for n in queues)
    rule = f"meta priority set jhash tcp sport . tcp dport mod {len(queues)} map {{ {classes} }}"
    for host in hosts.numbers:
        hosts.run(host, f"tc -batch {hosts.folder}/queues")
        hosts.run(
            host,
            ["nft", f"table ip flows {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}"],
        )
    return "The network limits each flow"


def slow_down_all(hosts, _):
    for host in hosts.numbers:
        hosts.limit("switch", f"port0-{host}", "40mbit")
    return "All links are slow"


def slow_down_host(hosts, host):
    hosts.limit(host, "net0", "20mbit")
    hosts.limit("switch", f"port0-{host}", "20mbit")
    return f"Node h{host} is slow:"


def slow_down_sender(hosts, host):
    hosts.limit(host, "net0", "10mbit")
    return f"Node h{host} is slow when sending"


def lose_packets(hosts, host):
    hosts.filter_input(host, LOSS)
    return f"Node h{host} is lossy"


def thin_uplinks(hosts, _):
    """The hosts must be in two racks."""
    for uplink in "uplink1", "uplink2":
        hosts.limit("switch", uplink, "25mbit")
    return "The uplink between the 2 racks .* is a bottleneck"


FAULTS = {
    "firewall": block_incoming_connections,
    "pair": block_pair,
    "mtu": lose_large_packets,
    "flapping": flap_port,
    "cpu": throttle_cpu,
    "flows": limit_flows,
    "all_slow": slow_down_all,
    "slow_host": slow_down_host,
    "slow_sender": slow_down_sender,
    "lossy": lose_packets,
    "uplink": thin_uplinks,
}
