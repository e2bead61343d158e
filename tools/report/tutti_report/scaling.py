"""Results of scripts/scaling/run, and the predictions for them."""

import re
from dataclasses import dataclass, replace
from statistics import median

from . import trace_findings, traces
from .benchmarks import slower_than_mpi
from .content import NOTABLE_OVERHEAD, Curve, Finding, Lines, Section, Table, counted, percent, rounded, size
from .files import csv_rows, grouped, number

KINDS = {"bench": "allreduce", "train": "training", "command": "the command"}
VALUES = ("time_us", "mpi_us", "busbw_GBps", "step_ms", "samples_per_s", "communication_percent")
MODEL_SUFFIX = ".model.csv"
PROBE_SUFFIX = ".trace.json"
MODEL_TOLERANCE = 2  # factor between a measured time and the model's


@dataclass
class Series:
    """One kind and size. `measured` and `model` map rank counts, in rising order, to their rows."""

    source: str
    subject: str  # a key of KINDS
    mode: str  # "strong" or "weak"
    size: str
    measured: dict
    model: dict
    name: str  # of what was measured, such as "allgather" or "training"
    probe: traces.Trace | None  # trace of the short training that ends a scaling run on several hosts

    @property
    def is_collective(self):
        return self.subject == "bench"

    @property
    def time_column(self):
        return "time_us" if self.is_collective else "step_ms"

    @property
    def work(self):
        amount = self.size
        if amount.isdigit():
            amount = (
                size(int(amount))
                if self.is_collective
                else f"batch {amount}"
                if self.subject == "train"
                else f"work {amount}"
            )
        return amount + (" per rank" if self.mode == "weak" else "")

    def efficiency(self, rows):
        """Maps rank counts to the throughput of a rank, relative to that at the fewest ranks.

        For a collective, the throughput of a rank is the bus bandwidth. One rank has none, so the base is the next count.
        """

        def throughputs(rows):
            if self.is_collective:
                return {ranks: value for ranks, value in medians(rows, "busbw_GBps").items() if ranks > 1}
            return {ranks: value / ranks for ranks, value in medians(rows, "samples_per_s").items()}

        base = next(iter((throughputs(self.measured) or throughputs(self.model)).values()), None)
        return {ranks: value / base for ranks, value in throughputs(rows).items()}


def values_of(rows, column):
    """Maps rank counts to the positive values of their repeats."""
    return {
        ranks: values
        for ranks, repeats in rows.items()
        if (values := [row[column] for row in repeats if row[column]])
    }


def medians(rows, column):
    return {ranks: median(values) for ranks, values in values_of(rows, column).items()}


def row_of(record):
    subject, _, mode = record["kind"].partition("-")
    if subject not in KINDS or mode not in ("strong", "weak"):
        raise ValueError(f"kind is {record['kind']!r}; expected one such as bench-strong or train-weak")
    if (ranks := int(number(record, "ranks"))) < 1:
        raise ValueError("ranks is 0; expected at least 1")
    return {
        "key": (subject, mode, record["size"]),
        "ranks": ranks,
        **{key: number(record, key, required=False) for key in VALUES},
    }


def model_of(path):
    return path.with_suffix(MODEL_SUFFIX)


def collective_of(path):
    """The options of `tutti bench` in the comment name it with --collective, or by a program of nccl-tests."""
    options = " ".join(re.findall(r"^# bench:(.*)", path.read_text(errors="replace"), re.MULTILINE))
    if option := re.search(r"--collective[ =](\w+)", options):
        return option[1]
    program = re.search(r"(\w+)_perf\w*(?!\S)", options)
    return program[1].replace("all_", "all") if program else KINDS["bench"]


def read(path, name):
    def rows_by_key(file):
        groups = grouped(csv_rows(file, row_of), lambda row: row["key"])
        return {
            key: dict(sorted(grouped(rows, lambda row: row["ranks"]).items())) for key, rows in groups.items()
        }

    if path.name.endswith(MODEL_SUFFIX):
        measured, model = {}, rows_by_key(path)
    else:
        measured, model = rows_by_key(path), rows_by_key(model_of(path)) if model_of(path).exists() else {}
    names = KINDS | {"bench": collective_of(path)}
    probe = (
        traces.read(path.with_suffix(PROBE_SUFFIX), name) if path.with_suffix(PROBE_SUFFIX).exists() else None
    )
    return [
        Series(name, *key, measured.get(key, {}), model.get(key, {}), names[key[0]], probe)
        for key in {**measured, **model}
    ]


def efficiency_finding(all_series):
    """Yields one finding for the series of a plot that scales worst."""
    cases = [
        (efficiency[max(efficiency)], series, efficiency)
        for series in all_series
        if (efficiency := series.efficiency(series.measured))
    ]
    if not cases:
        return
    worst, series, efficiency = min(cases, key=lambda case: case[0])
    if worst > 1 - NOTABLE_OVERHEAD:
        return
    min_ranks, max_ranks = min(efficiency), max(efficiency)
    good = max(ranks for ranks, value in efficiency.items() if value > 1 - NOTABLE_OVERHEAD)
    evidence = (
        f"With {series.work}, {'the bus bandwidth' if series.is_collective else 'the throughput of a rank'} on {max_ranks} ranks is "
        f"{percent(worst)} of that on {counted(min_ranks, 'rank')}."
    )
    if good > min_ranks:
        evidence += f" On {good} ranks it is {percent(efficiency[good])}."
    if share := medians(series.measured, "communication_percent").get(max_ranks):
        evidence += f" On {max_ranks} ranks, {share:.0f} % of a step is communication and waiting."
    if series.is_collective:
        advice = "Short messages are limited by latency, which grows with the ranks, so combine them. For long ones, run `tutti tune`."
    else:
        advice = "Give each rank more work, or send less with a codec. A trace of the largest job shows where its time goes."
    yield Finding(
        series.source,
        f"{series.mode.capitalize()} scaling of {series.name} falls to an efficiency of "
        f"{percent(worst)} on {max_ranks} ranks",
        1 - worst,
        evidence,
        advice + " Check that each rank has a core of its own.",
    )


def slow_hosts(probe, symptoms):
    """Yields the slow rank and the slow link that the probe shows, ranked at least as high as the poor scaling that they cause."""
    for cause in filter(None, [trace_findings.slow_rank(probe), trace_findings.slow_link(probe)]):
        cost = max([cause.cost, *(symptom.cost for symptom in symptoms)])
        evidence = f"This is from a short training on {counted(probe.rank_count, 'rank')} after the measurements. {cause.evidence}"
        if cost > cause.cost:
            evidence += " The cost shown is that of the poor scaling, which may have further causes."
        yield replace(cause, cost=cost, evidence=evidence)


def model_warning(all_series):
    """Yields a warning for the measured point of a file that its model misses most."""
    cases = [
        (time / predicted[ranks], series, ranks)
        for series in all_series
        for predicted in [medians(series.model, series.time_column)]
        for ranks, time in medians(series.measured, series.time_column).items()
        if ranks in predicted and ranks > 1
    ]
    ratio, series, ranks = max(cases, key=lambda case: max(case[0], 1 / case[0]), default=(1, None, 0))
    if max(ratio, 1 / ratio) > MODEL_TOLERANCE:
        yield (
            f"{series.source}: the model is far off, so do not rely on its predictions for more ranks. With {series.work} on {ranks} ranks, "
            f"{series.name} takes {rounded(ratio)} times the predicted time."
        )


def charts_of(all_series, has_several_files):
    first = all_series[0]
    times, efficiencies = [], []
    for color, series in enumerate(all_series):
        label = (f"{series.source}, " if has_several_files else "") + series.work
        if measured := values_of(series.measured, series.time_column):
            times.append(
                Curve(
                    label,
                    [(ranks, median(values)) for ranks, values in measured.items()],
                    color,
                    band=[(ranks, min(values), max(values)) for ranks, values in measured.items()],
                )
            )
        if series.is_collective and (mpi := medians(series.measured, "mpi_us")):
            times.append(Curve(f"{label}, MPI", list(mpi.items()), color, "baseline"))
        if model := medians(series.model, series.time_column):
            times.append(Curve(f"{label}, model", list(model.items()), color, "model"))
        for rows, name, style in (
            (series.measured, label, "measured"),
            (series.model, f"{label}, model", "model"),
        ):
            if efficiency := series.efficiency(rows):
                efficiencies.append(
                    Curve(name, [(ranks, 100 * value) for ranks, value in efficiency.items()], color, style)
                )
    title = f"{first.mode.capitalize()} scaling of {first.name}"
    model = (
        " Dashed lines are a model, not a measurement." if any(series.model for series in all_series) else ""
    )
    unit = "µs" if first.is_collective else "ms per step" if first.subject == "train" else "ms"
    if times:
        yield Lines(
            f"{title}: time",
            "ranks",
            unit,
            times,
            "ranks",
            "log",
            "Medians, with the range of the repeats." + model,
        )
    if efficiencies:
        counts = [ranks for curve in efficiencies for ranks, _ in curve.points]
        ideal = Curve("ideal", [(min(counts), 100), (max(counts), 100)], -1, "limit")
        measure = "Bus bandwidth" if first.is_collective else "Throughput of a rank"
        yield Lines(
            f"{title}: efficiency",
            "ranks",
            "%",
            [*efficiencies, ideal],
            "ranks",
            "from zero",
            f"{measure}, relative to that at the fewest ranks." + model,
        )


def table_rows(series):
    times, predicted = medians(series.measured, series.time_column), medians(series.model, series.time_column)
    efficiency, unit = series.efficiency(series.measured), "µs" if series.is_collective else "ms"
    for ranks, time in times.items():
        yield [
            series.source,
            f"{series.subject}-{series.mode}",
            series.work,
            str(ranks),
            f"{rounded(time)} {unit}",
            percent(efficiency[ranks]) if ranks in efficiency else "–",
            f"{rounded(predicted[ranks])} {unit}" if ranks in predicted else "–",
        ]


def describe(files, report):
    if not files:
        return
    all_series = [series for file in files for series in file]
    section = Section(
        "Scaling", ["Strong scaling keeps the total work constant, and weak scaling the work of each rank."]
    )
    for group in grouped(all_series, lambda series: (series.name, series.mode)).values():
        section.charts += charts_of(group, len(files) > 1)
        for of_file in grouped(group, lambda series: series.source).values():
            report.findings += efficiency_finding(of_file)
    for file in files:
        if file[0].probe:
            report.findings[:0] = list(
                slow_hosts(file[0].probe, [each for each in report.findings if each.source == file[0].source])
            )
        report.warnings += model_warning(file)
        cases = [
            (f"{series.work} on {ranks} ranks", ours, mpi[ranks])
            for series in file
            if series.is_collective
            for mpi in [medians(series.measured, "mpi_us")]
            for ranks, ours in medians(series.measured, "time_us").items()
            if ranks in mpi and ranks > 1
        ]
        report.findings += slower_than_mpi(file[0].source, cases)
    if rows := [row for series in all_series for row in table_rows(series)]:
        section.tables.append(
            Table(
                "Medians", ["file", "kind", "size", "ranks", "time", "efficiency", "time by the model"], rows
            )
        )
    report.sections.append(section)
