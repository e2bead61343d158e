"""Plans the fewest runs of clang-tidy that cover a list of files, for `scripts/lint --new`."""

import hashlib
import json
import os
import shlex
import subprocess
from collections.abc import Callable
from concurrent.futures import Executor
from dataclasses import dataclass
from functools import cache
from pathlib import Path

Entry = dict[str, str]  # of a compilation database


@dataclass
class Run:
    source: str
    command: list[str]
    marker: Path | None  # this file exists if the same run has passed before


def without_output(entry: Entry) -> list[str]:
    words = shlex.split(entry["command"])
    output = words.index("-o")
    return [*words[:output], *words[output + 2 :]]


def inputs_of(entry: Entry) -> list[str]:
    """Returns all files that the compiler reads, or none if a header is missing."""
    result = subprocess.run(
        [*without_output(entry), "-M"], cwd=entry["directory"], capture_output=True, text=True
    )
    names = shlex.split(result.stdout.replace("\\\n", ""))[1:] if result.returncode == 0 else []
    return [os.path.relpath(os.path.realpath(Path(entry["directory"], name))) for name in names]


def fingerprint(settings: list[str], files: list[str]) -> str:
    """The name of the clone's directory does not count, so that all clones share their results."""
    digest = hashlib.sha256("\0".join(settings).replace(os.getcwd(), "").encode())
    for file in files:
        digest.update(hashlib.sha256(Path(file).read_bytes()).digest())
    return digest.hexdigest()


def plan(
    files: list[str],
    units: dict[str, Entry],
    users_of: Callable[[str], list[str]],
    clang_tidy: list[str],
    markers: Path,
    pool: Executor,
) -> list[Run]:
    """Returns runs that report findings in these files only. Paths are relative to the working directory.

    A header is checked through a translation unit that includes it, preferably one that is checked anyway.
    For a file that the build does not compile, such as an example, clang-tidy guesses the flags.
    """
    inputs = cache(lambda source: inputs_of(units[source]) if source in units else [])
    sources = [path for path in files if path in units]
    list(pool.map(inputs, sources))
    for path in files:
        if path not in sources and not any(path in inputs(source) for source in sources):
            sources.append(next((user for user in users_of(path) if path in inputs(user)), path))

    runs = []
    for source in sources:
        checked = [{"name": os.path.abspath(path)} for path in files if path in (source, *inputs(source))]
        command = [*clang_tidy, f"--line-filter={json.dumps(checked)}", os.path.abspath(source)]
        marker = None
        if inputs(source):
            settings = [*command, units[source]["command"]]
            marker = markers / fingerprint(settings, [clang_tidy[0], ".clang-tidy", *inputs(source)])
        runs.append(Run(source, command, marker))
    return runs
