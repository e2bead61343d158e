"""Records when and where each run was measured, in a file beside the results.

The file has a line for each run rather than each experiment, since experiments share runs, and a command can
continue on another day. If a run was started more than once, its last line counts.
"""

import csv

from measuring.data_files import origin
from measuring.training_csv import Run

NAME = "origins.csv"
COLUMNS = (*Run._fields, "date", "commit", "machine")


def record(path, runs):
    """Call this before the runs start, so that an interruption leaves no result without its origin."""
    now = origin()
    with open(path, "a", newline="") as file:
        writer = csv.DictWriter(file, COLUMNS, delimiter=";", lineterminator="\n")
        if file.tell() == 0:
            writer.writeheader()
        writer.writerows(run._asdict() | now for run in runs)


def read(path):
    """Returns the origin of each Run that has one."""
    lines = path.read_text().splitlines() if path.exists() else []
    return {Run(*map(line.get, Run._fields)): line for line in csv.DictReader(lines, delimiter=";")}
