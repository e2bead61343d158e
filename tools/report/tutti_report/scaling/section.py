"""The plots and tables of a scaling run."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from statistics import median

from .. import links
from ..benchmarks import Benchmark
from ..content import (
    Curve,
    Lines,
    Report,
    Scale,
    Section,
    Table,
    Verdict,
    bandwidth_unit,
    bit_rate,
    counted,
    duration,
    percent,
    size,
)
from .axis import Axis
from .baseline import Baseline, compare
from .findings import findings_of, verdict_of
from .model_fit import misfit, workload_misfit
from .node_count import answers_of
from .results import (
    SELECTED,
    TRAINING_VARIANTS,
    ScalingRun,
    Shape,
    Sweep,
    Workload,
    axis_of,
    known_median,
    large,
    share_of_limit,
    time_at,
)
from .settings import settings_of

ABOVE_LIMIT = 1.05  # factor from which a point is visibly above the limit
GRAY = -1
LIBRARY_COLOR = 6
UNKNOWN = "–"


def bandwidth_curve(run: ScalingRun, sweep: Sweep, label: str, color: int) -> Curve:
    points = [(each.case.size, run.busbw(each.case, each.time)) for each in sweep]
    band = [
        (each.case.size, run.busbw(each.case, each.slowest), run.busbw(each.case, each.fastest))
        for each in sweep
    ]
    return Curve(label, points, color, band=band)


def in_unit_of(run: ScalingRun, curves: Sequence[Curve]) -> tuple[str, list[Curve]]:
    """Converts bytes per microsecond to the unit of the links, which all plots of a run share. Also returns
    the label of the axis."""
    unit, factor = bandwidth_unit(run.network.typical_rate if run.network else math.inf)
    return f"bus bandwidth, {unit}", [
        replace(
            curve,
            points=[(x, factor * y) for x, y in curve.points],
            band=[(x, factor * low, factor * high) for x, low, high in curve.band],
        )
        for curve in curves
    ]


def bandwidth_chart(
    run: ScalingRun, title: str, curves: list[Curve], others: Sequence[Benchmark], caption: str
) -> Lines:
    for color, other in enumerate(others, 3):
        points = [(row.bytes, 1000 * row.busbw) for row in other.rows]
        curves.append(Curve(f"{other.label}, {other.library}", points, color, "baseline"))
    peaks = [max(y for _, y in curve.points) for curve in curves]
    scale: Scale = "log" if max(peaks) > 10 * peaks[0] else "from zero"
    return Lines(title, "message size", *in_unit_of(run, curves), "bytes", scale, caption)


def above_limit_caption(sweep: Sweep, curves: Sequence[Curve]) -> str:
    """Explains why some of these times are shorter than the limit, or returns "" if none is."""
    limits = {result.case.size: result.limit for result in sweep}
    sizes = {x for curve in curves for x, time in curve.points if ABOVE_LIMIT * time < limits.get(x, 0)}
    if not sizes:
        return ""
    if sweep[0].case.shape.hosts == 1:
        return "Points above the limit have found their data in a cache."
    if sweep[-1].case.size not in sizes:
        return (
            f"Points up to {size(max(sizes))} can lie above the limit, which is for sustained transfers: a "
            "rate limiter lets a short burst pass at a higher speed."
        )
    return (
        "Points lie above the limit if the collective has a faster path than the measurement of the links, "
        "such as GPUDirect or a second interface, or if other load has disturbed that measurement."
    )


def time_curves(run: ScalingRun, shape: Shape) -> list[Curve]:
    """Returns the time against the size for each algorithm, the other library, and the limit."""
    curves = [
        Curve(variant, [(each.case.size, each.time) for each in run.sweeps(variant).get(shape, [])], color)
        for color, variant in enumerate([SELECTED, *run.algorithms])
    ]
    curves[0].width = 3.5  # the selected algorithm often lies under another one
    sweep = run.sweeps()[shape]
    library = [(each.case.size, each.library_time) for each in sweep if each.library_time]
    curves.append(Curve(run.library, library, LIBRARY_COLOR, "baseline"))
    curves.append(
        Curve("limit", [(each.case.size, each.limit) for each in sweep if each.limit], GRAY, "limit")
    )
    return [curve for curve in curves if curve.points]


def shape_chart(run: ScalingRun, shape: Shape, others: Sequence[Benchmark]) -> Lines:
    sweep = run.sweeps()[shape]
    times = time_curves(run, shape)
    curves = [
        replace(
            curve, points=[(x, run.busbw(replace(sweep[0].case, size=x), time)) for x, time in curve.points]
        )
        for curve in times
    ]
    title = f"1 node ({shape})" if shape.hosts == 1 else str(shape)
    return bandwidth_chart(run, title, curves, others, above_limit_caption(sweep, times))


def share_chart(run: ScalingRun, shapes: Sequence[Shape]) -> Iterator[Lines]:
    axis = Axis(shapes)
    curves = []
    for color, variant in enumerate([SELECTED, *run.algorithms]):
        shares = {shape: 100 * share_of_limit(sweep) for shape, sweep in run.sweeps(variant).items()}
        curves.append(Curve(variant, axis.points(shares), color, width=3.5 if variant == SELECTED else None))
    if len(curves[0].points) < 2:
        return
    shares = {
        shape: 100
        * known_median(each.limit / each.library_time for each in large(sweep) if each.library_time)
        for shape, sweep in run.sweeps().items()
    }
    curves.append(Curve(run.library, axis.points(shares), LIBRARY_COLOR, "baseline"))
    curves.append(Curve("limit", axis.points(dict.fromkeys(shapes, 100)), GRAY, "limit"))
    yield axis.chart("Share of the limit", "%", curves, "At the large sizes: from a quarter of the largest.")


def shape_cells(shape: Shape) -> list[str]:
    return [f"{shape.hosts:,}", f"{shape.ranks:,}"]


def table_of(title: str, header: list[str], rows: list[list[str]]) -> Table:
    """Leaves out the columns without a value."""
    known = [column for column in range(len(header)) if any(row[column] != UNKNOWN for row in rows)]
    return Table(
        title, [header[column] for column in known], [[row[column] for column in known] for row in rows]
    )


def summary_table(run: ScalingRun) -> Table:
    rows = []
    for shape, sweep in run.sweeps().items():
        results = large(sweep)
        share = share_of_limit(sweep)
        library = known_median(
            run.busbw(each.case, each.library_time) for each in results if each.library_time
        )
        rows.append(
            [
                *shape_cells(shape),
                f"{duration(sweep[0].time)} for {size(sweep[0].case.size)}",
                " to ".join(dict.fromkeys(size(each.case.size) for each in (results[0], results[-1]))),
                bit_rate(median(run.busbw(each.case, each.time) for each in results)),
                percent(share) if share else UNKNOWN,
                bit_rate(library) if library else UNKNOWN,
            ]
        )
    header = ["smallest message", "large sizes", "their bus bandwidth", "share of the limit", run.library]
    return table_of("Summary", ["nodes", "ranks", *header], rows)


def sizes_table(run: ScalingRun) -> Table:
    labels = [SELECTED, *run.algorithms, run.library, "limit"]
    rows = []
    for shape in run.sweeps():
        cells = {(curve.label, x): duration(y) for curve in time_curves(run, shape) for x, y in curve.points}
        for count in sorted({x for _, x in cells}):
            rows.append(
                [*shape_cells(shape), size(count), *(cells.get((each, count), UNKNOWN) for each in labels)]
            )
    return table_of("Median times of all sizes", ["nodes", "ranks", "size", *labels], rows)


def collective_sections(run: ScalingRun, benchmarks: Sequence[Benchmark]) -> Iterator[Section]:
    sweeps = run.sweeps()
    if not sweeps:
        return
    shapes = axis_of(sweeps)
    largest = shapes[-1]
    # Shared memory would flatten the curves of the network.
    compared = [shape for shape in shapes if shape.hosts > 1] or shapes
    others = [benchmark for benchmark in benchmarks if benchmark.collective == run.collective]
    unmatched = [other for other in others if all(other.ranks != shape.ranks for shape in shapes)]

    overview = Section(run.collective.capitalize(), tables=[summary_table(run), sizes_table(run)])
    overview.notes.append("“Selected” is tutti with its own choice of an algorithm for each size.")
    if any(sweep[-1].limit for shape, sweep in sweeps.items() if shape.hosts > 1):
        overview.notes.append(
            "Between nodes, the limit is a lower bound on the time: the transfer of the fewest possible "
            "bytes over the measured links, plus their latency for the fewest possible rounds. The limit "
            "leaves out the stage inside each node."
        )
        if run.device != "cpu":
            overview.notes.append("The links were measured from host memory; GPUs may have faster paths.")
    if any(sweep[-1].limit for shape, sweep in sweeps.items() if shape.hosts == 1):
        overview.notes.append("On one node, the limit is the time in which the memory can move the data.")
    if len(compared) > 1 or unmatched:
        curves = [
            bandwidth_curve(run, sweeps[shape], str(shape), color) for color, shape in enumerate(compared)
        ]
        caption = "The selected algorithm: medians, with the range of the repeats."
        if largest.ranks > largest.hosts > 1:
            caption += " Bus bandwidth counts ranks, so on few nodes it can exceed the bandwidth of a link."
        overview.charts.append(bandwidth_chart(run, "Bus bandwidth against size", curves, unmatched, caption))
    overview.charts += share_chart(run, compared)
    details = [
        shape_chart(run, shape, [each for each in others if each.ranks == shape.ranks]) for shape in shapes
    ]
    details.append(
        Lines(f"Time on {largest}", "message size", "µs", time_curves(run, largest), "bytes", "log")
    )
    if not overview.charts:
        yield replace(overview, charts=list(details))
        return
    yield overview
    note = "Each plot has its own scale."
    yield Section("Algorithms side by side", [note], list(details), has_small_charts=len(details) > 4)


def color_of(variant: str, workload: Workload) -> int:
    """The variants of this release have the same colors in all plots."""
    variants = dict.fromkeys([*TRAINING_VARIANTS, *workload.variants])
    return list(variants).index(variant) if variant else 0


def workload_table(workload: Workload) -> Table:
    header = ["nodes", "ranks"]
    for variant in workload.variants:
        header += [f"{variant}: step", "efficiency"] if variant else ["time", "efficiency"]
    rows = []
    for shape in sorted({shape for results in workload.variants.values() for shape in results}):
        row = shape_cells(shape)
        for results in workload.variants.values():
            result = results.get(shape)
            row += [duration(result.time), percent(workload.efficiency(result))] if result else [UNKNOWN] * 2
        rows.append(row)
    return Table("Medians", header, rows)


def workload_section(workload: Workload) -> Section:
    base = workload.base.case.shape
    axis = Axis(workload.shapes)
    unit = counted(axis.x(base), axis.label.removesuffix("s"))
    notes = [
        f"{'A synthetic model' if workload.is_training else 'The command'} with {workload.description}.",
        f"{'The work of each rank' if workload.kind.endswith('weak') else 'The total work'} is constant.",
        f"The baseline is {counted(base.ranks, 'rank')} on {counted(base.hosts, 'node')}.",
    ]
    speedups = []
    efficiencies = []
    for variant, results in workload.variants.items():
        label = variant or "measured"
        values = {shape: workload.speedup(result) for shape, result in results.items()}
        speedups.append(Curve(label, axis.points(values), color_of(variant, workload)))
        values = {shape: 100 * workload.efficiency(result) for shape, result in results.items()}
        efficiencies.append(Curve(label, axis.points(values), color_of(variant, workload)))
        if variant and (options := results[max(results)].rows[0].note):
            notes.append(f"“{variant}” is `{options}`.")
    ideal = {shape: shape.ranks / base.ranks for shape in axis.shapes}
    speedups.append(Curve("ideal", axis.points(ideal), GRAY, "limit"))
    efficiencies.append(Curve("ideal", axis.points(dict.fromkeys(axis.shapes, 100)), GRAY, "limit"))
    section = Section(
        workload.title.capitalize(),
        [" ".join(notes)],
        tables=[workload_table(workload)],
        precedes_settings=True,
    )
    caption = "The share of the ideal throughput."
    if len(workload.variants) > 1:
        caption += f" All variants are relative to {workload.base.case.variant}, so others can exceed 100 %."
    if len(axis.shapes) > 1:
        section.charts += [
            axis.chart(
                f"Throughput against {axis.label}",
                f"speedup over {unit}",
                speedups,
                "Work per second, relative to the baseline.",
                "log",
            ),
            axis.chart(f"Efficiency against {axis.label}", "%", efficiencies, caption),
        ]
    return section


def collective_prediction(run: ScalingRun, predicted: dict[Shape, Sweep]) -> Lines | str:
    """Returns the plot, or the reason why there is none."""
    axis = Axis([shape for shape in predicted if shape.hosts > 1] or predicted)
    measured = {shape: sweep for shape, sweep in run.sweeps().items() if shape in axis.shapes}
    pairs = [(sweep[-1], time_at(predicted[shape], sweep[-1].case.size)) for shape, sweep in measured.items()]
    if reason := misfit(run, axis, pairs):
        return f"{run.collective.capitalize()} is not predicted: {reason}."
    count = min(sweep[-1].case.size for sweep in (measured or predicted).values())

    def points_of(sweeps: dict[Shape, Sweep]) -> list[tuple[float, float]]:
        cases = {shape: replace(sweep[0].case, size=count) for shape, sweep in sweeps.items()}
        return axis.points(
            {shape: run.busbw(cases[shape], time_at(sweeps[shape], count)) for shape in sweeps}
        )

    curves = [Curve("measured", points_of(measured)), Curve("model", points_of(predicted), style="model")]
    caption = f"Messages of {size(count)}. The dashed line is a model, not a measurement."
    return axis.chart(f"Predicted {run.collective}", *in_unit_of(run, curves), caption)


def workload_prediction(run: ScalingRun, predicted: Workload) -> Lines | str:
    """Returns the plot, or the reason why there is none."""
    axis = Axis(predicted.shapes)
    by_case = {result.case: result for result in run.results}
    same = (each for each in run.workloads() if (each.kind, each.size) == (predicted.kind, predicted.size))
    reference = next(same, predicted)
    curves = []
    for variant, results in predicted.variants.items():
        measured = {shape: by_case[each.case] for shape, each in results.items() if each.case in by_case}
        values = {shape: 100 * reference.efficiency(each) for shape, each in measured.items()}
        curves.append(Curve(variant, axis.points(values), color_of(variant, predicted)))
        values = {shape: 100 * reference.efficiency(each) for shape, each in results.items()}
        curves.append(Curve(f"{variant}, model", axis.points(values), color_of(variant, predicted), "model"))
    if reason := workload_misfit(run, predicted):
        return f"{predicted.title.capitalize()} is not predicted: {reason}."
    caption = f"With {reference.description}. Dashed lines are a model, not a measurement."
    return axis.chart(f"Predicted {predicted.title}", "efficiency, %", curves, caption)


def predictions_section(run: ScalingRun, model: ScalingRun) -> Section:
    outcomes = [collective_prediction(run, model.sweeps())] if model.sweeps() else []
    outcomes += [workload_prediction(run, workload) for workload in model.workloads()]
    return Section(
        "Predictions",
        notes=[outcome for outcome in outcomes if isinstance(outcome, str)],
        charts=[outcome for outcome in outcomes if isinstance(outcome, Lines)],
    )


def sections_of(run: ScalingRun, benchmarks: Sequence[Benchmark]) -> Iterator[Section]:
    yield from map(workload_section, run.workloads())
    yield from collective_sections(run, benchmarks)
    if run.network:
        yield replace(links.section_of(run.network), title="Links")
    if run.model:
        yield predictions_section(run, run.model)
    about = Section("About the run", [f"{key}: `{text}`" for key, text in run.comments.items() if text])
    if run.gaps:
        rows = [[gap.hosts[0] if gap.kind == "lost" else str(gap), gap.kind, gap.reason] for gap in run.gaps]
        about.tables.append(Table("What was not measured", ["job or node", "outcome", "reason"], rows))
    if about.notes or about.tables:
        yield about


def describe(
    runs: Sequence[ScalingRun], benchmarks: Sequence[Benchmark], baseline: Baseline | None, report: Report
) -> None:
    for run in runs:
        clauses = verdict_of(run)
        sections = list(sections_of(run, benchmarks))
        report.answers += answers_of(run)
        report.findings += findings_of(run)
        report.settings += settings_of(run)
        if baseline:
            outcome = compare(run, baseline)
            clauses.append(outcome.clause)
            sections.insert(0, outcome.section)
            if outcome.finding:
                report.findings.append(outcome.finding)
                report.is_worse = True
        report.verdicts.append(Verdict(run.name, "; ".join(clauses) + "."))
        suffix = f": {run.name}" if len(runs) > 1 else ""
        report.sections += [replace(section, title=section.title + suffix) for section in sections]
