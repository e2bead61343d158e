"""Reads the CSV of `tutti bench --links`: the limits that the links set, their findings, and heat maps."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from .content import (
    Finding,
    Matrix,
    Report,
    Section,
    Table,
    bandwidth_unit,
    bit_rate,
    counted,
    duration,
    listed,
    percent,
    rounded,
)
from .files import InputError, Record, csv_rows, grouped, number, open_text, optional_number
from .link_faults import LOSSY, PAUSED_US, SLOW, Diagnosis, Fault, Link, Racks, Transfer, loss_of, numbered

MIN_RATIO_OF_SITES = 4  # of the rates inside and between them; no codec compresses inside a site
WAYS = {"sender": " when sending", "receiver": " when receiving"}


@dataclass
class Cause:
    finding: Finding
    fault: Fault

    def affects(self, hosts: Sequence[str]) -> bool:
        """Whether a job on these hosts can use a link that is worse than a typical one."""
        if self.fault.symptom in ("flows", "expected", "cpu"):
            return False
        used = set(hosts)
        if self.fault.racks:
            return sum(not used.isdisjoint(rack) for rack in self.fault.racks) > 1
        if self.fault.hosts:
            return len(used) > 1 and not used.isdisjoint(self.fault.hosts)
        if self.fault.place == "shared uplink":
            return len(used) > 2
        return any(link.ends <= used for link in self.fault.links)


class Network:
    """The measured links between hosts. Rates are in bytes per microsecond, in one direction."""

    def __init__(self, name: str, transfers: list[Transfer]) -> None:
        self.name = name
        by_pair = grouped(transfers, lambda transfer: (transfer.sender, transfer.receiver))
        self.links = [Link(forth, by_pair.get((b, a), [])) for (a, b), forth in by_pair.items()]
        self.hosts = sorted({host for pair in by_pair for host in pair}, key=natural_order)
        self.diagnosis = Diagnosis(self.hosts, self.links)
        self.typical_rate = self.diagnosis.typical_rate
        # The groups that are worth declaring as TUTTI_SITE; else empty.
        self.sites: Racks = next(filter(None, map(self._sites_for, self.diagnosis.faults)), [])
        self.causes = [Cause(finding_of(fault, self), fault) for fault in self.diagnosis.faults]
        self.causes.sort(key=lambda cause: -cause.finding.cost)

    def _sites_for(self, fault: Fault) -> Racks:
        rack_of = numbered(fault.racks)
        order = [rack_of[host] for host in self.hosts if host in rack_of]
        # A ring over consecutive racks crosses each uplink once, also without sites.
        are_interleaved = sum(a != b for a, b in zip(order, order[1:])) > len(fault.racks)
        is_thin = MIN_RATIO_OF_SITES * fault.uplink_rate <= 1.1 * self.typical_rate
        if not fault.racks or not (is_thin or are_interleaved):
            return []
        return fault.racks + [[host] for host in self.hosts if host not in rack_of]

    def latency_us(self, hosts: Sequence[str]) -> float:
        """Returns the median one-way latency between these hosts, or else between all hosts."""
        used = set(hosts)
        links = [link for link in self.links if link.ends <= used] or self.links
        return median(link.latency_us for link in links)

    def transfer_us(self, hosts: Sequence[str], link_bytes: float) -> float:
        """Returns the time in which each of these hosts can send and receive `link_bytes` of an allreduce.

        Hosts that were not measured count as typical ones. Three or more hosts can avoid a slow pair.
        """
        used = set(hosts)
        rates = [self.typical_rate]
        for fault in (cause.fault for cause in self.causes if cause.affects(hosts)):
            if fault.racks:
                # Each of n parties sends in proportion to 1 - 1/n, whether they are hosts or racks.
                racks = sum(not used.isdisjoint(rack) for rack in fault.racks)
                rates.append(fault.uplink_rate * (1 - 1 / len(used)) / (1 - 1 / racks))
            elif fault.place == "pairs" and len(used) == 2:
                rates += [link.rate for link in fault.links if link.ends == used]
            rates += [rate_of_host(host, fault) for host in fault.hosts if host in used]
        return link_bytes / min(rates)


def natural_order(name: str) -> tuple[str, str]:
    return re.sub("[0-9]+", lambda digits: digits[0].zfill(12), name), name


def rate_of_host(host: str, fault: Fault) -> float:
    """Returns the best rate in the slower direction."""
    ways = grouped((link for link in fault.links if host in link.ends), lambda link: link.sender == host)
    return min(max(link.rate for link in links) for links in ways.values())


def transfer_of(row: Record) -> Transfer:
    if row["sender"] == row["receiver"]:
        raise ValueError(f"sender and receiver are both {row['sender']!r}; expected two nodes")
    if number(row, "GBps") == 0:
        raise ValueError("GBps is 0; expected a positive bandwidth")
    return Transfer(
        sender=row["sender"],
        receiver=row["receiver"],
        latency_us=number(row, "latency_us"),
        rate=1000 * number(row, "GBps"),
        round=int(number(row, "round")),
        pairs=int(number(row, "pairs")),
        streams=int(number(row, "streams")),
        packets=number(row, "packets"),
        lost=number(row, "lost"),
        one_flow_rate=1000 * (optional_number(row, "one_flow_GBps") or 0),
        pause_us=optional_number(row, "pause_us") or 0,
        expected_rate=1000 * (optional_number(row, "expected_GBps") or 0),
        cpu_speed=optional_number(row, "cpu_Mops") or 0,
    )


def read(path: Path, name: str) -> Network:
    """Raises InputError."""
    transfers = csv_rows(path, transfer_of)
    last = transfers[-1]
    if (found := sum(transfer.round == last.round for transfer in transfers)) < last.pairs:
        with open_text(path) as file:
            raise InputError(
                f"{path}:{len(file.readlines())}: the file ends after {found} of the {last.pairs} pairs of "
                f"round {last.round}; run `tutti bench --links` again"
            )
    return Network(name, transfers)


# Findings


def subject_of(fault: Fault) -> tuple[str, bool]:
    """Returns the faulty part as the subject of a sentence, and whether that is a plural."""
    if fault.racks:
        racks = listed((f"({listed(rack, 4)})" for rack in fault.racks), 3)
        return f"The uplink between the {len(fault.racks)} racks {racks}", False
    if fault.hosts:
        is_plural = len(fault.hosts) > 1
        return f"Node{'s' * is_plural} {listed(fault.hosts)}", is_plural
    if fault.place == "shared uplink":
        return "The uplinks of the network", True
    if fault.place == "network":
        return "The network", False
    pairs = [
        ("between {} and {}" if len(links) > 1 else "from {} to {}").format(
            links[0].sender, links[0].receiver
        )
        for links in grouped(fault.links, lambda link: link.ends).values()
    ]
    is_plural = len(pairs) > 1
    return f"The link{'s' * is_plural} {listed(pairs, 3)}", is_plural


def advice_for(fault: Fault, network: Network) -> str:
    if fault.place in ("uplink", "shared uplink"):
        repair = "Check the error counters and the cables of the uplink. " if fault.symptom == "loss" else ""
        return f"{repair}Keep a job within one rack if it fits. Otherwise " + (
            "give the nodes of each rack their own `TUTTI_SITE`, so that each value crosses the uplink once."
            if network.sites
            else "list the nodes rack by rack, so that a ring crosses each uplink once."
        )
    streams = max(link.transfers[0].streams for link in fault.links)
    if fault.symptom == "rate" and streams < median(link.transfers[0].streams for link in network.links):
        return (
            f"Only {counted(streams, 'rank')} sent over these links, fewer than elsewhere, and one rank "
            "cannot fill a link of this network. Start as many ranks on every node."
        )
    check = {
        "loss": "the cables, transceivers and switch ports, and the error counters of `ethtool -S`",
        "rate": "the negotiated speed (`ethtool`, `ibstat`), rate limits (`tc qdisc`) and other traffic",
        "latency": "the route (`tracepath`), interrupt coalescing (`ethtool -c`) and the processors' load",
        "stalls": "the system log for a port that goes down (`dmesg`), the cables, and the switch ports",
    }[fault.symptom]
    if fault.hosts:
        return f"Check {check}. Until that is repaired, leave out {listed(fault.hosts, 50)}."
    if len(network.hosts) == 2:
        return (
            f"Check {check} at both ends. A measurement with a third node would tell which end is at fault."
        )
    return f"No single node explains this, so look at the switches between the nodes. Check {check}."


def slow_cpu_finding(fault: Fault, network: Network) -> Finding:
    subject, is_plural = subject_of(fault)
    typical = network.diagnosis.typical_cpu_speed
    speed = min(network.diagnosis.cpu_speeds[host] for host in fault.hosts)
    return Finding(
        network.name,
        f"{subject} {'have slow CPUs: down to' if is_plural else 'has a slow CPU:'} "
        f"{percent(speed / typical)} of the typical speed",
        1 - speed / typical,
        f"In the best of its attempts at a fixed computation, the slowest rank did {rounded(speed)} million "
        f"operations per second, and a typical node {rounded(typical)} million. In synchronous training on "
        "CPUs, all ranks wait for that rank. The curves do not show this, because their model only sleeps.",
        "Look for other processes (`top`), a CPU quota (`cpu.max` of the cgroup), a low clock frequency "
        "(`lscpu`) and ranks that are bound to the same core. Until that is repaired, leave out "
        f"{listed(fault.hosts, 50)}.",
    )


def slow_network_finding(network: Network) -> Finding:
    rate, expected = network.typical_rate, network.diagnosis.expected_rate
    streams = max(link.transfers[0].streams for link in network.links)
    return Finding(
        network.name,
        f"All links are slow: {bit_rate(rate)} instead of the expected {bit_rate(expected)}",
        1 - rate / expected,
        "The expected bandwidth is that of `--link-rate`, or else the speed that the ports report. No single "
        f"node explains the difference. Each node sent with {counted(streams, 'rank')}.",
        "Check that the job uses the right network (`tutti info`), and look for rate limits (`tc qdisc`, or "
        "those of your cloud). One rank may not fill a link of 25 Gbit/s or more, so start several on each "
        "node. If the measured bandwidth is what you have ordered, state it with `--link-rate`.",
    )


def flow_limit_finding(fault: Fault, network: Network) -> Finding:
    one_flow = median(link.one_flow_rate for link in fault.links)
    rate = median(link.rate for link in fault.links)
    return Finding(
        network.name,
        f"{subject_of(fault)[0]} limits each flow{WAYS.get(fault.place, '')}: one TCP connection gets "
        f"{bit_rate(one_flow)}, and several get {bit_rate(rate)}",
        1 - one_flow / rate,
        f"This shows on {counted(len(fault.links), 'link')}, counting each direction. The cost applies to "
        "programs that use one connection, as MPI libraries and Gloo do by default. tutti spreads a large "
        "call over about eight connections, and all other figures are for these.",
        "Such a limit is normal in clouds, on bonded interfaces and over long distances. Elsewhere, look "
        "for a `maxrate` in `tc qdisc`, and for small TCP buffers. If eight flows do not fill the link, "
        "raise `TUTTI_CONNECTIONS`.",
    )


def finding_of(fault: Fault, network: Network) -> Finding:
    match fault.symptom:
        case "cpu":
            return slow_cpu_finding(fault, network)
        case "expected":
            return slow_network_finding(network)
        case "flows":
            return flow_limit_finding(fault, network)
    return faulty_links_finding(fault, network)


def faulty_links_finding(fault: Fault, network: Network) -> Finding:
    subject, is_plural = subject_of(fault)
    verb = "are" if is_plural else "is"
    way = WAYS.get(fault.place, "")
    alone = [link for link in fault.links if link.alone]
    rate = median(
        [rate_of_host(host, fault) for host in fault.hosts] or [link.rate for link in alone or fault.links]
    )
    latency = median(link.latency_us for link in fault.links)
    typical_rate = bit_rate(network.typical_rate)
    typical_latency = network.diagnosis.typical_latency_us
    cost = 1 - rate / network.typical_rate
    evidence = (
        f"This shows on {counted(len(fault.links), 'link')}, counting each direction, of which {len(alone)} "
        f"also ran alone. The bandwidth is {bit_rate(rate)} and the latency {duration(latency)}; "
        f"a typical link has {typical_rate} and {duration(typical_latency)}."
    )
    if fault.place == "shared uplink":
        crowded = median(link.crowded_rate for link in fault.links)
        cost = 1 - crowded / rate
        title = f"{subject} {verb} too slow to share: pairs fall from {bit_rate(rate)} to {bit_rate(crowded)}"
        evidence = f"{len(fault.links)} links were slow only while certain other pairs were sending. " + (
            f"All pairs that cross an uplink get {bit_rate(fault.uplink_rate)} together."
            if fault.racks
            else "The measured pairs do not tell which nodes share an uplink."
        )
    elif fault.symptom == "loss":
        transfers = [transfer for link in fault.links for transfer in link.transfers]
        cost = max(cost, loss_of(transfers))
        title = f"{subject} {verb} lossy{way}: {100 * loss_of(transfers):.2g} % of the packets are lost"
        evidence += (
            f" TCP retransmitted {counted(sum(each.lost for each in transfers), 'packet')} at half that "
            "bandwidth or less, where no queue overflows. One lost packet can stall a collective for 200 ms."
        )
    elif fault.symptom == "stalls":
        lowest = min(transfer.rate for link in fault.links for transfer in link.transfers)
        if (pause := max(link.pause_us for link in fault.links)) > PAUSED_US:
            cost = 1
            title = f"{subject} {verb} intermittent: no message arrived for {duration(pause)}"
        else:
            cost = 1 - lowest / rate
            title = (
                f"{subject} {verb} intermittent: a transfer fell from {bit_rate(rate)} to {bit_rate(lowest)}"
            )
        evidence += " The cost applies while the transfers stall, and every rank of a job then waits."
    elif fault.symptom == "rate":
        state = "a bottleneck" if fault.racks else "slow"
        title = f"{subject} {verb} {state}{way}: {bit_rate(rate)} instead of {typical_rate}"
        if fault.hosts:
            lowest, worst = min((rate_of_host(host, fault), host) for host in fault.hosts)
            if lowest < SLOW * rate:
                title += f", and {worst} has only {bit_rate(lowest)}"
                cost = 1 - lowest / network.typical_rate
        if latency > network.diagnosis.high_latency_us:
            title += f", with a high latency of {duration(latency)}"
    else:
        cost = 1 - typical_latency / latency
        title = (
            f"{subject} {'have' if is_plural else 'has'} a high latency: {duration(latency)} instead of "
            f"{duration(typical_latency)}"
        )
        evidence += " The cost applies to short messages."
    return Finding(network.name, title, cost, evidence, advice_for(fault, network))


# The section


def heat_maps(network: Network) -> list[Matrix]:
    racks = next((cause.fault.racks for cause in network.causes if cause.fault.racks), [])
    rack_of = numbered(racks)
    names = sorted(network.hosts, key=lambda host: rack_of.get(host, len(racks)))
    marked = [host for cause in network.causes for host in cause.fault.hosts]
    links = {(link.sender, link.receiver): link for link in network.links}
    unit, factor = bandwidth_unit(network.typical_rate)
    # Only some pairs are measured alone, so their best rates would draw a pattern that the network lacks.
    shows_rounds = bool(racks) or is_crowded(network)
    rates = {pair: link.crowded_rate if shows_rounds else link.rate for pair, link in links.items()}
    charts = [
        Matrix(
            "Bandwidth between nodes",
            unit,
            names,
            {pair: factor * rate for pair, rate in rates.items()},
            (
                "The slowest transfer of each pair while other pairs were sending. "
                if shows_rounds
                else "The best transfer of each pair. "
            )
            + "A dark row is a slow sender, and a dark column a slow receiver. White cells were not measured."
            + (" The nodes are sorted by rack." if racks else ""),
            marked,
        ),
        Matrix(
            "Latency between nodes",
            "µs",
            names,
            {pair: link.latency_us for pair, link in links.items()},
            "Half of the shortest round trip.",
            marked,
            is_high_bad=True,
        ),
    ]
    if any(cause.fault.symptom == "loss" for cause in network.causes):
        losses = {pair: round(100 * link.loss, 1) for pair, link in links.items()}
        caption = (
            f"TCP's retransmissions under light load. From {100 * LOSSY:g} % on, a link counts as lossy."
        )
        charts.append(
            Matrix("Packet loss between nodes", "%", names, losses, caption, marked, is_high_bad=True)
        )
    return charts


def is_crowded(network: Network) -> bool:
    """Whether most links that were measured again are much faster alone than in their rounds."""
    shares = [link.crowded_rate / link.rate for link in network.links if link.alone]
    slow = sum(link.crowded_rate < SLOW * network.typical_rate for link in network.links)
    return len(network.hosts) > 3 and median(shares or [1]) < SLOW and 4 * slow >= len(network.links)


def hosts_table(network: Network) -> Table:
    sent = grouped(network.links, lambda link: link.sender)
    received = grouped(network.links, lambda link: link.receiver)
    speeds = network.diagnosis.cpu_speeds

    def rates(host: str) -> list[float]:
        return [max(link.rate for link in links[host]) for links in (sent, received)]

    def row(host: str) -> list[str]:
        links = sent[host] + received[host]
        transfers = [transfer for link in links for transfer in link.transfers]
        return [
            host,
            *map(bit_rate, rates(host)),
            duration(median(link.latency_us for link in links)),
            f"{rounded(100 * loss_of(transfers))} %"
            if any(each.packets for each in transfers)
            else "unknown",
            percent(speeds[host] / network.diagnosis.typical_cpu_speed) if host in speeds else "unknown",
        ]

    hosts = [host for host in network.hosts if host in sent and host in received]
    shown = hosts if len(hosts) <= 8 else sorted(hosts, key=lambda host: min(rates(host)))[:8]
    return Table(
        "Nodes" if shown is hosts else "The slowest nodes",
        ["node", "sends at best", "receives at best", "median latency", "packet loss", "CPU speed"],
        [row(host) for host in shown],
    )


def section_of(network: Network) -> Section:
    count = len(network.hosts)
    notes = [
        f"{count:,} nodes, with {len({link.ends for link in network.links}):,} of "
        f"{counted(count * (count - 1) // 2, 'pair')} measured, from host memory. A typical link carries "
        f"{bit_rate(network.typical_rate)}, and the median latency is {duration(network.latency_us([]))}."
    ]
    if any(link.pause_us for link in network.links):
        notes.append(
            "The links were watched for seconds. To find rarer outages, run `tutti bench --links "
            "--format csv --seconds 1800` on all nodes, and pass its output to `tutti report`."
        )
    if expected := network.diagnosis.expected_rate:
        notes[0] += f" The expected bandwidth is {bit_rate(expected)}."
    else:
        notes.append(
            "The links are only compared with each other, because no physical port reports its speed. To "
            "judge them all, state the expected bandwidth with `--link-rate`."
        )
    if is_crowded(network) and not any("uplink" in cause.fault.place for cause in network.causes):
        notes.append(
            "Pairs are faster alone than together, and no racks explain that. The nodes may share "
            "processors, as virtual machines do, or an overloaded switch."
        )
    if network.diagnosis.slow_rate < 0.9 * SLOW * network.typical_rate:
        notes.append(
            f"The bandwidths scatter, so only a link below {bit_rate(network.diagnosis.slow_rate)} counts "
            "as slow."
        )
    return Section(f"Links: {network.name}", notes, [*heat_maps(network)], [hosts_table(network)])


def describe(networks: Iterable[Network], report: Report) -> None:
    for network in networks:
        report.findings += [cause.finding for cause in network.causes]
        report.sections.append(section_of(network))
