"""Finds the hosts that keep a job from starting or from ending.

An MPI library only hangs in these cases, and the ranks that complain are rarely the faulty ones. So the
search starts small jobs with the user's launcher and MPI library, on fewer and fewer hosts.
"""

import errno
import os
import re
import shlex
import socket
import time
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from enum import IntEnum

from ..command_line import Failure
from ..content import listed
from ..jobs import Result, Runner
from .cluster import Cluster
from .host_file import Host
from .results import Loss

LAUNCHES_AT_ONCE = 64  # each is a launcher on this machine
WAIT_SECONDS = 15  # after which a rank of a probe gives up, unless the user has set TUTTI_TIMEOUT
MAX_CONTROLS = 3  # other hosts with which the hosts of a faulty pair are tried
# Each rank sends this much to every other rank, which is more than the largest MTU.
PROBE_BYTES = 16 << 10
OWN_CONNECTIONS_FAIL = "cannot connect the ranks by TCP"  # a warning of src/core/bootstrap/mpi_job.cpp


@dataclass
class LostHost:
    name: str
    loss: Loss
    evidence: str
    partner: str = ""


class Outcome(IntEnum):
    WORKS = 0
    WARNS = 1  # MPI works, but tutti's own connections fail, as happens in one direction behind a firewall
    FAILS = 2


def seconds_of_wait() -> float:
    """A probe must end, even if the user has turned the timeout off."""
    given = os.environ.get("TUTTI_TIMEOUT", "")
    return float(given) if re.fullmatch(r"[1-9][0-9]*(\.[0-9]*)?", given) else WAIT_SECONDS


def first_error(result: Result | Failure) -> str:
    """Returns tutti's first error message in the output of a job, or "" if there is none."""
    text = result.output if isinstance(result, Result) else str(result)
    error = re.search(r"^tutti: error.*?: (.*)", text, re.MULTILINE)
    return error[1] if error else ""


def lost_packet_size(host: str) -> int:
    """Returns the MTU of the route to a host if packets of that size are lost, although small ones pass.
    Otherwise returns 0.

    A host answers a datagram to a closed port with an error, so this needs neither root nor a program there.
    """
    traceroute_port, ip_mtu_discover, never_fragment, ip_mtu, header_bytes = 33434, 10, 2, 14, 28

    def is_answered(size: int) -> bool:
        for _ in range(3):
            try:
                probe.send(bytes(size))
                probe.recv(1)
            except TimeoutError:
                continue
            except OSError as error:
                # With EMSGSIZE, a router has reported the MTU, which TCP then respects.
                if error.errno not in (errno.ECONNREFUSED, errno.EMSGSIZE):
                    raise
            return True
        return False

    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.settimeout(1)
            probe.setsockopt(socket.IPPROTO_IP, ip_mtu_discover, never_fragment)
            probe.connect((host, traceroute_port))
            mtu = probe.getsockopt(socket.IPPROTO_IP, ip_mtu)
            # The last test shows that the host has not just gone down, or used up its rate of errors.
            return mtu if is_answered(1) and not is_answered(mtu - header_bytes) and is_answered(1) else 0
    except OSError:
        return 0


class Search:
    """One search for lost hosts. `start_seconds` is enough to start a job. The search raises Failure at the
    `deadline`, which is on the monotonic clock."""

    def __init__(self, cluster: Cluster, runner: Runner, start_seconds: float, deadline: float) -> None:
        self.cluster = cluster
        self.runner = runner
        self.start_seconds = start_seconds
        self.deadline = deadline
        self.results: dict[tuple[str, ...], Result] = {}  # of the probes, by the names of their hosts

    def run(self, hosts: Sequence[Host]) -> list[LostHost]:
        """Returns some hosts that cannot take part; another search may find more."""
        if self.outcome(hosts) != Outcome.FAILS:
            if warning := re.search(f".*{OWN_CONNECTIONS_FAIL}.*", self.probe(hosts).output):
                self.runner.progress.print(warning[0])
            return []
        self.runner.progress.print("A test job has failed; searching for the nodes that cannot take part.")
        # Two more hosts can show that the launcher itself works.
        probed = self.cluster.hosts[: len(hosts) + 2]
        if silent := self.silent_hosts(probed):
            return self.explain_silence(silent, [host.name for host in probed if host.name not in silent])
        if self.outcome(hosts[:1]) == Outcome.FAILS:
            return []  # the network is not at fault
        first, last = self.suspects(hosts)
        if self.outcome([first, last]) == Outcome.FAILS:
            return self.blame(first, last)
        return self.find_refusing_host([hosts[0], *([] if first is hosts[0] else [first]), last])

    def execute(self, command: Sequence[object], seconds: float) -> Result:
        # The ranks have nothing to save, so Open MPI need not wait for them after a failure.
        variables = os.environ | {"OMPI_MCA_odls_base_sigkill_timeout": "0"}
        result = self.runner.run(
            command, env=variables, timeout=min(seconds, self.deadline - time.monotonic())
        )
        if result.timed_out and time.monotonic() >= self.deadline:
            raise Failure(
                "a test job hangs or fails, and --time-budget has ended the search for the faulty node"
            )
        return result

    def probe(self, hosts: Sequence[Host]) -> Result:
        """Lets one rank on each host send a message to every other."""
        names = tuple(host.name for host in hosts)
        if names not in self.results:
            size = PROBE_BYTES * len(hosts)
            wait = seconds_of_wait()
            command = [
                *self.cluster.launch_command(len(hosts), [replace(host, slots=1) for host in hosts]),
                *("env", f"TUTTI_TIMEOUT={wait:g}"),
                *(self.cluster.options.tutti, "bench", "--collective", "alltoall"),
                *("-b", size, "-e", size, "-n", 1, "-w", 0),
            ]
            self.results[names] = self.execute(command, self.start_seconds + 2 * wait + len(hosts) / 10)
        return self.results[names]

    def outcome(self, hosts: Sequence[Host]) -> Outcome:
        result = self.probe(hosts)
        if result.status != 0 or result.timed_out:
            return Outcome.FAILS
        return Outcome.WARNS if OWN_CONNECTIONS_FAIL in result.output else Outcome.WORKS

    def silent_hosts(self, hosts: Sequence[Host]) -> dict[str, str]:
        """Returns the hosts on which the launcher cannot start tutti, each with the launcher's message."""
        lost: dict[str, str] = {}
        for first in range(0, len(hosts), LAUNCHES_AT_ONCE):
            # A host gets a second chance, since many launchers at once can get in each other's way.
            silent = self.silent_among(hosts[first : first + LAUNCHES_AT_ONCE])
            lost |= self.silent_among([host for host in hosts if host.name in silent]) if silent else {}
        return lost

    def silent_among(self, hosts: Sequence[Host]) -> dict[str, str]:
        """Tries all hosts at the same time, so that dead ones cost one timeout together."""
        logs = {host.name: self.cluster.folder / f"start-{number}" for number, host in enumerate(hosts)}
        script = ""
        for host in hosts:
            command = [*self.cluster.launch_command(1, [host]), self.cluster.options.tutti, "--version"]
            script += f"{shlex.join(map(str, command))} >{shlex.quote(str(logs[host.name]))} 2>&1 & "
        self.execute(["sh", "-c", f"{script}wait"], self.start_seconds)
        outputs = {name: log.read_text(errors="replace") for name, log in logs.items()}
        return {
            # Open MPI puts its messages between lines of dashes.
            name: " ".join(re.split(r"^-{20,}$", text.strip("-\n"), flags=re.MULTILINE)[0].split())[:300]
            for name, text in outputs.items()
            if not re.search("^tutti [0-9]", text, re.MULTILINE)
        }

    def explain_silence(self, silent: Mapping[str, str], answering: Sequence[str]) -> list[LostHost]:
        here = socket.gethostname()
        # If no other host answers, the fault is probably at the launcher's end.
        is_isolated = len(silent) > 1 and {name.partition(".")[0] for name in answering} <= {
            here.partition(".")[0]
        }

        def lost_mtu(name: str) -> int:
            return lost_packet_size(name) if time.monotonic() < self.deadline else 0

        with ThreadPoolExecutor(LAUNCHES_AT_ONCE) as pool:  # each test can wait for seconds
            mtus = list(pool.map(lost_mtu, silent))
        lost = []
        for (name, message), mtu in zip(silent.items(), mtus):
            evidence = f"The launcher cannot start tutti on {name}"
            evidence += f", and prints: {message.rstrip('.')}." if message else "."
            if mtu:
                evidence += f" Small packets from {here} arrive, but those of its MTU, {mtu} bytes, do not."
            loss: Loss = "mtu" if mtu else "launcher" if is_isolated else "silent"
            lost.append(LostHost(name, loss, evidence, here if is_isolated else ""))
        return lost

    def suspects(self, hosts: Sequence[Host]) -> tuple[Host, Host]:
        """Finds the first host that fails together with the hosts before it, and then how many of these hosts
        the failure needs. Returns the last of them, and that first host. Both steps are binary searches."""

        def fails(some: Sequence[Host]) -> bool:
            return self.outcome(some) == Outcome.FAILS

        last = bisect_left(range(len(hosts) - 1), True, 1, key=lambda index: fails(hosts[: index + 1]))
        first = bisect_left(
            range(last - 1), True, key=lambda index: fails([*hosts[: index + 1], hosts[last]])
        )
        return hosts[first], hosts[last]

    def find_refusing_host(self, suspects: Sequence[Host]) -> list[LostHost]:
        """Behind a firewall that rejects connections, Open MPI works on two hosts, but not on three. tutti's
        own connections go to rank 0, so each suspect gets that rank once."""
        partners = [suspects[-1]] * (len(suspects) - 1) + [suspects[-2]]
        refusing = [pair for pair in zip(suspects, partners) if self.outcome(pair) != Outcome.WORKS]
        if len(refusing) != 1:
            return []
        [(host, partner)] = refusing
        return [LostHost(host.name, "unreachable", f"{host.name} accepts no connection from {partner.name}.")]

    def blame(self, first: Host, second: Host) -> list[LostHost]:
        """Replaces each host of a faulty pair by another host. The remaining host keeps its rank, because a
        firewall may block only the connections from lower ranks."""
        result = self.probe([first, second])
        error = first_error(result).partition(". ")[0]  # its advice cannot know about the other hosts
        ending = "hangs" if result.timed_out else f"fails with exit status {result.status}"
        evidence = f"A job on {first.name} and {second.name} {f'fails: {error}' if error else ending}."
        is_mtu = "large messages hang" in result.output  # see src/core/bootstrap/job.hpp
        controls = [host for host in self.cluster.hosts if host not in (first, second)][:MAX_CONTROLS]
        for control in controls:
            of_first, of_second = self.outcome([first, control]), self.outcome([control, second])
            if of_first != of_second:
                faulty, healthy = (first, second) if of_first > of_second else (second, first)
                evidence += f" With {control.name}, {healthy.name} communicates, but {faulty.name} does not."
                return [LostHost(faulty.name, "mtu" if is_mtu else "unreachable", evidence)]
            if of_first != Outcome.FAILS:
                evidence += f" Both nodes communicate with {control.name}."
                break
        else:
            if controls:
                loss: Loss = "mtu" if is_mtu else "network"
                evidence += f" Neither node communicates with {listed(host.name for host in controls)}."
                others = [host for host in self.cluster.hosts if host is not first]
                return [LostHost(host.name, loss, evidence, first.name) for host in others]
        return [LostHost(second.name, "mtu" if is_mtu else "pair", evidence, first.name)]
