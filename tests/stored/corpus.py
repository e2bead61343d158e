"""Lists the items of each release, and reads and writes their files."""

import gzip
import hashlib
import json
import shutil
from dataclasses import dataclass, field
from pathlib import Path

import pytest

CORPUS = Path(__file__).resolve().parent
OUTCOME = "outcome.json.gz"
CHECKSUMS = "SHA256SUMS"  # in the directory of each release
RELEASES = sorted(path.name for path in CORPUS.glob("[0-9]*"))


@dataclass
class Item:
    """A row of items.json."""

    name: str
    kind: str  # selects the functions that write and read the item; see kinds.py
    ranks: int = 1
    resume_ranks: int = 0  # 0 means as many as have written the item
    at: int = 0  # the step at which the files are written
    until: int = 0  # the step at which the resumed run ends
    tolerance: float = 0.01  # see assert_same_outcome()
    args: str = ""  # options of the program
    write_args: str = ""  # further options, which only releases after the item's first one need to write it
    api: str = ""  # the way in which a program of a user saves its state
    setting: str = ""  # the method or the codec of such a program
    predict: str = ""  # the data for `tutti predict`
    slow: str = ""  # options that make the ranks differ in speed while a journal is written
    server: str = ""  # options of `tutti registry`
    explain: str = ""  # options of `tutti explain`
    command: str = ""  # a shell command that writes the inputs of a report
    inputs: str = ""  # arguments of `tutti report`
    shows: list[str] = field(default_factory=list)  # texts that the report or the error message must contain


ITEMS = [Item(**row) for row in json.loads((CORPUS / "items.json").read_text())]


def release_of(version):
    """Returns the name of a version's directory: 0.5 for 0.5.0, and 0.5.1 for 0.5.1."""
    return version.removesuffix(".0")


def stored(*kinds):
    """Returns a marker that runs a test for each item of these kinds, in each release that has it."""
    return pytest.mark.parametrize(
        "release, item",
        [
            pytest.param(release, item, id=f"{release}/{item.name}")
            for release in RELEASES
            for item in ITEMS
            if item.kind in kinds and (CORPUS / release / item.name).exists()
        ],
    )


def copy_files(source, target):
    """Copies an item. Its stores become private again, since git does not keep permissions."""
    shutil.copytree(source, target, dirs_exist_ok=True, ignore=shutil.ignore_patterns(OUTCOME))
    for store in Path(target).rglob("members"):
        for path in (store, *store.rglob("*")):
            path.chmod(0o700 if path.is_dir() else 0o600)


def checksums_of(directory):
    """Returns the lines of sha256sum for the files of an item."""
    return [
        f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.relative_to(directory.parent)}"
        for path in sorted(directory.rglob("*"))
        if path.is_file()
    ]


def read_outcome(directory):
    return json.loads(gzip.decompress((directory / OUTCOME).read_bytes()))


def write_outcome(directory, outcome):
    """Nine digits identify a float32."""
    rounded = {
        key: [float(f"{value:.9g}") if isinstance(value, float) else value for value in values]
        for key, values in outcome.items()
    }
    (directory / OUTCOME).write_bytes(gzip.compress(json.dumps(rounded).encode(), mtime=0))
