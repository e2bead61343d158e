"""Records when and where each run was measured, in a data file beside the results.

The file has a line for each run rather than each experiment, since experiments share runs, and a command can
continue on another day. If a run was started more than once, its last line counts.
"""

from measuring.data_files import append_results, origin, read_results
from measuring.training_csv import Run

NAME = "origins.jsonl"


def record(path, runs):
    """Call this before the runs start, so that an interruption leaves no result without its origin."""
    now = origin()
    append_results(path, {"columns": Run._fields}, [{"run": run, "origin": now} for run in runs])


def read(path):
    """Returns the origin of each Run that has one."""
    lines = read_results(path)[1] if path.exists() else []
    return {Run(*line["run"]): line["origin"] for line in lines}
