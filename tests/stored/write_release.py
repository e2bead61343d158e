"""Adds the items that the release of this build lacks. It never touches an item that exists.

pytest runs this file only if the command names it; see README.md.
"""

import os
import shutil
import sys
from pathlib import Path

import pytest
from programs import BUILD, CONFIG, ROOT

from stored import kinds
from stored.corpus import CHECKSUMS, CORPUS, ITEMS, checksums_of, release_of, write_outcome
from stored.outcome import assert_same_outcome

RELEASE = CORPUS / release_of(CONFIG.version)
MISSING = [item for item in ITEMS if not (RELEASE / item.name).exists()]

os.environ["OMP_NUM_THREADS"] = "1"
sys.path[:0] = [str(BUILD / "python"), str(ROOT / "tests/torch")]


@pytest.mark.parametrize("item", MISSING, ids=lambda item: item.name)
def test_add(item, tmp_path, monkeypatch):
    files = tmp_path / "files"
    files.mkdir()
    kinds.write(item, files)
    for file in filter(Path.is_file, files.rglob("*")):
        for path in (tmp_path, ROOT, BUILD):
            assert os.fsencode(path) not in file.read_bytes(), f"{file} names a directory of this machine"

    # The tests of later releases do not have the configuration of this run, such as its default secret.
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "other-config"))
    outcome = kinds.read(item, files, tmp_path / "first")
    # An outcome that differs from run to run would make the tests fail at random.
    assert_same_outcome(kinds.read(item, files, tmp_path / "second"), outcome, item.tolerance / 10)
    write_outcome(files, outcome)

    added = shutil.copytree(files, RELEASE / item.name)
    with open(RELEASE / CHECKSUMS, "a") as checksums:
        print(*checksums_of(added), sep="\n", file=checksums)
