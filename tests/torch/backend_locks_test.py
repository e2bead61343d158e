"""Lets Clang check that the backend holds its mutexes where the annotations demand it."""
import pathlib
import re
import shutil
import subprocess

import pytest

FOLDER = pathlib.Path(__file__).resolve().parents[2] / "bridges/torch"
WITH_LOCKS = ("call_queue.cpp", "group.cpp", "interruptible_wait.cpp", "membership.cpp")
needs_clang = pytest.mark.skipif(not shutil.which("clang++"), reason="clang++ is not installed")


def analyze(source):
    command = ["clang++", "-std=c++20", "-fsyntax-only", "-Wthread-safety", "-Werror=thread-safety", f"-I{FOLDER}",
               f"-I{FOLDER.parent.parent / 'include'}", "-xc++", "-"]
    return subprocess.run(command, input=source, text=True, capture_output=True, timeout=120, check=False)


def all_sources():
    return "".join((FOLDER / name).read_text() for name in WITH_LOCKS)


@needs_clang
def test_locks_are_held():
    result = analyze(all_sources())
    assert result.returncode == 0, result.stderr


@needs_clang
def test_missing_lock_is_found():
    result = analyze(all_sources().replace("const Lock lock(mutex_);", "", 1))
    assert result.returncode != 0 and "requires holding mutex" in result.stderr


def test_no_lock_escapes_the_analysis():
    checked = {"mutex", *(pathlib.Path(name).stem for name in WITH_LOCKS)}
    for file in FOLDER.glob("*.?pp"):
        text = re.sub(r".*// inherited from c10d::Work", "", file.read_text())  # PyTorch's mutex has no annotations
        assert file.stem in checked or not re.search(r"\b(Mutex|Lock)\b", text), f"add {file.name} to WITH_LOCKS"
        assert file.stem == "mutex" or not re.search(r"std::\w*(mutex|_lock|lock_guard)\b", text), f"use mutex.hpp in {file.name}"
