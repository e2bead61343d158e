"""Results of scripts/scaling/run, and the predictions for them."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median

from . import trace_findings, traces
from .benchmarks import AgainstMpi, slower_than_mpi
from .content import (
    NOTABLE_OVERHEAD,
    Curve,
    Finding,
    Lines,
    Point,
    Report,
    Section,
    Table,
    counted,
    percent,
    rounded,
    size,
)
from .files import Record, csv_rows, grouped, number, optional_number

KINDS = {"bench": "allreduce", "train": "training", "command": "the command"}
VALUES = ("time_us", "mpi_us", "busbw_GBps", "step_ms", "samples_per_s", "communication_percent")
MODEL_SUFFIX = ".model.csv"
PROBE_SUFFIX = ".trace.json"
MODEL_TOLERANCE = 2  # factor between a measured time and the model's


@dataclass(frozen=True)
class Case:
    subject: str  # a key of KINDS
    mode: str  # "strong" or "weak"
    size: str


@dataclass
class Row:
    case: Case
    ranks: int
    values: dict[str, float | None]  # for each column of VALUES


RowsByRanks = dict[int, list[Row]]  # the repeats for each rank count, in rising order


@dataclass
class Series:
    """The measurements and predictions that a file has for one case."""

    source: str
    case: Case
    measured: RowsByRanks
    model: RowsByRanks
    name: str  # of what was measured, such as "allgather" or "training"
    probe: traces.Trace | None  # trace of the short training that ends a scaling run on several hosts

    @property
    def is_collective(self) -> bool:
        return self.case.subject == "bench"

    @property
    def time_column(self) -> str:
        return "time_us" if self.is_collective else "step_ms"

    @property
    def work(self) -> str:
        amount = self.case.size
        if amount.isdigit() and self.is_collective:
            amount = size(int(amount))
        elif amount.isdigit():
            amount = f"batch {amount}" if self.case.subject == "train" else f"work {amount}"
        return amount + (" per rank" if self.case.mode == "weak" else "")

    def efficiency(self, rows: RowsByRanks) -> dict[int, float]:
        """Maps rank counts to the throughput of a rank, relative to that at the fewest ranks.

        For a collective, the throughput of a rank is the bus bandwidth. One rank has none, so the
        base is the next count.
        """

        def throughputs(rows: RowsByRanks) -> dict[int, float]:
            if self.is_collective:
                return {ranks: value for ranks, value in medians(rows, "busbw_GBps").items() if ranks > 1}
            return {ranks: value / ranks for ranks, value in medians(rows, "samples_per_s").items()}

        reference = throughputs(self.measured) or throughputs(self.model)
        if not reference:
            return {}
        base = reference[min(reference)]
        return {ranks: value / base for ranks, value in throughputs(rows).items()}


def values_of(rows: RowsByRanks, column: str) -> dict[int, list[float]]:
    """Maps rank counts to the positive values of their repeats."""
    return {
        ranks: values
        for ranks, repeats in rows.items()
        if (values := [value for row in repeats if (value := row.values[column])])
    }


def medians(rows: RowsByRanks, column: str) -> dict[int, float]:
    return {ranks: median(values) for ranks, values in values_of(rows, column).items()}


def row_of(record: Record) -> Row:
    subject, _, mode = record["kind"].partition("-")
    if subject not in KINDS or mode not in ("strong", "weak"):
        raise ValueError(f"kind is {record['kind']!r}; expected one such as bench-strong or train-weak")
    if (ranks := int(number(record, "ranks"))) < 1:
        raise ValueError("ranks is 0; expected at least 1")
    values = {column: optional_number(record, column) for column in VALUES}
    return Row(Case(subject, mode, record["size"]), ranks, values)


def model_of(path: Path) -> Path:
    return path.with_suffix(MODEL_SUFFIX)


def collective_of(path: Path) -> str:
    """The options of `tutti bench` in the comment name it with --collective, or by a program of
    nccl-tests."""
    options = " ".join(re.findall(r"^# bench:(.*)", path.read_text(errors="replace"), re.MULTILINE))
    if option := re.search(r"--collective[ =](\w+)", options):
        return option[1]
    program = re.search(r"(\w+)_perf\w*(?!\S)", options)
    return program[1].replace("all_", "all") if program else KINDS["bench"]


def read_cases(path: Path) -> dict[Case, RowsByRanks]:
    by_case = grouped(csv_rows(path, row_of), lambda row: row.case)
    return {
        case: dict(sorted(grouped(rows, lambda row: row.ranks).items())) for case, rows in by_case.items()
    }


def read(path: Path, name: str) -> list[Series]:
    is_model = path.name.endswith(MODEL_SUFFIX)
    measured = {} if is_model else read_cases(path)
    model_path = path if is_model else model_of(path)
    model = read_cases(model_path) if model_path.exists() else {}
    names = KINDS | {"bench": collective_of(path)}
    probe_path = path.with_suffix(PROBE_SUFFIX)
    probe = traces.read(probe_path, name) if probe_path.exists() else None
    return [
        Series(name, case, measured.get(case, {}), model.get(case, {}), names[case.subject], probe)
        for case in measured | model
    ]


def final_efficiency(series: Series) -> float:
    """Returns the measured efficiency on the most ranks."""
    efficiency = series.efficiency(series.measured)
    return efficiency[max(efficiency)]


def efficiency_finding(all_series: Sequence[Series]) -> Iterator[Finding]:
    """Yields one finding for the series of a plot that scales worst."""
    measured = [series for series in all_series if series.efficiency(series.measured)]
    if not measured:
        return
    series = min(measured, key=final_efficiency)
    worst = final_efficiency(series)
    if worst > 1 - NOTABLE_OVERHEAD:
        return
    efficiency = series.efficiency(series.measured)
    min_ranks = min(efficiency)
    max_ranks = max(efficiency)
    good = max(ranks for ranks, value in efficiency.items() if value > 1 - NOTABLE_OVERHEAD)
    measure = "the bus bandwidth" if series.is_collective else "the throughput of a rank"
    evidence = (
        f"With {series.work}, {measure} on {max_ranks} ranks is "
        f"{percent(worst)} of that on {counted(min_ranks, 'rank')}."
    )
    if good > min_ranks:
        evidence += f" On {good} ranks it is {percent(efficiency[good])}."
    if share := medians(series.measured, "communication_percent").get(max_ranks):
        evidence += f" On {max_ranks} ranks, {share:.0f} % of a step is communication and waiting."
    if series.is_collective:
        advice = (
            "Short messages are limited by latency, which grows with the ranks, so combine them. "
            "For long ones, run `tutti tune`."
        )
    else:
        advice = (
            "Give each rank more work, or send less with a codec. A trace of the largest job shows where "
            "its time goes."
        )
    yield Finding(
        series.source,
        f"{series.case.mode.capitalize()} scaling of {series.name} falls to an efficiency of "
        f"{percent(worst)} on {max_ranks} ranks",
        1 - worst,
        evidence,
        advice + " Check that each rank has a core of its own.",
    )


def slow_hosts(probe: traces.Trace, symptoms: Sequence[Finding]) -> Iterator[Finding]:
    """Yields the slow rank and the slow link that the probe shows, ranked at least as high as the poor
    scaling that they cause."""
    for cause in filter(None, [trace_findings.slow_rank(probe), trace_findings.slow_link(probe)]):
        cost = max([cause.cost, *(symptom.cost for symptom in symptoms)])
        evidence = (
            f"This is from a short training on {counted(probe.rank_count, 'rank')} after the measurements. "
            f"{cause.evidence}"
        )
        if cost > cause.cost:
            evidence += " The cost shown is that of the poor scaling, which may have further causes."
        yield replace(cause, cost=cost, evidence=evidence)


def model_warning(all_series: Sequence[Series]) -> Iterator[str]:
    """Yields a warning for the measured point of a file that its model misses most."""
    warnings: dict[float, str] = {}  # by the factor between the two times
    for series in all_series:
        predicted = medians(series.model, series.time_column)
        for ranks, time in medians(series.measured, series.time_column).items():
            if ranks in predicted and ranks > 1:
                ratio = time / predicted[ranks]
                warnings.setdefault(
                    max(ratio, 1 / ratio),
                    f"{series.source}: the model is far off, so do not rely on its predictions for more "
                    f"ranks. With {series.work} on {ranks} ranks, {series.name} takes {rounded(ratio)} times "
                    "the predicted time.",
                )
    if warnings and max(warnings) > MODEL_TOLERANCE:
        yield warnings[max(warnings)]


def time_curves(series: Series, label: str, color: int) -> Iterator[Curve]:
    if measured := values_of(series.measured, series.time_column):
        points = [(ranks, median(values)) for ranks, values in measured.items()]
        band = [(ranks, min(values), max(values)) for ranks, values in measured.items()]
        yield Curve(label, points, color, band=band)
    if series.is_collective and (mpi := medians(series.measured, "mpi_us")):
        yield Curve(f"{label}, MPI", list(mpi.items()), color, "baseline")
    if model := medians(series.model, series.time_column):
        yield Curve(f"{label}, model", list(model.items()), color, "model")


def efficiency_curves(series: Series, label: str, color: int) -> Iterator[Curve]:
    def points_of(rows: RowsByRanks) -> list[Point]:
        return [(ranks, 100 * value) for ranks, value in series.efficiency(rows).items()]

    if points := points_of(series.measured):
        yield Curve(label, points, color)
    if points := points_of(series.model):
        yield Curve(f"{label}, model", points, color, "model")


def charts_of(all_series: Sequence[Series], has_several_files: bool) -> Iterator[Lines]:
    first = all_series[0]
    times: list[Curve] = []
    efficiencies: list[Curve] = []
    for color, series in enumerate(all_series):
        label = (f"{series.source}, " if has_several_files else "") + series.work
        times += time_curves(series, label, color)
        efficiencies += efficiency_curves(series, label, color)
    title = f"{first.case.mode.capitalize()} scaling of {first.name}"
    model = (
        " Dashed lines are a model, not a measurement." if any(series.model for series in all_series) else ""
    )
    unit = "µs" if first.is_collective else "ms per step" if first.case.subject == "train" else "ms"
    if times:
        yield Lines(
            f"{title}: time",
            "ranks",
            unit,
            times,
            x_scale="ranks",
            y_scale="log",
            caption="Medians, with the range of the repeats." + model,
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
            x_scale="ranks",
            y_scale="from zero",
            caption=f"{measure}, relative to that at the fewest ranks." + model,
        )


def table_rows(series: Series) -> Iterator[list[str]]:
    times = medians(series.measured, series.time_column)
    predicted = medians(series.model, series.time_column)
    efficiency = series.efficiency(series.measured)
    unit = "µs" if series.is_collective else "ms"
    for ranks, time in times.items():
        yield [
            series.source,
            f"{series.case.subject}-{series.case.mode}",
            series.work,
            str(ranks),
            f"{rounded(time)} {unit}",
            percent(efficiency[ranks]) if ranks in efficiency else "–",
            f"{rounded(predicted[ranks])} {unit}" if ranks in predicted else "–",
        ]


def against_mpi(series: Series) -> Iterator[AgainstMpi]:
    mpi = medians(series.measured, "mpi_us")
    for ranks, time in medians(series.measured, "time_us").items():
        if ranks in mpi and ranks > 1:
            yield AgainstMpi(f"{series.work} on {ranks} ranks", time, mpi[ranks])


def describe(files: Sequence[list[Series]], report: Report) -> None:
    if not files:
        return
    all_series = [series for file in files for series in file]
    section = Section(
        "Scaling", ["Strong scaling keeps the total work constant, and weak scaling the work of each rank."]
    )
    for group in grouped(all_series, lambda series: (series.name, series.case.mode)).values():
        section.charts += charts_of(group, len(files) > 1)
        for of_file in grouped(group, lambda series: series.source).values():
            report.findings += efficiency_finding(of_file)
    for file in files:
        source = file[0].source
        if probe := file[0].probe:
            symptoms = [finding for finding in report.findings if finding.source == source]
            report.findings[:0] = slow_hosts(probe, symptoms)
        report.warnings += model_warning(file)
        cases = [case for series in file if series.is_collective for case in against_mpi(series)]
        report.findings += slower_than_mpi(source, cases)
    if rows := [row for series in all_series for row in table_rows(series)]:
        header = ["file", "kind", "size", "ranks", "time", "efficiency", "time by the model"]
        section.tables.append(Table("Medians", header, rows))
    report.sections.append(section)
