"""Runs one part of the long tests, by default the one that has waited longest, and notes the result in
.ci/record.txt.

A part that is not complete after the time limit stops. The next call continues it, unless the
source has changed.
"""

import argparse
import contextlib
import datetime
import hashlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

from parts import PARTS, PROGRESS_VARIABLE, SKIPPED_STATUS, read_progress

RECORD = ".ci/record.txt"
STATUSES = {"passed": 0, "failed": 1, "unfinished": 75, "skipped": SKIPPED_STATUS}
CLEANUP_SECONDS = 30
MAX_IDLE_RUNS = 3  # a build can take up a whole run without completing a test, but not several in a row


class Row(NamedTuple):
    """The latest run of a part, and the latest one that has passed.

    A commit ends in +dirty if there were other changes.
    """

    part: str
    result: str = "-"
    commit: str = "-"
    time: str = "-"  # UTC; "-" sorts before all dates
    passed_commit: str = "-"
    passed_time: str = "-"


def git(*words):
    """Runs a command of git on all files but the record, which must not make the tree dirty."""
    return subprocess.check_output(["git", *words, "--", ".", f":!{RECORD}"])


def current_commit():
    commit = subprocess.check_output(["git", "rev-parse", "--short=12", "HEAD"], text=True).strip()
    return commit + ("+dirty" if git("status", "--porcelain") else "")


def source_fingerprint():
    digest = hashlib.sha256()
    for name in sorted(git("ls-files", "-z", "--cached", "--others", "--exclude-standard").split(b"\0")):
        if os.path.isfile(name):
            digest.update(name + hashlib.sha256(Path(os.fsdecode(name)).read_bytes()).digest())
    return digest.hexdigest()[:16]


def read_record():
    lines = Path(RECORD).read_text().splitlines()[1:] if Path(RECORD).exists() else []
    rows = {}
    for number, words in enumerate(map(str.split, lines), 2):
        if len(words) != len(Row._fields):
            sys.exit(
                f"{RECORD}:{number}: expected {len(Row._fields)} columns, found {len(words)}; "
                "repair or delete the line"
            )
        rows[words[0]] = Row(*words)
    return {part: rows.get(part, Row(part)) for part in PARTS}


def table(rows):
    rows = list(rows)
    widths = [max(map(len, column)) for column in zip(*rows)]
    return "".join("  ".join(map(str.ljust, row, widths)).rstrip() + "\n" for row in rows)


def write_row(row):
    Path(RECORD).write_text(table([Row._fields, *(read_record() | {row.part: row}).values()]))


def next_part(record, progress):
    """Every run counts, not only one that has passed.

    Otherwise a part that this machine must skip would block all others.
    """
    begun = [
        part for part, row in record.items() if row.result == "unfinished" and (progress / part).exists()
    ]
    return min(begun or record, key=lambda part: record[part].time)


def signal_session(session, number):
    """Returns whether the session has a process.

    Its process group would miss those that `timeout` and shells have started.
    """
    found = False
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # the process has ended
            state, _, _, its_session = path.read_bytes().rpartition(b")")[2].split()[:4]
            if int(its_session) == session and state != b"Z":
                os.kill(int(path.parent.name), number)
                found = True
    return found


def run_limited(command, environment, seconds):
    """Returns the exit status, or None if the time was over or the user has interrupted it.

    No process is left.
    """
    process = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, start_new_session=True)
    try:
        return process.wait(seconds)
    except (subprocess.TimeoutExpired, KeyboardInterrupt):
        return None
    finally:
        signal_session(process.pid, signal.SIGINT)
        deadline = time.monotonic() + CLEANUP_SECONDS
        while signal_session(process.pid, 0 if time.monotonic() < deadline else signal.SIGKILL):
            time.sleep(0.05)
        process.wait()


def run_part(part, build, folder, seconds, options):
    """Returns the result, and a sentence about it. `folder` keeps the progress of this part."""
    config = json.loads((build / "tests/config.json").read_text())
    python, tests = (
        (config["torch_python"], ["tests/torch"])
        if part.startswith("torch")
        else (config["python"], ["tests", "--ignore=tests/torch"])
    )
    if not python:
        return "skipped", "the build has no PyTorch"

    def passed_count():
        return sum(
            outcome == "passed" for file in folder.iterdir() for outcome in read_progress(file).values()
        )

    folder.mkdir(parents=True, exist_ok=True)
    before, begin = passed_count(), time.monotonic()
    environment = os.environ | {"TUTTI_BUILD": str(build), PROGRESS_VARIABLE: str(folder)}
    # Tests that need torchrun would be skipped if its virtual environment is not active.
    if config["torch_python"]:
        environment["PATH"] += os.pathsep + os.path.dirname(config["torch_python"])
    environment.pop("PYTEST_ADDOPTS", None)  # it could select only some tests of the part
    status = run_limited(
        [python, "-B", "-m", "pytest", f"--long={part}", *tests, *options], environment, seconds
    )
    outcomes = list(read_progress(folder / part).values())
    counts = ", ".join(f"{outcomes.count(outcome)} {outcome}" for outcome in ("passed", "failed", "skipped"))
    if "failed" in outcomes or status not in (None, 0, SKIPPED_STATUS):
        return "failed", counts + (
            "" if "failed" in outcomes else f", but pytest has ended with status {status}"
        )
    if status is not None:
        return "skipped" if "skipped" in outcomes or status else "passed", counts

    idle_runs = folder / "idle runs"
    if passed_count() > before:
        idle_runs.unlink(missing_ok=True)
    elif time.monotonic() - begin >= seconds:
        idle_runs.write_text((idle_runs.read_text() if idle_runs.exists() else "") + "x")
        if len(idle_runs.read_text()) >= MAX_IDLE_RUNS:
            return (
                "failed",
                f"no test was completed in {MAX_IDLE_RUNS} runs; split the test, or raise --minutes",
            )
    return "unfinished", f"{counts} so far; call again to continue"


def main():
    parser = argparse.ArgumentParser(
        prog="scripts/test long",
        description=__doc__,
        epilog="exit status: " + "; ".join(f"{status} {result}" for result, status in STATUSES.items()),
    )
    parser.add_argument("part", nargs="?", choices=PARTS, metavar="PART", help="run this part")
    parser.add_argument("--list", action="store_true", help="print the parts and their record")
    parser.add_argument("--minutes", type=float, default=20, help="time limit [%(default)s]")
    parser.add_argument(
        "--show", action="store_true", help="show what the tests print, such as their measurements"
    )
    parser.add_argument("--build", type=Path, default="build", help=argparse.SUPPRESS)
    options = parser.parse_args()
    record = read_record()
    if options.list:
        print(
            table(
                [(*Row._fields, "contents (needs)"), *((*row, PARTS[part]) for part, row in record.items())]
            ),
            end="",
        )
        return 0

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    build, commit, fingerprint = options.build.resolve(), current_commit(), source_fingerprint()
    progress = build / "tests/progress" / fingerprint
    for outdated in set(progress.parent.glob("*")) - {progress}:
        shutil.rmtree(outdated, ignore_errors=True)  # a runner of another part may be removing it too
    part = options.part or next_part(record, progress)
    print(f"== {part}: {PARTS[part]}", flush=True)
    result, details = run_part(
        part,
        build,
        progress / part,
        max(options.minutes * 60 - CLEANUP_SECONDS, options.minutes * 30),
        ["-s"] * options.show,
    )
    if source_fingerprint() != fingerprint:
        commit = commit.removesuffix("+dirty") + "+dirty"
    if result != "unfinished":
        shutil.rmtree(progress / part, ignore_errors=True)

    now = datetime.datetime.now(datetime.timezone.utc).strftime("%Y-%m-%dT%H:%M:%S")
    row = record[part]._replace(result=result, commit=commit, time=now)
    write_row(row._replace(passed_commit=commit, passed_time=now) if result == "passed" else row)
    print(f"== {part} at {commit}: {result} ({details}). Next: {next_part(read_record(), progress)}")
    return STATUSES[result]


if __name__ == "__main__":
    sys.exit(main())
