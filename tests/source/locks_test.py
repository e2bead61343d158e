"""Lets Clang check that the progress engine holds its locks where the annotations demand it."""
import shutil
import subprocess
from pathlib import Path

import pytest

SOURCE = Path(__file__).resolve().parents[2]
pytestmark = pytest.mark.skipif(not shutil.which("clang++"), reason="clang++ is not installed")


def analyze(code):
    command = ["clang++", "-std=c++20", "-fsyntax-only", "-Werror=thread-safety", f"-I{SOURCE}/include", f"-I{SOURCE}/src/core", "-xc++", "-"]
    return subprocess.run(command, input=code, text=True, capture_output=True, timeout=120, check=False)


def annotated_code():
    files = [file for file in sorted((SOURCE / "src/core").rglob("*.cpp")) if "base::Lock" in file.read_text()]
    assert any(file.name == "progress_engine.cpp" for file in files)
    return "".join(file.read_text() for file in files)


def test_locks_are_held():
    result = analyze(annotated_code())
    assert result.returncode == 0, result.stderr


def test_a_missing_lock_is_found():
    assert "requires holding mutex" in analyze(annotated_code().replace("const base::Lock lock(mutex_);", "")).stderr
