"""Results of `tutti bench --format json` and `--format csv`, and plots of these and of nccl-tests."""

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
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
from .files import (
    InputError,
    Record,
    csv_rows,
    grouped,
    number,
    open_text,
    optional_number,
    reading,
    require_known_format,
)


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
    compared: str = "MPI"  # the library of `mpi_time`

    def busbw_at(self, time: float) -> float:
        return self.busbw * self.time / time if time else 0


@dataclass
class Benchmark:
    """The rows of one variant in a file, by rising size."""

    name: str
    label: str  # the name, with the variant if the file has several
    description: str
    rows: list[Row]
    collective: str = ""  # such as "allreduce"; empty if unknown
    ranks: int = 0  # 0 if unknown
    library: str = "tutti"
    failed_checks: int = 0  # from the closing line of nccl-tests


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
        compared="NCCL" if record.get("mpi_library", "").startswith("NCCL") else "MPI",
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
        require_known_format(text, path)
        with reading(path):
            result = json.loads(text)
            collective = result["collective"]
            ranks = int(number(result, "ranks"))
            description = f"{collective} of {result['type']} on {counted(ranks, 'rank')}"
            library = {"mpi_library": result.get("mpi_library", "")}
            rows = [row_of_json(record | library) for record in result["rows"]]
        if not rows:
            raise InputError(f"'{path}' has no rows: nothing was measured")
        return by_variant(Benchmark(name, name, description, rows, collective, ranks))
    return by_variant(Benchmark(name, name, "–", csv_rows(path, row_of)))


def by_variant(mixed: Benchmark) -> list[Benchmark]:
    """Separates rows of several variants, and sorts them."""
    variants = grouped(sorted(mixed.rows, key=lambda row: row.bytes), lambda row: row.variant)
    differs = [len(set(values)) > 1 for values in zip(*variants)]
    return [
        replace(mixed, label=" ".join([mixed.label, *compress(variant, differs)]), rows=rows)
        for variant, rows in variants.items()
    ]


def slower_than_mpi(source: str, cases: Iterable[AgainstMpi], library: str = "MPI") -> Iterator[Finding]:
    """Yields a finding if the library is notably faster in one of the cases."""
    if slower := [case for case in cases if 0 < case.mpi_time < (1 - NOTABLE_CAUSE) * case.time]:
        worst = max(slower, key=lambda case: (case.loss, case.where))
        yield Finding(
            source,
            f"{library} is faster than tutti at {listed(case.where for case in slower)}",
            worst.loss,
            f"At {worst.where}, tutti takes {duration(worst.time)} and {library} {duration(worst.mpi_time)}.",
            "Run `tutti tune` on the same ranks; later runs then use the fastest algorithm for each size.",
        )


def findings_of(benchmark: Benchmark) -> Iterator[Finding]:
    name = benchmark.name
    rows = benchmark.rows
    advice = "Repeat the measurement on other nodes, to tell faulty hardware from a fault of the library."
    if wrong := [row for row in rows if row.wrong]:
        yield Finding(
            name,
            f"Results are wrong at {listed(size(row.bytes) for row in wrong)}",
            FAILURE,
            f"{counted(sum(row.wrong for row in wrong), 'element')} differed from the expected value.",
            advice,
        )
    elif benchmark.failed_checks:
        evidence = f"The log ends with {counted(benchmark.failed_checks, 'failed check')}."
        yield Finding(name, "Results are wrong", FAILURE, evidence, advice)
    if benchmark.library != "tutti":
        return
    cases = [AgainstMpi(size(row.bytes), row.time, row.mpi_time) for row in rows if row.mpi_time]
    yield from slower_than_mpi(name, cases, rows[0].compared)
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
            prefix + benchmark.library,
            [(row.bytes, value(row, row.time)) for row in rows],
            color,
            band=[(row.bytes, value(row, row.p1), value(row, row.p99)) for row in rows],
        )
        if mpi := [(row.bytes, value(row, row.mpi_time)) for row in rows if row.mpi_time]:
            yield Curve(prefix + rows[0].compared, mpi, color, "baseline")
        if limit := [(row.bytes, value(row, row.limit)) for row in rows if row.limit]:
            yield Curve(prefix + "limit", limit, color, "limit")


def describe(benchmarks: Sequence[Benchmark], report: Report) -> None:
    if not benchmarks:
        return
    caption = "Medians. The band extends from the 1st to the 99th percentile."
    if any(benchmark.library != "tutti" for benchmark in benchmarks):
        caption += " Logs of nccl-tests have means instead; their out-of-place columns are shown."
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
