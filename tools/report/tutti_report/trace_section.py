"""The plots of traces."""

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
    Section,
    Table,
    Timeline,
    counted,
    duration,
    percent,
    rounded,
    size,
)
from .files import grouped
from .trace_findings import findings_of, has_codec, rate_of
from .traces import transfer_of

MAX_ROWS = 12  # of ranks in a plot
MAX_COLLECTIVES = 6  # in the table
MAX_CURVES = 6
MAX_POINTS = 200  # of a curve
SPAN_PARTS = {"gradient": COMPUTE, "update": UPDATE, "synchronize": WAITING}


def shown(trace, pids, count=MAX_ROWS):
    """Returns at most `count` pids for a plot, and a remark if these are not all."""
    if len(pids) <= count:
        return sorted(pids, key=trace.ranks.get), ""
    by_work = sorted(
        pids,
        key=lambda pid: (
            sum(trace.excess[pid].values()) + sum(stall.length for stall in trace.stalls.get(pid, ()))
        ),
    )
    half = count // 2
    return sorted(
        by_work[:half] + by_work[-half:], key=trace.ranks.get
    ), f" The {half} fastest and {half} slowest of {len(pids)} ranks."


def parts_chart(title, rows, all_parts, caption):
    fields = {
        COMPUTE: "gradient",
        UPDATE: "update",
        SLOWER_RANK: "slower_rank",
        COMMUNICATION: "communication",
    }
    values = {name: [getattr(parts, key) / 1e3 for parts in all_parts] for name, key in fields.items()}
    return Bars(title, "ms, mean", rows, values, caption)


def timeline(trace):
    # Most steps of local SGD have no exchange, and would show nothing but computation.
    with_exchange = [number for number in trace.steps if number + 1 in trace.exchanges]
    by_length = sorted(
        with_exchange or trace.steps,
        key=lambda number: max(step.work + step.synchronize for step in trace.steps[number].values()),
    )
    number = by_length[len(by_length) // 2]
    ranks = trace.steps[number]
    pids, remark = shown(trace, ranks)
    origin = min(start for pid in pids for _, start, _ in ranks[pid].spans)
    spans = []
    for row, pid in enumerate(pids):
        spans += [
            (row, SPAN_PARTS[name], (start - origin) / 1e3, length / 1e3)
            for name, start, length in ranks[pid].spans
        ]
        spans += [
            (row, IN_FLIGHT, (bucket.start - origin) / 1e3, (bucket.end - bucket.start) / 1e3)
            for bucket in ranks[pid].buckets
        ]
    among = " among those with an exchange" if 0 < len(with_exchange) < len(trace.steps) else ""
    return Timeline(
        "A typical step",
        [trace.label(pid) for pid in pids],
        spans,
        f"Step {number}, of median duration{among}. Where a black bar lies below a blue one, communication overlaps."
        + remark,
    )


def spaced(times, gap):
    """Keeps the first of times that follow each other closely, such as those of all ranks for one checkpoint."""
    kept = []
    for time in sorted(times):
        if not kept or time > kept[-1] + gap:
            kept.append(time)
    return kept


def charts_over_time(trace):
    """Yields the work and the waiting in each step. A point stands for the longest of its steps, so that a single stall stays visible."""
    pids, remark = shown(trace, trace.parts, MAX_CURVES)
    begin, end = (
        choose(step.start for ranks in trace.steps.values() for step in ranks.values())
        for choose in (min, max)
    )
    width = (end - begin) / MAX_POINTS or 1
    exchanges = trace.exchanges.values() if len(trace.exchanges) < 0.9 * trace.step_count else []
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
            groups = grouped(trace.rank_steps[pid][0], lambda step: (step.start - begin) // width).values()
            longest = [max(group, key=attrgetter(name)) for group in groups]
            points = [((step.start - begin) / 1e6, getattr(step, name) / 1e3) for step in longest]
            # Ranks that wait for the same straggler have the same curve. Each is thinner than the one below it, so that all stay visible.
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


def traffic_table(trace):
    rows = []
    for level, places in (
        ("sites", trace.sites),
        ("hosts" if trace.places is trace.hosts else "ranks", trace.places),
    ):
        sent, least = trace.traffic_between(places)
        if sent:
            rows.append(
                [
                    f"{len(set(places.values()))} {level}",
                    size(sent),
                    size(least) if least else "–",
                    rounded(sent / least) if least else "–",
                ]
            )
    return Table(
        "Bytes on each level",
        [
            "between",
            "sent in messages",
            "minimum without a codec" if has_codec(trace) else "minimum",
            "ratio",
        ],
        rows,
    )


def link_chart(trace):
    places = [trace.places[pid] for pid in sorted(trace.ranks, key=trace.ranks.get)]
    used = {place for pair in trace.links for place in pair}
    return Matrix(
        "Throughput of the links",
        "Mbit/s",
        [place for place in dict.fromkeys(places) if place in used],
        {pair: 8 * rate_of(link) for pair, link in trace.links.items()},
        "Bytes divided by the time in which messages were in flight. Empty cells carry little or nothing.",
    )


def collectives_table(trace):
    rows = []
    for (name, count, ranks), keys in grouped(trace.calls, trace.call_sizes.get).items():
        calls = [trace.calls[key].values() for key in keys]
        waits = [max(call.start for call in parts) - min(call.start for call in parts) for parts in calls]
        times = [end - start for start, end in map(transfer_of, calls)]
        rows.append(
            (
                sum(times),
                [
                    name,
                    size(count),
                    str(ranks),
                    str(len(keys)),
                    duration(median(waits)),
                    duration(median(times)),
                ],
            )
        )
    rows.sort(key=lambda row: -row[0])
    return Table(
        "Medians of the collectives that take the most time",
        ["collective", "size", "ranks", "calls", "first to last arrival", "then until complete"],
        [row for _, row in rows[:MAX_COLLECTIVES]],
    )


def section_of(trace):
    summary = f"{counted(trace.rank_count, 'rank')} on {counted(len(set(trace.hosts.values())), 'host')}"
    if trace.rank_count < len(trace.ranks):
        summary = f"Up to {summary}, in {len(trace.ranks)} processes"
    section = Section(f"Trace: {trace.name}")
    if trace.steps:
        mean = trace.mean_parts
        section.notes.append(
            f"{summary}, {counted(trace.step_count, 'step')} of {duration(mean.total)}. On average, a rank computes for "
            f"{percent((mean.gradient + mean.update) / mean.total)} of a step, waits for a slower rank for "
            f"{percent(mean.slower_rank / mean.total)}, and for communication for {percent(trace.communication)}."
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
                "Most of the trace has only point-to-point messages. Waiting for them counts as computation here, so "
                "slow ranks are not found; open the trace in Perfetto to see them."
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


def describe(traces, report):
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
