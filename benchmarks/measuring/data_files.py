"""Reads and writes the data files in docs/data, from which figures.py makes the published tables and plots.

Each line of a data file is a JSON object. The first line has the settings, and the others have the results.
The key "origin" says where the results come from. It is in the first line, or in each result if the results
can be measured at different times.
"""

import json
import os
import platform
import re
import subprocess
import time
from collections.abc import Iterable
from pathlib import Path

from tutti_report.command_line import ROOT, Failure


def current_commit():
    def git(*words):
        return subprocess.check_output(["git", "-C", ROOT, *words], text=True, stderr=subprocess.DEVNULL)

    try:
        commit = git("rev-parse", "--short=8", "HEAD").strip()
        changes = git("status", "--porcelain", "--untracked-files=no", "--", ".", ":!docs", ":!*.md")
    except (OSError, subprocess.CalledProcessError):
        return "unknown"
    return commit + ("-dirty" if changes else "")


def origin():
    """Returns the commit of this checkout, the machine and the date. The build must be of that commit."""
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return {
        "commit": current_commit(),
        "machine": f"{model[1] if model else platform.machine()}, {os.cpu_count()} cores",
        "date": time.strftime("%Y-%m-%d", time.gmtime()),
    }


def measured_at(origins: Iterable[dict[str, str] | None]) -> str:
    """Returns a sentence that names each of these results of origin() once. None is an unknown origin."""
    texts = (
        "commit {commit} ({date}, {machine})".format(**each) if each else "an unknown commit"
        for each in origins
    )
    return f"Measured at {' and at '.join(dict.fromkeys(texts))}."


def add_results_option(parser):
    parser.add_argument(
        "--results", metavar="FILE", type=Path, help="also writes a data file, with commit, machine and date"
    )


def as_lines(objects):
    return "".join(json.dumps(each, separators=(",", ":")) + "\n" for each in objects)


def write_results(path, settings, results):
    """Replaces the file. Does nothing if the path is None."""
    if path:
        path.write_text(as_lines([{"origin": origin(), **settings}, *results]))


def append_results(path, settings, results):
    """Adds results that carry their own origins. The settings are written only if the file is new."""
    with open(path, "a") as file:
        file.write(as_lines(results if file.tell() else [settings, *results]))


def read_results(path):
    """Returns the settings, and the list of results."""
    try:
        settings, *results = map(json.loads, path.read_text().splitlines())
    except ValueError:
        raise Failure(f"'{path}' is not a data file; expected a JSON object in each line") from None
    return settings, results
