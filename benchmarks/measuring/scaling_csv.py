"""The CSV file of scripts/scaling/run, and its tables."""

from collections import namedtuple
from pathlib import Path
from statistics import median

from .command_line import Failure
from .results import format_median, format_range, group_by

HEADER = (
    "kind,ranks,size,repeat,hosts,bytes,time_us,p1_us,p99_us,mpi_us,ratio,busbw_GBps,batch,step_ms,"
    "samples_per_s,communication_percent"
)
COLUMNS = HEADER.split(",")


class Point(namedtuple("Point", "kind ranks size repeat")):
    """Identifies a row."""

    @property
    def program(self):
        """bench, train or command."""
        return self.kind.partition("-")[0]

    @property
    def is_weak(self):
        return self.kind.endswith("-weak")

    @property
    def total_size(self):
        return self.size * self.ranks if self.is_weak else self.size

    def __str__(self):
        return f"{self.kind}, {self.ranks} ranks, size {self.size}, repeat {self.repeat}"


def read_lines(path):
    """Returns the lines up to the header, and the lines after it.

    The last of these is empty unless it was cut.
    """
    try:
        lines = Path(path).read_text(errors="replace").split("\n")
    except OSError as error:
        raise Failure(f"cannot read '{path}': {error.strerror}") from None
    header = next((number for number, line in enumerate(lines) if not line.startswith("#")), len(lines))
    return lines[: header + 1], lines[header + 1 :]


def read(path):
    """Returns the comment lines, and for each Point its columns as strings."""
    head, lines = read_lines(path)
    if head[-1] != HEADER:
        raise Failure(f"line {len(head)} of '{path}' is not the header that scripts/scaling/run writes")
    rows = {}
    for number, line in enumerate(lines if lines and lines[-1] else lines[:-1], len(head) + 1):
        damaged = f"'{path}' is damaged: line {number}"
        fields = line.split(",")
        if len(fields) != len(COLUMNS):
            raise Failure(f"{damaged}: {len(fields)} columns where {len(COLUMNS)} are expected")
        try:
            point = Point(fields[0], *map(int, fields[1:4]))
            for field in filter(None, fields[5:]):
                float(field)
        except ValueError as error:
            raise Failure(f"{damaged}: {error}") from None
        if point in rows:
            raise Failure(f"{damaged}: a second row of {point}")
        rows[point] = dict(zip(COLUMNS, fields))
    if not lines or lines[-1]:
        raise Failure(f"'{path}' is damaged: the last line is cut")
    return head[:-1], rows


def numbers(repeats, column):
    return [float(row[column]) for row in repeats.values() if row[column]]


def bench_cells(repeats):
    return {
        "bytes": format_median(numbers(repeats, "bytes"), 0),
        "time us": format_range(numbers(repeats, "time_us"), 2),
        "p1..p99 us": (
            f"{format_median(numbers(repeats, 'p1_us'), 2)}..{format_median(numbers(repeats, 'p99_us'), 2)}"
        ),
        "MPI us": format_range(numbers(repeats, "mpi_us"), 2),
        "MPI time / ours": format_range(numbers(repeats, "ratio"), 2),
        "busbw GB/s": format_median(numbers(repeats, "busbw_GBps"), 2),
    }


def speedup_cells(repeats, baseline, rank_ratio):
    """Compares each repeat with the same repeat of `baseline`, which has the fewest ranks."""
    speedups = [
        float(row["samples_per_s"]) / float(baseline[repeat]["samples_per_s"])
        for repeat, row in repeats.items()
        if repeat in baseline and row["samples_per_s"] and float(baseline[repeat]["samples_per_s"] or 0) > 0
    ]
    return {
        "speedup": format_range(speedups, 2),
        "efficiency %": format_range([100 * speedup / rank_ratio for speedup in speedups], 0),
    }


def train_cells(repeats, speedup):
    return {
        "step ms": format_range(numbers(repeats, "step_ms"), 3),
        "samples/s": format_median(numbers(repeats, "samples_per_s"), 0),
        **speedup,
        "comm %": format_median(numbers(repeats, "communication_percent"), 0),
        "allreduce us": format_range(numbers(repeats, "time_us"), 1),
        "MPI time / ours": format_range(numbers(repeats, "ratio"), 2),
    }


def command_cells(repeats, speedup):
    rates = numbers(repeats, "samples_per_s")
    return {
        "time ms": format_range(numbers(repeats, "step_ms"), 3),
        "work/s": f"{median(rates):.6g}" if rates else "-",
        **speedup,
    }


def title(point):
    if point.program == "bench":
        return f"{point.kind}: {point.size} bytes" + (" times the ranks" if point.is_weak else "")
    unit = "samples in the batch of a step" if point.program == "train" else "units of work"
    return f"{point.kind}: {point.size} {unit}" + (" for each rank" if point.is_weak else "")


def table(points, rows):
    """Returns the table of these points, which have one kind and size."""
    by_ranks = {
        ranks: {point.repeat: rows[point] for point in group}
        for ranks, group in sorted(group_by(points, lambda point: point.ranks).items())
    }
    fewest = min(by_ranks)
    lines = []
    for ranks, repeats in by_ranks.items():
        if points[0].program == "bench":
            cells = bench_cells(repeats)
        else:
            speedup = speedup_cells(repeats, by_ranks[fewest], ranks / fewest)
            cells = (
                train_cells(repeats, speedup)
                if points[0].program == "train"
                else command_cells(repeats, speedup)
            )
        lines.append([str(ranks), str(len(repeats)), *cells.values()])
    lines.insert(0, ["ranks", "rows", *cells])
    widths = [max(map(len, column)) + 2 for column in zip(*lines)]
    return "\n".join([title(points[0]), *("".join(map(str.rjust, line, widths)) for line in lines)])


def summary(path):
    comments, rows = read(path)
    groups = group_by(rows, lambda point: (point.kind, point.size))
    return "\n\n".join(["\n".join(comments), *(table(points, rows) for points in groups.values())])
