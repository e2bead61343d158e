"""Takes the pages, examples and headers of the last release out of git."""

import io
import re
import subprocess
import tarfile
from typing import NamedTuple

import pytest
from programs import ROOT

COMMIT = "ee0df37ae0e5c7a1b2e65da60b97b2afa6680d99"  # 0.5.0; the last step of each release updates this
PYTHON_PACKAGE = "bridges/torch/python/tutti_torch/__init__.py"


class Block(NamedTuple):
    """A code block of a page. tests/docs/pages_test.sh explains what the argument means."""

    page: str
    line: int
    language: str
    argument: str
    text: str


def read_files():
    paths = ["README.md", "docs", "examples", "include", PYTHON_PACKAGE]
    result = subprocess.run(["git", "archive", COMMIT, *paths], cwd=ROOT, capture_output=True)
    if result.returncode != 0:
        pytest.skip(f"needs a clone that has the commit {COMMIT[:8]}", allow_module_level=True)
    with tarfile.open(fileobj=io.BytesIO(result.stdout)) as archive:
        return {member.name: archive.extractfile(member).read() for member in archive if member.isfile()}


def blocks_of(page):
    text = FILES[page].decode()
    for match in re.finditer(r"^```(\w+) ?(.*)\n((?:.*\n)*?)```$", text, re.MULTILINE):
        yield Block(page, text.count("\n", 0, match.start()) + 1, *match.groups())


FILES = read_files()
BLOCKS = [block for page in FILES if re.fullmatch(r"(README|docs/.*)\.md", page) for block in blocks_of(page)]
