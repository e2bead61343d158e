"""Results of `tutti bench --format json` and `--format csv`."""

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import compress, pairwise
from pathlib import Path

from .content import (
    FAILURE,
    NOTABLE_CAUSE,
    Chart,
    Curve,
    Finding,
    Lines,
    Report,
    Section,
    Table,
    counted,
    duration,
    listed,
    rounded,
    size,
)
from .files import InputError, Record, csv_rows, grouped, number, open_text, optional_number, reading


@dataclass
class Row:
    """Times are in microseconds."""

    variant: tuple[str, ...]  # data type, operation and root
    bytes: float
    time: float
    p1: float
    p99: float
    busbw: float  # GB/s
    wrong: float
    mpi_time: float | None
    limit: float | None

    def busbw_at(self, time: float) -> float:
        return self.busbw * self.time / time if time else 0


@dataclass
class Benchmark:
    """The rows of one variant in a file, by rising size."""

    name: str
    label: str  # the name, with the variant if the file has several
    description: str
    rows: list[Row]


@dataclass
class AgainstMpi:
    """The times of tutti and MPI for one case, in microseconds."""

    where: str  # such as "4 KiB"
    time: float
    mpi_time: float

    @property
    def loss(self) -> float:
        return 1 - self.mpi_time / self.time


def row_of(record: Record) -> Row:
    return Row(
        variant=tuple(str(record.get(key, "")) for key in ("type", "op", "root")),
        bytes=number(record, "bytes"),
        time=number(record, "median_us"),
        p1=number(record, "p1_us"),
        p99=number(record, "p99_us"),
        busbw=number(record, "busbw_GBps"),
        wrong=optional_number(record, "wrong") or 0,
        mpi_time=optional_number(record, "mpi_us"),
        limit=optional_number(record, "limit_us"),
    )


def row_of_json(record: Record) -> Row:
    wrong = sum(record.get(key, {}).get("wrong") or 0 for key in ("out_of_place", "in_place", "mpi"))
    return row_of(
        {**record, **record["out_of_place"], "wrong": wrong, "mpi_us": record.get("mpi", {}).get("median_us")}
    )


def read(path: Path, name: str) -> list[Benchmark]:
    with open_text(path) as file:
        text = file.read()
    if text.lstrip().startswith("{"):
        with reading(path):
            result = json.loads(text)
            description = (
                f"{result['collective']} of {result['type']} on {counted(number(result, 'ranks'), 'rank')}"
            )
            rows = [row_of_json(record) for record in result["rows"]]
        if not rows:
            raise InputError(f"'{path}' has no rows: nothing was measured")
    else:
        description = "–"
        rows = csv_rows(path, row_of)
    variants = grouped(sorted(rows, key=lambda row: row.bytes), lambda row: row.variant)
    differs = [len(set(values)) > 1 for values in zip(*variants)]
    return [
        Benchmark(name, " ".join([name, *compress(variant, differs)]), description, rows)
        for variant, rows in variants.items()
    ]


def slower_than_mpi(source: str, cases: Iterable[AgainstMpi]) -> Iterator[Finding]:
    """Yields a finding if MPI is notably faster in one of the cases."""
    if slower := [case for case in cases if 0 < case.mpi_time < (1 - NOTABLE_CAUSE) * case.time]:
        worst = max(slower, key=lambda case: (case.loss, case.where))
        yield Finding(
            source,
            f"MPI is faster than tutti at {listed(case.where for case in slower)}",
            worst.loss,
            f"At {worst.where}, tutti takes {duration(worst.time)} and MPI {duration(worst.mpi_time)}.",
            "Run `tutti tune` on the same ranks; later runs then use the fastest algorithm for each size.",
        )


def findings_of(benchmark: Benchmark) -> Iterator[Finding]:
    name = benchmark.name
    rows = benchmark.rows
    if wrong := [row for row in rows if row.wrong]:
        yield Finding(
            name,
            f"Results are wrong at {listed(size(row.bytes) for row in wrong)}",
            FAILURE,
            f"{counted(sum(row.wrong for row in wrong), 'element')} differed from the expected value.",
            "Repeat the measurement on other nodes, to tell faulty hardware from a fault of the library.",
        )
    cases = [AgainstMpi(size(row.bytes), row.time, row.mpi_time) for row in rows if row.mpi_time]
    yield from slower_than_mpi(name, cases)
    # Even the fastest calls of the larger size must be slow, so that other load on the machine does not cause
    # this finding.
    drops = [
        (1 - large.busbw / small.busbw, small, large)
        for small, large in pairwise(rows)
        if small.bytes < large.bytes and 0 < large.busbw_at(large.p1) < small.busbw / 2
    ]
    if drops:
        cost, small, large = max(drops, key=lambda drop: drop[0])
        yield Finding(
            name,
            f"The bus bandwidth drops at {size(large.bytes)}",
            cost,
            f"It is {rounded(small.busbw)} GB/s at {size(small.bytes)}, but {rounded(large.busbw)} GB/s at "
            f"{size(large.bytes)}.",
            f"`tutti explain --bytes {large.bytes:.0f}` shows whether the algorithm changes there, "
            "and `tutti tune` selects it by measurement. Inside a node, the message may also have "
            "outgrown a cache.",
        )


def curves_of(benchmarks: Sequence[Benchmark], value: Callable[[Row, float], float]) -> Iterator[Curve]:
    """`value(row, time)` is what the curves show."""
    for color, benchmark in enumerate(benchmarks):
        rows = benchmark.rows
        prefix = f"{benchmark.label}, " if len(benchmarks) > 1 else ""
        yield Curve(
            prefix + "tutti",
            [(row.bytes, value(row, row.time)) for row in rows],
            color,
            band=[(row.bytes, value(row, row.p1), value(row, row.p99)) for row in rows],
        )
        if mpi := [(row.bytes, value(row, row.mpi_time)) for row in rows if row.mpi_time]:
            yield Curve(prefix + "MPI", mpi, color, "baseline")
        if limit := [(row.bytes, value(row, row.limit)) for row in rows if row.limit]:
            yield Curve(prefix + "limit", limit, color, "limit")


def describe(benchmarks: Sequence[Benchmark], report: Report) -> None:
    if not benchmarks:
        return
    caption = "Medians. The band extends from the 1st to the 99th percentile."
    peaks = [max(row.busbw for row in benchmark.rows) for benchmark in benchmarks]
    charts: list[Chart] = [
        Lines(
            "Bus bandwidth against size",
            "message size",
            "GB/s",
            list(curves_of(benchmarks, Row.busbw_at)),
            x_scale="bytes",
            y_scale="log" if max(peaks) > 10 * min(peaks) else "from zero",
            caption=caption,
        ),
        Lines(
            "Time against size",
            "message size",
            "µs",
            list(curves_of(benchmarks, lambda _, time: time)),
            x_scale="bytes",
            y_scale="log",
            caption=caption,
        ),
    ]
    rows = []
    for benchmark in benchmarks:
        first = benchmark.rows[0]
        best = max(benchmark.rows, key=lambda row: row.busbw)
        rows.append(
            [
                benchmark.label,
                benchmark.description,
                f"{duration(first.time)} for {size(first.bytes)}",
                f"{rounded(best.busbw)} GB/s at {size(best.bytes)}",
            ]
        )
        for finding in findings_of(benchmark):
            if benchmark.label != benchmark.name:
                finding.title += f" ({benchmark.label})"
            report.findings.append(finding)
    table = Table("Results", ["file", "collective", "smallest message", "highest bus bandwidth"], rows)
    report.sections.append(Section("Collectives", charts=charts, tables=[table]))
