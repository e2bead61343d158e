"""Reads lines of JSON and CSV files, with errors that name the file and the line."""

import csv
import json
import math
import re
from contextlib import contextmanager


class InputError(Exception):
    """An input cannot be used. The text is for the user."""


def open_text(path):
    return open(path, encoding="utf-8-sig", errors="replace", newline="")


@contextmanager
def reading(place):
    """Turns the errors that a record of the wrong form causes into an InputError."""
    try:
        yield
    except (KeyError, TypeError, ValueError, AttributeError, OverflowError) as error:
        raise malformed(place, error) from None


def malformed(place, error):
    return InputError(
        f"{place}: "
        + (f"the field {error} is missing" if isinstance(error, KeyError) else f"unexpected value: {error}")
    )


def number(record, key, required=True):
    """Returns a finite number that is not negative. A field that is not required may be missing or empty, which gives None."""
    if not required and record.get(key) in (None, "", "N/A"):
        return None
    try:
        if 0 <= (value := float(record[key])) < math.inf:
            return value
    except (TypeError, ValueError):
        pass
    raise ValueError(f"{key} is {record[key]!r}; expected a number of at least 0")


def json_value(text):
    """Also accepts nan and inf, as steps.jsonl has them after a model has diverged, and returns None for them."""
    try:
        return json.loads(text)
    except json.JSONDecodeError:
        return json.loads(re.sub(r":-?(nan|inf)\b", ":null", text))


def json_lines(path):
    """Yields the line number and the value of each line of a JSON Lines file, or of an array with one element in each line.

    A last line that cannot be parsed is left out, since a crash may have cut it.
    """
    problem = None
    with open_text(path) as file:
        for line_number, line in enumerate(file, 1):
            if not (text := line.strip("[], \t\r\n\0")):
                continue
            if problem:
                raise problem
            try:
                yield line_number, json_value(text)
            except json.JSONDecodeError as error:
                problem = InputError(
                    f"{path}:{line_number}: expected one JSON object in each line: {error.msg}"
                )


def columns_of(header):
    """Returns the delimiter and the column names of the first line of a CSV file."""
    delimiter = ";" if ";" in header else ","
    return delimiter, [name.strip('"') for name in header.strip().split(delimiter)]


def csv_rows(path, convert):
    """Returns convert(row) for each row, which is a dict. Skips comments and repeated headers. Raises InputError if there is no row."""
    with open_text(path) as file:
        lines = [
            (line_number, line)
            for line_number, line in enumerate(file, 1)
            if line.strip() and not line.startswith("#")
        ]
    rows = []
    for line_number, line in lines:
        if line == lines[0][1]:
            delimiter, names = columns_of(line)
            continue
        with reading(f"{path}:{line_number}"):
            values = next(csv.reader([line], delimiter=delimiter))
            if len(values) != len(names):
                raise InputError(
                    f"{path}:{line_number}: {len(values)} columns where {len(names)} are expected"
                )
            rows.append(convert(dict(zip(names, values))))
    if not rows:
        raise InputError(f"'{path}' has no rows: nothing was measured")
    return rows


def grouped(items, key):
    """Returns a dict of lists, in the order of the items."""
    groups = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return groups
