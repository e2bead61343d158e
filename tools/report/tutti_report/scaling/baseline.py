"""Compares a scaling run with an earlier one."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from statistics import median

from ..content import FAILURE, Finding, Section, Table, bit_rate, counted, duration, listed, size
from ..files import InputError, grouped
from ..link_faults import Fault
from ..links import Network, natural_order
from .results import BENCH, SELECTED, Case, Result, ScalingRun, large

SMALL_BYTES = 64 << 10  # smaller messages are compared apart from the medium ones
MIN_SIZES = 3  # of a range of small or medium sizes, so that its median ignores one noisy size
NOISY_LATENCY = 1.5  # factor by which the latency of the links must rise to be compared
SAME_COMPUTE = 0.05  # relative difference of the compute times of two trainings that can be compared


@dataclass
class Baseline:
    run: ScalingRun
    tolerance: float  # the share by which a time may rise


@dataclass
class Change:
    subject: str
    before: str
    now: str
    ratio: float  # of the times; infinite if there is no result now

    @property
    def text(self) -> str:
        return f"{round(100 * (self.ratio - 1)):+} %" if self.ratio < math.inf else "–"


@dataclass
class Outcome:
    clause: str  # for the verdict
    section: Section
    finding: Finding | None  # if the run is worse


def link_changes(new: Network, old: Network) -> Iterator[Change]:
    def rate_change(subject: str, before: float, now: float) -> Change:
        return Change(subject, bit_rate(before), bit_rate(now), before / now)

    yield rate_change("the bandwidth of a typical link", old.typical_rate, new.typical_rate)
    count = 1 << 30
    yield rate_change(
        "the bandwidth of the bottleneck",
        count / old.transfer_us(old.hosts, count),
        count / new.transfer_us(new.hosts, count),
    )
    before = old.latency_us(old.hosts)
    now = new.latency_us(new.hosts)
    # A latency of microseconds varies with the sleep states of the processors.
    if before and not before < now < NOISY_LATENCY * before:
        yield Change("the latency of the links", duration(before), duration(now), now / before)
    if len(new.hosts) < len(old.hosts):
        yield Change("the number of nodes", str(len(old.hosts)), str(len(new.hosts)), math.inf)
    # Packet loss and single pairs do not show in the figures above.
    known = {(cause.fault.symptom, part) for cause in old.causes for part in parts_of(cause.fault)}
    for cause in new.causes:
        fault = cause.fault
        if fault.symptom == "expected":  # only one of the runs may state a bandwidth
            continue
        if parts := [part for part in parts_of(fault) if (fault.symptom, part) not in known]:
            # Losses stall collectives even where they leave the rate as it was.
            ratio = math.inf if fault.symptom == "loss" else 1 / max(1 - cause.finding.cost, 1e-6)
            yield Change(listed(parts, 3), "healthy", "faulty", ratio)


def parts_of(fault: Fault) -> list[str]:
    if "uplink" in fault.place:
        return ["the uplinks"]
    if fault.place == "network":
        return ["the network"]
    if fault.symptom == "cpu":
        return [f"the CPU of {host}" for host in fault.hosts]
    ends = fault.hosts or [listed(sorted(link.ends, key=natural_order)) for link in fault.links]
    return [f"the links of {hosts}" for hosts in dict.fromkeys(ends)]


def change_of(subject: str, pairs: Sequence[tuple[Result, Result]]) -> Change:
    """`pairs` has the new and the old result of each size. Both the median and the fastest repeat must be
    slower for a size to count as slower."""
    ratios = [min(new.time / old.time, new.fastest / old.fastest) * old.work / new.work for new, old in pairs]
    ratio = median(ratios)
    new, old = pairs[min(range(len(pairs)), key=lambda index: abs(ratios[index] - ratio))]
    where = f" for {size(new.case.size)}" if len(pairs) > 1 else ""
    return Change(subject, duration(old.time) + where, duration(new.time), ratio)


def collective_changes(run: ScalingRun, earlier: dict[Case, Result]) -> Iterator[Change]:
    for shape, sweep in run.sweeps().items():
        common = [result for result in sweep if result.case in earlier]
        if not common:
            continue
        largest = large(common)
        smaller = grouped(common[: -len(largest)], lambda result: result.case.size < SMALL_BYTES)
        for results in [*(each for each in smaller.values() if len(each) >= MIN_SIZES), largest]:
            sizes = " to ".join(dict.fromkeys(size(each.case.size) for each in (results[0], results[-1])))
            pairs = [(result, earlier[result.case]) for result in results]
            yield change_of(f"{run.collective} of {sizes} on {shape}", pairs)


def comparable_results(run: ScalingRun, old: ScalingRun) -> dict[Case, Result]:
    """Returns the results of `old` that `run` has measured again."""
    compute_times = {result.case: result.rows[0].compute_time for result in run.results}
    return {
        result.case: result
        for result in old.results
        if result.case in compute_times
        and math.isclose(compute_times[result.case], result.rows[0].compute_time, rel_tol=SAME_COMPUTE)
        and (run.collective == old.collective if result.case.kind == BENCH else run.datatype == old.datatype)
    }


def losses(run: ScalingRun, old: ScalingRun) -> Iterator[Change]:
    """Yields what the baseline has measured, but a failure or a lost host has prevented now."""
    measured = {(result.case.job, result.case.shape.ranks) for result in old.results}
    measured -= {(gap.job, gap.ranks) for gap in old.gaps_of("failed")}
    for gap in {str(gap): gap for gap in run.gaps_of("failed")}.values():
        if (gap.job, gap.ranks) in measured or (gap.job == "links" and old.network) or gap.job == "start":
            yield Change(str(gap), "measured", "failed", math.inf)
    for host in sorted(set(run.lost_hosts) - set(old.lost_hosts)):
        yield Change(f"the jobs with the node {host}", "measured", "lost", math.inf)


def not_compared(run: ScalingRun, old: ScalingRun, earlier: dict[Case, Result]) -> list[str]:
    """Names the measurements of the baseline that have no counterpart."""
    cases = [each.case for each in old.results if each.case.kind != BENCH or each.case.variant == SELECTED]
    jobs = grouped(cases, lambda case: f"{case.job} on {case.shape}")
    names = [name for name, own in jobs.items() if not any(case in earlier for case in own)]
    names += [
        f"the large sizes on {shape}"
        for shape, sweep in old.sweeps().items()
        if sweep[0].case in earlier and not any(result.case in earlier for result in large(sweep))
    ]
    return ["the links", *names] if old.network and not run.network else names


def compare(run: ScalingRun, baseline: Baseline) -> Outcome:
    """Raises InputError if the runs have nothing in common."""
    old = baseline.run
    if run.device != old.device:
        raise InputError(
            f"'{run.name}' was measured on the device {run.device}, but the baseline '{old.name}' on "
            f"{old.device}; choose a baseline with the same device"
        )
    earlier = comparable_results(run, old)
    changes = [*losses(run, old), *collective_changes(run, earlier)]
    changes += [
        change_of(f"{result.case.job} on {result.case.shape}", [(result, earlier[result.case])])
        for result in run.results
        if result.case.kind != BENCH and result.case in earlier
    ]
    if run.network and old.network:
        changes[:0] = link_changes(run.network, old.network)
    if not changes:
        raise InputError(
            f"'{run.name}' and the baseline '{old.name}' have no measurement in common; repeat the run with "
            "the baseline's numbers of nodes and ranks, kinds and sizes"
        )
    changes.sort(key=lambda change: -change.ratio)
    worse = [change for change in changes if change.ratio > 1 + baseline.tolerance]
    tolerance = f"{100 * baseline.tolerance:g} %"
    total = counted(len(changes), "comparison")
    if worse:
        summary = f"is more than {tolerance} worse than {old.name} in {len(worse)} of {total}"
    else:
        summary = f"is at most {tolerance} worse than {old.name} in {total}"
    clause = f"the run {summary}"
    section = Section("Comparison with the baseline", [f"The run {summary}."])
    if missing := not_compared(run, old, earlier):
        clause += f", with {counted(len(missing), 'job')} of the baseline not compared"
        section.notes.append(f"Not compared: {listed(missing)}.")
    for title, part in (("Worse", worse), ("Within the tolerance, or better", changes[len(worse) :])):
        if rows := [[change.subject, change.before, change.now, change.text] for change in part]:
            section.tables.append(Table(title, ["measurement", "before", "now", "change of the time"], rows))
    if not worse:
        return Outcome(clause, section, None)
    details = [f"{change.subject} (before: {change.before}; now: {change.now})" for change in worse]
    finding = Finding(
        run.name,
        f"The run is worse than {old.name}, most of all in {worse[0].subject}",
        1 - 1 / worse[0].ratio if worse[0].ratio < math.inf else FAILURE,
        f"Beyond the tolerance of {tolerance}: {listed(details, 4)}.",
        "Look at any other finding first. Then compare the versions and variables at the top of both files, "
        "and repeat the run to rule out other load.",
    )
    return Outcome(clause, section, finding)
