"""Judges a scaling run: its findings and its verdict."""

import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from statistics import median

from ..content import (
    FAILURE,
    NOTABLE_OVERHEAD,
    Finding,
    bit_rate,
    counted,
    duration,
    listed,
    percent,
    rounded,
    size,
)
from ..files import grouped
from ..links import Cause, Network, is_crowded
from .results import (
    BENCH,
    PARAMETER_BYTES,
    SELECTED,
    Gap,
    Result,
    ScalingRun,
    Sweep,
    Workload,
    large,
    least_latency,
    share_of_limit,
    time_at,
)
from .variants import is_exact, is_steady, options_of, recommended

FAR_BELOW = 2  # factor between a time and what the links and the stage inside a node explain
CLEARLY_FASTER = 1.5  # factor by which another library or algorithm must win
MAX_LATENCY_SHARE = 0.1  # of the limit, for a size that says something about bandwidth
MIN_BYTES_IN_MEMORY = 256 << 10  # such a size on one host
MAX_SHARE = 1.2  # of the limit; a faster collective has paths that the measurement of the links has missed
GOOD_EFFICIENCY = 0.9  # at which the cures for poor scaling aim


@dataclass
class Shortfall:
    """Why a sweep is too slow at its large sizes."""

    sweep: Sweep
    cost: float
    title: str


def is_latency_bound(run: ScalingRun, result: Result) -> bool:
    if result.case.shape.hosts == 1:
        return result.case.size < MIN_BYTES_IN_MEMORY
    if not run.network:
        return False
    return least_latency(run.network, result.rows[0].hosts) > MAX_LATENCY_SHARE * result.limit


def node_time(run: ScalingRun, result: Result) -> float:
    """Estimates the stage inside a node by the same collective on one full host. Returns 0 if there is no
    such stage, or no such measurement."""
    shape = result.case.shape
    on_one_host = [sweep for each, sweep in run.sweeps().items() if each.hosts == 1]
    return time_at(on_one_host[-1], result.case.size) if on_one_host and shape.ranks > shape.hosts else 0


def shortfall_of(run: ScalingRun, sweep: Sweep) -> Shortfall | None:
    """Even the fastest repeat of every large size must be slow, so that noise causes no finding."""
    results = large(sweep)
    last = sweep[-1]
    if not is_steady(results):
        return None
    if last.case.shape.hosts > 1 and last.limit and not is_latency_bound(run, last):
        explained = [(result.limit + node_time(run, result)) / result.fastest for result in results]
        if max(explained) < 1 / FAR_BELOW:
            title = f"reaches only {percent(share_of_limit(sweep))} of the limit of the links"
            return Shortfall(sweep, 1 - median(explained), title)
    if len(results) > 1 and all(0 < CLEARLY_FASTER * each.library_time < each.fastest for each in results):
        ratio = median(result.time / result.library_time for result in results)
        return Shortfall(sweep, 1 - 1 / ratio, f"takes {ratio:.1f} times as long as with {run.library}")
    return None


def is_affected(run: ScalingRun, hosts: Sequence[str]) -> bool:
    """Whether a fault of the links slows down a job on these hosts."""
    return len(hosts) > 1 and bool(run.network and any(cause.affects(hosts) for cause in run.network.causes))


def is_explained(run: ScalingRun, result: Result) -> bool:
    """Whether the faults of the links can account for this time, if the collective uses them in the worst
    way: all hosts share the slowest link, and each round of a ring waits for the latest."""
    hosts = result.hosts
    faults = [cause.fault for cause in run.network.causes if cause.affects(hosts)] if run.network else []
    for fault in faults:
        rate = min(link.crowded_rate for link in fault.links)
        if fault.symptom == "rate" and fault.place != "shared uplink":
            rate /= len(hosts)
        waiting = 2 * len(hosts) * max(link.latency_us for link in fault.links)
        worst = run.host_bytes(result.rows[0]) / rate + waiting + node_time(run, result)
        if fault.symptom in ("loss", "stalls") or result.fastest < FAR_BELOW * worst:
            return True
    return False


def shortfalls_of(run: ScalingRun) -> list[Shortfall]:
    sweeps = [sweep for sweep in run.sweeps().values() if not is_explained(run, sweep[-1])]
    return [shortfall for sweep in sweeps if (shortfall := shortfall_of(run, sweep))]


def slow_collective(run: ScalingRun) -> Iterator[Finding]:
    """Yields one finding for all shapes on which the collective is slow although their links are not."""
    shortfalls = shortfalls_of(run)
    if not shortfalls:
        return
    worst = max(shortfalls, key=lambda shortfall: shortfall.cost)
    last = worst.sweep[-1]
    evidence = [f"A message of {size(last.case.size)} takes {duration(last.time)}."]
    if last.limit and last.case.shape.hosts > 1:
        evidence.append(f"The measured links need {duration(last.limit)}.")
        if inside := node_time(run, last):
            evidence.append(f"The stage inside a node needs about {duration(inside)}.")
        if run.network and not run.network.causes and is_crowded(run.network):
            evidence.append(
                "Pairs, too, are slower together than alone: the nodes may share processors or a switch."
            )
    if last.library_time:
        evidence.append(f"{run.library} takes {duration(last.library_time)}.")
    if others := [shortfall.sweep[-1].case.shape for shortfall in shortfalls if shortfall is not worst]:
        evidence.append(f"The collective is also slow on {listed(others)}.")
    yield Finding(
        run.name,
        f"{run.collective.capitalize()} on {last.case.shape} {worst.title}",
        worst.cost,
        " ".join(evidence),
        "Check that each rank has a core of its own, and that nothing else runs on the nodes. On the same "
        f"ranks, `tutti info` shows the transport, and `tutti explain --bytes {last.case.size:.0f}` the "
        "algorithm.",
    )


def failure_text(jobs: Sequence[Gap]) -> str:
    names = listed(dict.fromkeys(map(str, jobs)), 4)
    return f"Failed: {names}. The first error was: {jobs[0].reason.rstrip('.')}."


def symptoms(run: ScalingRun, network: Network, cause: Cause) -> Iterator[str]:
    """Yields sentences about the largest jobs that the cause affects."""

    def suffers(result: Result) -> bool:
        return result.case.shape.hosts > 1 and cause.affects(result.hosts)

    if results := [sweep[-1] for sweep in run.sweeps().values() if suffers(sweep[-1]) and sweep[-1].limit]:
        last = results[-1]
        row = last.rows[0]
        healthy = run.host_bytes(row) / network.typical_rate + least_latency(network, row.hosts)
        yield (
            f"On {last.case.shape}, {run.collective} of {size(last.case.size)} takes {duration(last.time)}; "
            f"with typical links throughout, its limit would be {duration(healthy)}."
        )
    for workload in run.workloads()[:1]:
        result = workload.on(workload.shapes[-1])[0]
        if suffers(result) and result is not workload.base:
            subject = f"{result.case.variant} training" if workload.is_training else "the command"
            efficiency = percent(workload.efficiency(result))
            yield f"The efficiency of {subject} on {result.case.shape} is {efficiency}."


def lost_hosts_finding(run: ScalingRun, gaps: Sequence[Gap]) -> Finding:
    """The gaps have the same Loss and the same partner."""
    names = list(dict.fromkeys(gap.hosts[0] for gap in gaps))
    hosts = f"node{'s' if len(names) > 1 else ''} {listed(names)}"
    partner = "".join(gaps[0].hosts[1:2])
    firewall = (
        "If a firewall is in between, open the ports of your launcher and MPI library, and a range of ports "
        "that you name in `TUTTI_PORTS`."
    )
    match gaps[0].job:
        case "mtu":
            ping = f"ping -M do -s 8972 -- {shlex.quote(names[0])}"
            where = f"between {partner} and the {hosts}" if partner else f"on the way to the {hosts}"
            title = f"Small messages pass, but large messages hang {where}: the MTU does not fit"
            advice = (
                "Compare the MTU of the nodes (`ip link`) with that of the switch ports and tunnels between "
                f"them. With jumbo frames, `{ping}` must get an answer."
            )
        case "unreachable":
            title = f"Other nodes cannot communicate with the {hosts}"
            advice = f"Check the firewall (`nft list ruleset`) and the routes of {listed(names)}. {firewall}"
        case "pair":
            title = f"Node {partner} and {hosts} cannot communicate with each other"
            advice = (
                f"Check the routes and the filters of both nodes, and the switches between them. {firewall}"
            )
        case "network":
            title = "No two of the tested nodes can communicate"
            advice = (
                "Check the firewalls of all nodes (`nft list ruleset`), and that MPI uses a network that "
                f"connects them (for Open MPI, `--mca btl_tcp_if_include`). {firewall} If the links have "
                "less than 1 Mbit/s, raise `TUTTI_TIMEOUT`."
            )
        case "launcher":
            title = f"The launcher on {partner} cannot start tutti on any other node"
            advice = (
                f"Check that {partner} can log in to the other nodes, that they have tutti in the same path, "
                f"and that they can connect back to {partner}. {firewall} To test {partner}, repeat the run "
                "from another node. If a start takes longer than 15 s, raise `TUTTI_TIMEOUT`."
            )
        case _:
            title = f"The launcher cannot start tutti on the {hosts}"
            advice = (
                f"Check that the launcher can reach {listed(names)} and finds tutti in the same path there, "
                f"and look at the system log. {firewall}"
            )
    evidence = f"{gaps[0].reason} The run went on without {listed(names)}."
    return Finding(run.name, title, FAILURE, evidence, advice)


def cause_and_cure(run: ScalingRun, workload: Workload, result: Result) -> tuple[str, str]:
    """Explains why dense training is slow. Returns sentences for the evidence and for the advice."""
    row = result.rows[0]
    hosts = row.hosts
    gradient_bytes = workload.size * PARAMETER_BYTES.get(workload.datatype, 4)
    exposed = result.time - row.compute_time
    # The cures do not count on more overlap, because the last bucket is never hidden.
    factor = exposed / row.compute_time / (1 / GOOD_EFFICIENCY - 1)
    cause = (
        f"Each step computes for {duration(row.compute_time)}, and waits another {duration(exposed)} for the "
        f"allreduce of {size(gradient_bytes)} of gradients."
    )
    cure = (
        f"The efficiency would be at least {percent(GOOD_EFFICIENCY)} if a step computed for "
        f"{duration(factor * row.compute_time)}, as with a larger batch or gradient accumulation"
    )
    network = run.network if len(hosts) > 1 else None
    link_bytes = 2 * (1 - 1 / result.case.shape.hosts) * gradient_bytes
    if network and (transfer := network.transfer_us(hosts, link_bytes)) >= exposed / FAR_BELOW:
        rate = link_bytes / transfer
        cause += (
            f" The cause is the bandwidth: at {bit_rate(rate)}, the allreduce needs {duration(transfer)}."
        )
        cure += f", or if the links had {bit_rate(factor * rate)}"
    elif network and (waiting := 2 * least_latency(network, hosts)) >= exposed / FAR_BELOW:
        cause += f" The cause is the latency: the rounds of one allreduce alone take {duration(waiting)}."
    elif network or len(hosts) == 1:
        cause += " The cause is the work of the processors and the memory, and not the network."
        cure += ". A spare core for the communication of each rank helps too"
    else:
        cause += " The links were not measured; `--kinds links` would tell whether they are the cause."
    return cause, f"{cure}."


def poor_scaling(run: ScalingRun, workload: Workload) -> Iterator[Finding]:
    """Judges the default variant on the most ranks, unless a fault of its links is already a finding."""
    result = workload.on(workload.shapes[-1])[0]
    efficiency = workload.efficiency(result)
    if efficiency > 1 - NOTABLE_OVERHEAD or is_affected(run, result.hosts):
        return
    if not is_steady([workload.base, result]):
        return
    base = workload.base.case.shape
    evidence = (
        f"On {result.case.shape}, the throughput is {rounded(workload.speedup(result))} times that on "
        f"{counted(base.hosts, 'node') if base.hosts < result.case.shape.hosts else base}."
    )
    if result.case.variant == "dense" and result.rows[0].compute_time:
        cause, advice = cause_and_cure(run, workload, result)
        evidence += f" {cause}"
        variants = workload.on(result.case.shape)
        if is_steady(variants) and not is_exact(choice := recommended(variants)):
            advice += f" With `{options_of(choice)}`, it is {percent(workload.efficiency(choice))}."
    else:
        advice = "Record a trace with `TUTTI_TRACE`, from which `tutti report` tells where the time goes."
    title = f"{workload.title.capitalize()} is poor: the efficiency on {result.case.shape} is "
    title += percent(efficiency)
    yield Finding(run.name, title, 1 - efficiency, evidence, advice)


def unsteady_results(run: ScalingRun) -> list[Result]:
    """One disturbed size of a collective is not worth a word."""
    results = [result for result in run.results if result.is_unsteady]
    return [] if len(results) == 1 and results[0].case.kind == BENCH else results


def spread_text(run: ScalingRun, results: Sequence[Result]) -> str:
    """Describes the widest spread, if possible of a job that users run, on the most nodes."""
    worst = max(
        results,
        key=lambda each: (
            each.case.kind != BENCH or each.case.variant == SELECTED,
            each.case.shape,
            each.spread[1] / each.spread[0],
        ),
    )
    case, (low, high) = worst.case, worst.spread
    subject = f"{run.collective} of {size(case.size)}" if case.kind == BENCH else case.job
    return (
        f"On {case.shape}, {subject} took between {duration(low)} and {duration(high)}. The times of "
        f"{len(results)} of {counted(len(run.results), 'measurement')} are unsteady, and no advice is drawn "
        "from them."
    )


def unsteady_finding(run: ScalingRun, results: Sequence[Result]) -> Finding:
    shapes = sorted({result.case.shape for result in results})
    return Finding(
        run.name,
        f"The times on {listed(shapes)} are unsteady: the nodes or the network are busy with other work",
        median(1 - result.spread[0] / result.spread[1] for result in results),
        spread_text(run, results),
        "Check that each rank has a core of its own, and that no other job uses the nodes. Then measure "
        "again, with another `--output` and with `--repeats 3`.",
        cost_text="makes the measurement uncertain",
    )


def findings_of(run: ScalingRun) -> Iterator[Finding]:
    """Yields one finding for each cause; those that name a host or a link come first."""
    failed = run.gaps_of("failed")
    unsteady = unsteady_results(run)
    # Each faulty pair is a finding of its own.
    for gaps in grouped(run.gaps_of("lost"), lambda gap: (gap.job, gap.hosts[1:])).values():
        yield lost_hosts_finding(run, gaps)
    if network := run.network:
        for cause in network.causes:
            sentences = [cause.finding.evidence, *symptoms(run, network, cause)]
            if jobs := [job for job in failed if cause.affects(run.hosts_of(job))]:
                sentences.append(failure_text(jobs))
            failed = [job for job in failed if job not in jobs]
            if results := [each for each in unsteady if len(each.hosts) > 1 and cause.affects(each.hosts)]:
                sentences.append(spread_text(run, results))
            unsteady = [each for each in unsteady if each not in results]
            yield replace(cause.finding, evidence=" ".join(sentences))
    if failed:
        yield Finding(
            run.name,
            f"{counted(len(failed), 'job')} failed",
            FAILURE,
            failure_text(failed),
            "The table of what was not measured has all errors. Remove their cause, and repeat the run.",
        )
    if unsteady:
        yield unsteady_finding(run, unsteady)
    yield from slow_collective(run)
    has_weak = any(workload.kind == "train-weak" for workload in run.workloads())
    for workload in run.workloads():
        # A fixed global batch stops scaling on any cluster, and the table of node counts shows where.
        if not (has_weak and workload.kind == "train-strong"):
            yield from poor_scaling(run, workload)


def links_clause(run: ScalingRun) -> str:
    network = run.network
    if not network:
        if run.results and all(each.case.shape.hosts == 1 for each in run.results):
            return "Only one node was measured, so the network is not judged"
        return "The links were not measured, so their health and their limit are unknown"
    if network.causes:
        others = len(network.causes) - 1
        more = f", and the cluster has {counted(others, 'more fault')}" if others else ""
        return network.causes[0].finding.title + more
    figures = f"{bit_rate(network.typical_rate)}, {duration(network.latency_us(network.hosts))}"
    if len(network.hosts) == 2:
        return f"The link between the 2 nodes works ({figures}), but has no other to be compared with"
    caveat = ", though slower when all are busy" if is_crowded(network) else ""
    return f"The links of {len(network.hosts):,} nodes are healthy ({figures}){caveat}"


def collective_clause(run: ScalingRun, sweep: Sweep) -> str:
    last = sweep[-1]
    subject = f"{run.collective} on {last.case.shape}"
    if not (share := share_of_limit(sweep)):
        return f"{subject} reaches a bus bandwidth of {bit_rate(run.busbw(last.case, last.time))}"
    if is_latency_bound(run, last):
        return f"{subject} was measured only up to {size(last.case.size)}, too little to judge its bandwidth"
    if last.case.shape.hosts == 1:
        return f"{subject} reaches {percent(share)} of the limit of the memory"
    if share > MAX_SHARE:
        return (
            f"{subject} is {share:.1f} times as fast as the measured links explain, so its limit is unknown"
        )
    limit = "what these links allow" if is_affected(run, last.hosts) else "its limit"
    return f"{subject} reaches {percent(share)} of {limit}"


def workload_clause(workload: Workload) -> str:
    shape = workload.shapes[-1]
    results = workload.on(shape)
    shares = {
        result.case.variant: percent(workload.efficiency(result))
        for result in (results[0], recommended(results))
    }
    figures = listed(f"{share} ({variant})" if variant else share for variant, share in shares.items())
    end = counted(shape.hosts, "node") if shape.hosts > workload.shapes[0].hosts else shape
    base = workload.base.case
    if base.shape.hosts > 1 or base.variant not in ("", "dense"):
        figures += f", relative to {base.variant or 'the command'} on {base.shape}"
    return f"{workload.title} to {end} has an efficiency of {figures}"


def verdict_of(run: ScalingRun) -> list[str]:
    """Returns the clauses of one sentence."""
    if not run.results and not run.gaps and not run.network:
        return ["Nothing was measured: these are the predictions of a model"]
    clauses = [links_clause(run)]
    if run.lost_hosts:
        clauses = [
            f"The run had to leave out {listed(run.lost_hosts)}",
            clauses[0][0].lower() + clauses[0][1:],
        ]
    if sweeps := run.sweeps():
        clauses.append(collective_clause(run, sweeps[max(sweeps)]))
        if slow := [shortfall.sweep[-1].case.shape for shortfall in shortfalls_of(run)]:
            clauses[-1] += (
                ", which is too slow" if max(sweeps) in slow else f", but is too slow on {slow[-1]}"
            )
    by_kind = {workload.kind: workload for workload in run.workloads() if len(workload.shapes) > 1}
    clauses += map(workload_clause, by_kind.values())
    if not sweeps:
        clauses.append("no collective was measured")
    if unsteady := len(unsteady_results(run)):
        clauses.append(f"the times of {counted(unsteady, 'measurement')} are unsteady")
    if failed := len(run.gaps_of("failed")):
        clauses.append(f"{counted(failed, 'job')} failed")
    if skipped := len(run.gaps_of("skipped")):
        clauses.append(f"the time budget left out {counted(skipped, 'job')}")
    return clauses
