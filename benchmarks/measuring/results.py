"""Reads what tutti prints, and formats repeated measurements."""

import csv
import itertools
import re
from statistics import median


def bench_rows(output):
    """Returns the rows of `tutti bench --format csv`, each by the names of its columns.

    Other lines are skipped.
    """
    lines = list(itertools.dropwhile(lambda line: not line.startswith("bytes,"), output.splitlines()))
    return list(csv.DictReader(lines[:1] + [line for line in lines if re.match(r"\d+,", line)]))


def format_median(values, decimals):
    return f"{median(values):.{decimals}f}" if values else "-"


def format_range(values, decimals):
    """Returns "median (smallest..largest)"."""
    return (
        f"{format_median(values, decimals)} ({min(values):.{decimals}f}..{max(values):.{decimals}f})"
        if values
        else "-"
    )


def markdown_table(headings, lines):
    return "\n".join(
        [
            f"| {' | '.join(headings)} |",
            "|---" * len(headings) + "|",
            *(f"| {' | '.join(map(str, cells))} |" for cells in lines),
        ]
    )


def group_by(items, key):
    """Returns the items for each key, in the order in which the keys first occur."""
    groups = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return groups
