"""Reads what tutti prints, and formats repeated measurements."""

import csv
import itertools
import json
import re
from statistics import median


def csv_lines(output, first_column):
    """Returns the header that begins with this column, and its rows, without what a launcher has printed."""
    lines = list(
        itertools.dropwhile(lambda line: not line.startswith(f"{first_column},"), output.splitlines())
    )
    return [
        line for line in lines if line.count(",") == lines[0].count(",") and re.match(r"[^\s,]+,\S", line)
    ]


def bench_rows(output, first_column="bytes"):
    """Returns the rows of `tutti bench --format csv`, each by the names of its columns."""
    return list(csv.DictReader(csv_lines(output, first_column)))


def size_text(count):
    """Formats a positive number of bytes."""
    power = min(3, (count.bit_length() - 1) // 10)
    return f"{count / 1024**power:.4g} {('B', 'KiB', 'MiB', 'GiB')[power]}"


def json_in(result):
    """Returns the first object that a job has printed. Launchers may print more lines around it."""
    found = re.search(r"^\{$.*?^\}$", result.output, re.MULTILINE | re.DOTALL)
    try:
        return json.loads(found[0] if found else "")
    except ValueError:
        raise result.failure("printed no JSON object") from None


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
