"""The results of training runs, as compare, convergence.py and scripts/reproduce write them, and
`tutti report` reads them."""

from collections import namedtuple

from tutti_report.command_line import Failure

HEADER = (
    "options;ranks;link;pace;method;seed;step;samples;seconds;sent_bytes;step_ms;exposed_ms;accuracy;peak_MB;"
    "chosen;loss"
)
Row = namedtuple("Row", HEADER.split(";"), defaults=[""] * 10)  # all values are strings
Run = namedtuple("Run", Row._fields[:6])
DIVERGED = "diverged"  # in the column of the accuracy
POINTS = 5  # the rows that convergence.py writes for a run
REGIME_SECONDS = 3  # how long each of several paces lasts in convergence.py, by default


def parsed_row(line):
    """Raises ValueError if a column is missing, or a number is none."""
    values = line.split(";")
    if len(values) != len(Row._fields):
        raise ValueError(f"{len(values)} columns where {len(Row._fields)} are expected")
    for name, value in zip(Row._fields, values):
        if name not in (*Run._fields, "chosen") and value not in ("", DIVERGED):
            float(value)
    return Row(*values)


def read_csv(path):
    try:
        text = path.read_text(errors="replace")
    except OSError as error:
        raise Failure(f"cannot read '{path}': {error.strerror}") from None
    header, *lines = text.splitlines() or [""]
    if header != HEADER:
        raise Failure(f"'{path}' has other columns; expected {HEADER}")
    rows = []
    for number, line in enumerate(lines, 2):
        try:
            if number == len(lines) + 1 and not text.endswith("\n"):  # its last number may have lost digits
                raise ValueError("the file ends within this line")
            rows.append(parsed_row(line))
        except ValueError as error:
            raise Failure(
                f"'{path}' is damaged: line {number}: {error}; delete all lines of that run to "
                "measure it again"
            ) from None
    return rows


def finished_runs(path):
    """Returns the runs that a file has. It is created if it is missing or empty."""
    if not path.exists() or path.stat().st_size == 0:
        path.write_text(HEADER + "\n")
    return {Run(*row[:6]) for row in read_csv(path)}


def append_run(path, rows):
    """Adds all rows of a run in one write, so that an interruption leaves all or none."""
    with open(path, "a") as file:
        file.write("".join(";".join(row) + "\n" for row in rows))
