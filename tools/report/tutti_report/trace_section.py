"""The plots of traces."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from operator import attrgetter
from statistics import median

from .content import (
    CHECKPOINT,
    COMMUNICATION,
    COMPUTE,
    EXCHANGE,
    FREEZE,
    IN_FLIGHT,
    MEMBER_CHANGE,
    SLOWER_RANK,
    UPDATE,
    WAITING,
    Bars,
    Curve,
    Lines,
    Matrix,
    Report,
    Section,
    Table,
    Timeline,
    TimelineBar,
    counted,
    duration,
    percent,
    rounded,
    size,
)
from .files import grouped
from .trace_findings import findings_of, has_codec
from .traces import Parts, Pid, Trace, transfer_of

MAX_ROWS = 12  # of ranks in a plot
MAX_COLLECTIVES = 6  # in the table
MAX_CURVES = 6
MAX_POINTS = 200  # of a curve
SPAN_PARTS = {"gradient": COMPUTE, "update": UPDATE, "synchronize": WAITING}


def shown(trace: Trace, pids: Collection[Pid], count: int = MAX_ROWS) -> tuple[list[Pid], str]:
    """Returns at most `count` pids for a plot, and a remark if these are not all."""
    if len(pids) <= count:
        return trace.by_rank(pids), ""

    def extra_work(pid: Pid) -> float:
        return sum(trace.excess[pid].values()) + sum(stall.length for stall in trace.stalls.get(pid, ()))

    by_work = sorted(pids, key=extra_work)
    half = count // 2
    remark = f" The {half} fastest and {half} slowest of {len(pids)} ranks."
    return trace.by_rank(by_work[:half] + by_work[-half:]), remark


def parts_chart(title: str, rows: list[str], all_parts: Sequence[Parts], caption: str) -> Bars:
    values = {
        COMPUTE: [parts.gradient / 1e3 for parts in all_parts],
        UPDATE: [parts.update / 1e3 for parts in all_parts],
        SLOWER_RANK: [parts.slower_rank / 1e3 for parts in all_parts],
        COMMUNICATION: [parts.communication / 1e3 for parts in all_parts],
    }
    return Bars(title, "ms, mean", rows, values, caption)


def timeline(trace: Trace) -> Timeline:
    # Most steps of local SGD have no exchange, and would show nothing but computation.
    with_exchange = [number for number in trace.steps if number + 1 in trace.exchanges]
    by_length = sorted(
        with_exchange or trace.steps,
        key=lambda number: max(step.work + step.synchronize for step in trace.steps[number].values()),
    )
    number = by_length[len(by_length) // 2]
    ranks = trace.steps[number]
    pids, remark = shown(trace, ranks)
    origin = min(span.start for pid in pids for span in ranks[pid].spans)

    def bar(row: int, part: str, start: float, length: float) -> TimelineBar:
        return TimelineBar(row, part, start_ms=(start - origin) / 1e3, length_ms=length / 1e3)

    bars = []
    for row, pid in enumerate(pids):
        bars += [bar(row, SPAN_PARTS[span.name], span.start, span.length) for span in ranks[pid].spans]
        bars += [bar(row, IN_FLIGHT, each.start, each.end - each.start) for each in ranks[pid].buckets]
    among = " among those with an exchange" if 0 < len(with_exchange) < len(trace.steps) else ""
    return Timeline(
        "A typical step",
        [trace.label(pid) for pid in pids],
        bars,
        f"Step {number}, of median duration{among}. Where a black bar lies below a blue one, "
        "communication overlaps." + remark,
    )


def spaced(times: Iterable[float], gap: float) -> list[float]:
    """Keeps the first of times that follow each other closely, such as those of all ranks for one
    checkpoint."""
    kept: list[float] = []
    for time in sorted(times):
        if not kept or time > kept[-1] + gap:
            kept.append(time)
    return kept


def charts_over_time(trace: Trace) -> Iterator[Lines]:
    """Yields the work and the waiting in each step.

    A point stands for the longest of its steps, so that a single stall stays visible.
    """
    pids, remark = shown(trace, trace.parts, MAX_CURVES)
    starts = [step.start for ranks in trace.steps.values() for step in ranks.values()]
    begin = min(starts)
    width = (max(starts) - begin) / MAX_POINTS or 1
    exchanges = list(trace.exchanges.values()) if len(trace.exchanges) < 0.9 * trace.step_count else []
    events = {
        EXCHANGE: exchanges,
        CHECKPOINT: [start for own in trace.checkpoints.values() for start in own],
        MEMBER_CHANGE: [pause.end for pause in trace.member_changes],
        FREEZE: [start for own in trace.freezes.values() for start, _ in own],
    }
    marks = {
        name: places
        for name, times in events.items()
        if (places := [(time - begin) / 1e6 for time in spaced(times, width) if time >= begin])
    }
    if len(trace.steps) > MAX_POINTS:
        remark += f" Each point is the longest of about {len(trace.steps) / MAX_POINTS:.0f} steps."
    for title, name, caption in (
        ("Work over the run", "work", "The time of a step outside of tutti."),
        (
            "Waiting over the run",
            "synchronize",
            "The time of a step inside tutti. The rank that holds the others up waits least.",
        ),
    ):
        curves = []
        for color, pid in enumerate(pids):
            groups = grouped(trace.rank_steps(pid), lambda step: (step.start - begin) // width).values()
            longest = [max(group, key=attrgetter(name)) for group in groups]
            points = [((step.start - begin) / 1e6, getattr(step, name) / 1e3) for step in longest]
            # Ranks that wait for the same straggler have the same curve.
            # Each is thinner than the one below it, so that all stay visible.
            curves.append(Curve(trace.label(pid), points, color, "steps", width=0.7 * (len(pids) - color)))
        yield Lines(
            title,
            "seconds",
            "ms in a step",
            curves,
            y_scale="from zero",
            caption=caption + remark,
            marks=marks,
        )


def traffic_table(trace: Trace) -> Table:
    rows = []
    for level, places in (
        ("sites", trace.sites),
        ("nodes" if trace.places is trace.hosts else "ranks", trace.places),
    ):
        if sent := trace.bytes_between(places):
            least = trace.min_bytes_between(places)
            comparison = [size(least), rounded(sent / least)] if least else ["–", "–"]
            rows.append([f"{len(set(places.values()))} {level}", size(sent), *comparison])
    minimum = "minimum without a codec" if has_codec(trace) else "minimum"
    return Table("Bytes on each level", ["between", "sent in messages", minimum, "ratio"], rows)


def link_chart(trace: Trace) -> Matrix:
    places = [trace.places[pid] for pid in trace.by_rank(trace.ranks)]
    used = {place for pair in trace.links for place in pair}
    return Matrix(
        "Throughput of the links",
        "Mbit/s",
        [place for place in dict.fromkeys(places) if place in used],
        {pair: 8 * link.rate for pair, link in trace.links.items()},
        "Bytes divided by the time in which messages were in flight. Empty cells carry little or nothing.",
    )


def collectives_table(trace: Trace) -> Table:
    rows = {}
    totals = {}
    for kind, keys in grouped(trace.calls, lambda key: trace.call_sizes[key]).items():
        calls = [trace.calls[key].values() for key in keys]
        waits = [max(call.start for call in parts) - min(call.start for call in parts) for parts in calls]
        times = [transfer_of(parts).length for parts in calls]
        medians = [duration(median(waits)), duration(median(times))]
        rows[kind] = [kind.name, size(kind.bytes), str(kind.ranks), str(len(keys)), *medians]
        totals[kind] = sum(times)
    longest = sorted(rows, key=lambda kind: -totals[kind])[:MAX_COLLECTIVES]
    return Table(
        "Medians of the collectives that take the most time",
        ["collective", "size", "ranks", "calls", "first to last arrival", "then until complete"],
        [rows[kind] for kind in longest],
    )


def section_of(trace: Trace) -> Section:
    summary = f"{counted(trace.rank_count, 'rank')} on {counted(len(set(trace.hosts.values())), 'node')}"
    if trace.rank_count < len(trace.ranks):
        summary = f"Up to {summary}, in {len(trace.ranks)} processes"
    section = Section(f"Trace: {trace.name}")
    if trace.steps:
        mean = trace.mean_parts
        section.notes.append(
            f"{summary}, {counted(trace.step_count, 'step')} of {duration(mean.total)}. "
            f"On average, a rank computes for {percent((mean.gradient + mean.update) / mean.total)} of a "
            f"step, waits for a slower rank for {percent(mean.slower_rank / mean.total)}, "
            f"and for communication for {percent(trace.communication)}."
        )
        pids, remark = shown(trace, trace.parts)
        section.charts += [
            *charts_over_time(trace),
            parts_chart(
                "Parts of a step",
                [trace.label(pid) for pid in pids],
                [trace.parts[pid] for pid in pids],
                "Exposed communication is what the program waits for although no rank is behind." + remark,
            ),
            timeline(trace),
        ]
    else:
        section.notes.append(
            f"{summary}, {counted(len(trace.calls), 'collective')} in {duration(trace.total)}. "
            "The program marks no steps."
        )
        if trace.has_mostly_messages:
            section.notes.append(
                "Most of the trace has only point-to-point messages. Waiting for them counts as computation "
                "here, so slow ranks are not found; open the trace in Perfetto to see them."
            )
        pids, remark = shown(trace, trace.in_collectives)
        inside = [trace.in_collectives[pid] / 1e3 for pid in pids]
        section.charts.append(
            Bars(
                "Time inside and outside of collectives",
                "ms",
                [trace.label(pid) for pid in pids],
                {COMPUTE: [trace.total / 1e3 - time for time in inside], WAITING: inside},
                "Computation may go on while a collective is open." + remark,
            )
        )
    if trace.exchange_counts:
        section.notes.append(f"Exchanges: {trace.exchange_counts}.")
    if recovered := set(trace.failures) - set(trace.fatal_failures):
        section.notes.append(f"The job has continued in a new group after this error: {min(recovered).error}")
    if trace.links:
        section.charts.append(link_chart(trace))
    if trace.uses_network and (table := traffic_table(trace)).rows:
        section.tables.append(table)
    if trace.calls:
        section.tables.append(collectives_table(trace))
    return section


def describe(traces: Sequence[Trace], report: Report) -> None:
    if len(with_steps := [trace for trace in traces if trace.steps]) > 1:
        chart = parts_chart(
            "Parts of a step in each trace",
            [trace.name for trace in with_steps],
            [trace.mean_parts for trace in with_steps],
            "Means over all ranks.",
        )
        report.sections.append(Section("Traces side by side", charts=[chart]))
    for trace in traces:
        report.findings += findings_of(trace)
        report.sections.append(section_of(trace))
