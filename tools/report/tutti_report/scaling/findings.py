"""Judges a scaling run: its findings, its verdict, and the settings to use."""

import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from statistics import median

from ..content import (
    FAILURE,
    NOTABLE_OVERHEAD,
    Finding,
    Setting,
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
    PARAMETER_BYTES,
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

FAR_BELOW = 2  # factor between a time and what the links and the stage inside a node explain
CLEARLY_FASTER = 1.5  # factor by which another library or algorithm must win
WINNING_SIZES = 3  # consecutive sizes at which another algorithm must win, unless these are the large sizes
MAX_LATENCY_SHARE = 0.1  # of the limit, for a size that says something about bandwidth
MIN_BYTES_IN_MEMORY = 256 << 10  # such a size on one host
MAX_SHARE = 1.2  # of the limit; a faster collective has paths that the measurement of the links has missed
NEARLY_BEST = 0.9  # of the highest throughput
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
            where = f"between {partner} and the {hosts}" if partner else f"on the way to the {hosts}"
            title = f"Small messages pass, but large messages hang {where}: the MTU does not fit"
            advice = (
                "Compare the MTU of the nodes (`ip link`) with that of the switch ports and tunnels between "
                f"them. With jumbo frames, `ping -M do -s 8972 {names[0]}` must get an answer."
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
    base = workload.base.case.shape
    evidence = (
        f"On {result.case.shape}, the throughput is {rounded(workload.speedup(result))} times that on "
        f"{counted(base.hosts, 'node') if base.hosts < result.case.shape.hosts else base}."
    )
    if result.case.variant == "dense" and result.rows[0].compute_time:
        cause, advice = cause_and_cure(run, workload, result)
        evidence += f" {cause}"
        if (choice := recommended(workload.on(result.case.shape))) is not result:
            advice += f" The setting below has an efficiency of {percent(workload.efficiency(choice))}."
    else:
        advice = "Record a trace with `TUTTI_TRACE`, from which `tutti report` tells where the time goes."
    title = f"{workload.title.capitalize()} is poor: the efficiency on {result.case.shape} is "
    title += percent(efficiency)
    yield Finding(run.name, title, 1 - efficiency, evidence, advice)


def findings_of(run: ScalingRun) -> Iterator[Finding]:
    """Yields one finding for each cause; those that name a host or a link come first."""
    failed = run.gaps_of("failed")
    # Each faulty pair is a finding of its own.
    for gaps in grouped(run.gaps_of("lost"), lambda gap: (gap.job, gap.hosts[1:])).values():
        yield lost_hosts_finding(run, gaps)
    if network := run.network:
        for cause in network.causes:
            sentences = [cause.finding.evidence, *symptoms(run, network, cause)]
            if jobs := [job for job in failed if cause.affects(run.hosts_of(job))]:
                sentences.append(failure_text(jobs))
            failed = [job for job in failed if job not in jobs]
            yield replace(cause.finding, evidence=" ".join(sentences))
    if failed:
        yield Finding(
            run.name,
            f"{counted(len(failed), 'job')} failed",
            FAILURE,
            failure_text(failed),
            "The table of what was not measured has all errors. Remove their cause, and repeat the run.",
        )
    yield from slow_collective(run)
    for workload in run.workloads():
        yield from poor_scaling(run, workload)


def recommended(results: Sequence[Result]) -> Result:
    """Returns the default, or else the plan of auto, unless another variant is clearly faster."""
    best = max(result.throughput for result in results)
    preferred = sorted(results, key=lambda result: result.case.variant not in ("dense", "auto"))
    return next(result for result in preferred if result.work / result.fastest >= NEARLY_BEST * best)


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
    if failed := len(run.gaps_of("failed")):
        clauses.append(f"{counted(failed, 'job')} failed")
    if skipped := len(run.gaps_of("skipped")):
        clauses.append(f"the time budget left out {counted(skipped, 'job')}")
    return clauses


def sites_setting(run: ScalingRun) -> Iterator[Setting]:
    if run.network and run.network.sites and not run.has_sites:
        cases = [
            f"  {'|'.join(map(shlex.quote, hosts))}) export TUTTI_SITE=site{number} ;;"
            for number, hosts in enumerate(run.network.sites, 1)
        ]
        yield Setting(
            run.name,
            f"Declare the {len(cases)} groups of nodes as sites, so that each value crosses their uplinks "
            "only once. Put these lines into the script that starts each rank.",
            ['case "$(hostname)" in', *cases, "esac"],
        )


def training_lines(options: str) -> list[str]:
    given = dict(re.findall(r"--(sync|codec)[ =](\S+)", options))
    setting = "+".join(filter(None, (given.get("sync", "bsp"), given.get("codec"))))
    return [
        f"tutti train {options}",
        f'sync = tutti_torch.synchronize(model, optimizer, method="{setting}", steps=steps)  # PyTorch',
        f'tutti::Synchronizer sync(world, tensors, {{.method = "{setting}", .steps = steps}});  // C++',
    ]


def price_of(options: str) -> tuple[str, str]:
    """Says what these options of `tutti train` cost in convergence, and where the table is."""
    if "--sync local" in options:
        codec = options.partition("--codec ")[2].partition(":")[0]
        others = (
            "Longer periods"
            if codec in ("", "bf16", "int8", "int4")
            else f"Longer periods and {codec}, which that test does not cover,"
        )
        return (
            "Local SGD changes the convergence. On our eight test tasks, periods of 4 and 32 steps with int4 "
            "kept at least 33 % and 14 % of what synchronous SGD gains over a single rank. They kept the "
            "least in a short fine-tuning run, which needs scale-rate=on. "
            f"{others} can cost more, and a learning rate that is already high can diverge.",
            "results.md#kinds-of-models",
        )
    return (
        "Compression can change the convergence. In our test, bf16, int8 and int4 each lost less than 0.3 "
        "percentage points of accuracy, and topk up to 1.7.",
        "results.md#accuracy-with-compression",
    )


def training_setting(run: ScalingRun, workload: Workload) -> Iterator[Setting]:
    shapes = [shape for shape in workload.shapes if len(workload.on(shape)) > 1]
    if not shapes:
        return
    results = workload.on(shapes[-1])
    simplest = results[0]
    choice = recommended(results)
    where = f"For {workload.title} to {shapes[-1]}, with {workload.description},"
    if choice.case.variant == "dense":
        others = " or ".join(result.case.variant for result in results[1:])
        yield Setting(run.name, f"{where} keep the default, dense gradients: {others} would gain little.")
        return
    name = "the plan of the method auto" if choice.case.variant == "auto" else choice.case.variant
    reason = f"{where} use {name}"
    if choice is not simplest:
        gain = choice.throughput / simplest.throughput
        reason += f", which has {gain:.1f} times the throughput of {simplest.case.variant}"
    if is_affected(run, choice.hosts):
        reason += " on the links as they are now"
    options = choice.rows[0].note
    price, reference = price_of(options)
    reason += f". {price} Compare the loss of your model with that of a dense run."
    if choice.case.variant == "auto":
        reason += (
            " The plan fits only this size and step time. For another model, use the method `auto` itself, "
            "or repeat the run with `--parameters` and `--compute`."
        )
    yield Setting(run.name, reason, training_lines(options), reference)


def wins(selected: Sweep, other: Sweep) -> Iterator[tuple[Result, Result]]:
    """Yields the results of both sweeps at the sizes where `other` is faster by more than noise explains."""
    by_size = {result.case.size: result for result in other}
    common = [result for result in selected if result.case.size in by_size]
    for is_faster, group in groupby(
        common, lambda result: CLEARLY_FASTER * by_size[result.case.size].slowest < result.fastest
    ):
        results = list(group)
        if is_faster and (len(results) >= WINNING_SIZES or (len(results) > 1 and results == large(common))):
            yield from ((result, by_size[result.case.size]) for result in results)


def tuning_setting(run: ScalingRun) -> Iterator[Setting]:
    selected = run.sweeps()
    pairs = [
        pair
        for algorithm in run.algorithms
        for shape, sweep in run.sweeps(algorithm).items()
        for pair in wins(selected.get(shape, []), sweep)
    ]
    if not pairs or run.device != "cpu":  # `tutti tune` measures only buffers in host memory
        return
    slow, fast = max(pairs, key=lambda pair: (pair[0].case.shape, pair[0].time / pair[1].time))
    shape = slow.case.shape
    launcher = run.comments.get("launcher", "mpirun")
    if launcher.startswith("srun"):
        launcher += f" --nodes {shape.hosts}"
    elif hostfile := run.comments.get("hostfile"):
        launcher += f" --hostfile {shlex.quote(hostfile)}"
    largest = selected[shape][-1].case.size
    yield Setting(
        run.name,
        f"Tune the choice of algorithms: on {shape}, {fast.case.variant} is {slow.time / fast.time:.1f} "
        f"times as fast at {size(slow.case.size)} as the selected algorithm. Later jobs with the same nodes "
        "and ranks use the result.",
        [f"{launcher} -n {shape.ranks} tutti tune --collective {run.collective} -e {largest:.0f}"],
    )


def settings_of(run: ScalingRun) -> Iterator[Setting]:
    yield from sites_setting(run)
    for workload in run.workloads():
        yield from training_setting(run, workload)
    yield from tuning_setting(run)
