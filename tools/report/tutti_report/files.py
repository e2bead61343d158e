"""Reads lines of JSON and CSV files, with errors that name the file and the line."""

import csv
import json
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TextIO, TypeVar

from .command_line import Failure

Record = Mapping[str, Any]  # a JSON object, or a row of a CSV file
Item = TypeVar("Item")
Key = TypeVar("Key")

# The newest version of each format. New keys, columns and variants need no new version.
FORMAT_VERSIONS = {"benchmark": 1, "links": 1, "metrics": 1, "scaling results": 1, "steps": 1, "trace": 1}


class InputError(Failure):
    """An input cannot be used. The text is for the user."""


def format_comment(kind: str) -> str:
    """Returns the line with which a CSV file names its format."""
    return f"# format: {kind} {FORMAT_VERSIONS[kind]}"


def require_known_format(text: str, path: Path) -> None:
    """Raises InputError if a part of a file names a newer format than this release reads.

    JSON names its format in the keys "kind" and "format", and a CSV file in a format_comment(). A file that
    names none has version 1.
    """
    if "format" not in text:
        return
    comment = re.search(r"^# format: (.+) (\d+)\s*$", text, re.MULTILINE)
    keys = dict(re.findall(r'"(kind|format|release)":\s*"?([\w .+-]+)', text))
    kind, version = comment.groups() if comment else (keys.get("kind", ""), keys.get("format", ""))
    if kind in FORMAT_VERSIONS and version.isdecimal() and int(version) > FORMAT_VERSIONS[kind]:
        release = f" ({keys['release']})" if "release" in keys else ""
        raise InputError(
            f"'{path}' was written by a newer release of tutti{release}: it has version {version} of the "
            f"format '{kind}', and this release reads versions up to {FORMAT_VERSIONS[kind]}; upgrade tutti"
        )


def open_text(path: Path) -> TextIO:
    return open(path, encoding="utf-8-sig", errors="replace", newline="")


@contextmanager
def reading(place: str | Path) -> Iterator[None]:
    """Turns the errors that a record of the wrong form causes into an InputError."""
    try:
        yield
    except (KeyError, TypeError, ValueError, AttributeError, OverflowError, csv.Error) as error:
        raise malformed(place, error) from None


def malformed(place: str | Path, error: Exception) -> InputError:
    if isinstance(error, KeyError):
        return InputError(f"{place}: the field {error} is missing")
    return InputError(f"{place}: unexpected value: {error}")


def number(record: Record, key: str) -> float:
    """Returns a finite number that is not negative."""
    try:
        if 0 <= (value := float(record[key])) < math.inf:
            return value
    except (TypeError, ValueError):
        pass
    raise ValueError(f"{key} is {record[key]!r}; expected a number of at least 0")


def optional_number(record: Record, key: str) -> float | None:
    """Like `number`, but returns None if the field is missing or empty."""
    return None if record.get(key) in (None, "", "N/A") else number(record, key)


def json_value(text: str) -> Any:
    """Also accepts nan and inf, which steps.jsonl has after a model has diverged. They become None."""
    try:
        return json.loads(text)
    except json.JSONDecodeError:
        return json.loads(re.sub(r":-?(nan|inf)\b", ":null", text))


def json_lines(path: Path) -> Iterator[tuple[int, Record]]:
    """Yields the line number and the value of each line of a JSON Lines file, or of an array with one element
    in each line.

    A last line that cannot be parsed is left out, since a crash may have cut it.
    """
    problem: InputError | None = None
    with open_text(path) as file:
        for line_number, line in enumerate(file, 1):
            if not (text := line.strip("[], \t\r\n\0")):
                continue
            if problem:
                raise problem
            require_known_format(text, path)
            try:
                yield line_number, json_value(text)
            except json.JSONDecodeError as error:
                problem = InputError(
                    f"{path}:{line_number}: expected one JSON object in each line: {error.msg}"
                )


def csv_reader(lines: Sequence[str], strict: bool = True) -> "csv.DictReader[str]":
    """The first line is the header, with commas or semicolons."""
    return csv.DictReader(lines, delimiter=";" if ";" in lines[0] else ",", strict=strict)


def csv_rows(
    path: Path, convert: Callable[[Record], Item], columns: Sequence[str] = (), may_be_empty: bool = False
) -> list[Item]:
    """Returns convert(row) for each row, which is a dict.

    Skips comments, empty rows and repeated headers. Raises InputError if the header lacks one of `columns`,
    if the last line is truncated, or if there is no row and not `may_be_empty`.
    """
    with open_text(path) as file:
        all_lines = file.readlines()
    require_known_format("".join(line for line in all_lines if line.startswith("#")), path)
    content = [each for each in enumerate(all_lines, 1) if each[1].strip(",; \t\r\n") and each[1][0] != "#"]
    empty = InputError(f"'{path}' has no rows: nothing was measured")
    if not content:
        raise empty
    numbers, lines = zip(content[0], *(each for each in content if each[1] != content[0][1]))
    reader = csv_reader(lines)
    with reading(f"{path}:{numbers[0]}"):
        names = reader.fieldnames or []
    if missing := [column for column in columns if column not in names]:
        raise InputError(
            f"{path}:{numbers[0]}: the header lacks {', '.join(missing)}; the file is truncated, or from "
            "another program or version"
        )
    rows = []
    while reader.line_num < len(lines):
        with reading(place := f"{path}:{numbers[reader.line_num]}"):
            row = next(reader)
            # DictReader gives missing fields the value None, and lists further ones under the key None.
            if surplus := len(row.get(None, ())) - list(row.values()).count(None):
                raise InputError(f"{place}: {len(names) + surplus} columns where {len(names)} are expected")
            rows.append(convert(row))
    if not rows and not may_be_empty:
        raise empty
    if not lines[-1].endswith(("\n", "\r")):
        raise InputError(
            f"{path}:{numbers[-1]}: the file ends within this line; copy the file again, or remove the line"
        )
    return rows


def grouped(items: Iterable[Item], key: Callable[[Item], Key]) -> dict[Key, list[Item]]:
    """Returns a dict of lists, in the order of the items."""
    groups: dict[Key, list[Item]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return groups
