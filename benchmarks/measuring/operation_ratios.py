"""The cells of collectives/against_mpi.py, and tables of its results."""

from statistics import geometric_mean
from typing import Any

from measuring.results import markdown_table
from tutti_report.content import scaled

COLLECTIVES = [
    *("allreduce", "reduce", "broadcast", "allgather", "reduce_scatter"),
    *("alltoall", "alltoallv", "gather", "scatter"),
]
BLOCKING = [*COLLECTIVES, "barrier", "pingpong", "stream"]
ASYNCHRONOUS = [
    *(f"{name}/async" for name in ("allreduce", "broadcast", "allgather", "reduce_scatter", "barrier")),
    "buckets",
]
SYMMETRIC = [f"{name}/symmetric" for name in COLLECTIVES]
WITHOUT_SIZE = ["barrier", "barrier/async", "split"]
Result = dict[str, Any]


def size_text(size: int) -> str:
    return scaled(size, 1000, ("B", "KB", "MB"))


def ratio_grid(results: list[Result]) -> tuple[list[int], dict[str, list[float | None]]]:
    """Returns the sizes, and each cell's ratios for them. A cell without a size is in the first column."""
    sizes = sorted({result["bytes"] for result in results} - {0}) or [0]
    ratios = {(result["cell"], result["bytes"] or sizes[0]): result["ratio"] for result in results}
    return sizes, {cell: [ratios.get((cell, size)) for size in sizes] for cell, _ in ratios}


def ratio_table(results: list[Result]) -> str:
    sizes, rows = ratio_grid(results)
    lines = [
        [
            cell,
            *(f"{ratio:.2f}" if ratio else "" for ratio in row),
            f"{geometric_mean(filter(None, row)):.2f}",
        ]
        for cell, row in rows.items()
    ]
    return markdown_table(["Operation", *map(size_text, sizes), "Mean"], lines)
