"""Tests that scripts/lint finds faults, and looks for them in the right files, in a small project with
tutti's settings."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from programs import ROOT

PACKAGES = ("bridges/torch/python/tutti_torch", "tools/report/tutti_report")
FILES = {
    "CMakeLists.txt": """cmake_minimum_required(VERSION 4.4)
        project(small CXX)
        set(CMAKE_EXPORT_COMPILE_COMMANDS ON)
        add_library(small one.cpp two.cpp)
        file(GLOB more more/*.cpp src/*.cpp)
        target_sources(small PRIVATE ${more})""",
    "low.hpp": "#include <cstddef>\n",
    "high.hpp": '#include "low.hpp"\n',
    "one.cpp": '#include "high.hpp"\nstd::size_t one = 1;\n',
    "two.cpp": "int two = 2;\n",
    **{f"{package}/__init__.py": "" for package in PACKAGES},
}


def git(*arguments):
    subprocess.run(["git", "-c", "user.name=test", "-c", "user.email=test@localhost", *arguments], check=True)


def commit(files, are_old=False):
    """In this project, the old files are those of the first commit."""
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    git("add", "--all")
    git("commit", "--quiet", "--message", "A change", *["--amend"] * are_old)


def lint(*options, **environment):
    result = subprocess.run(
        ["scripts/lint", *options], env=os.environ | environment, capture_output=True, text=True
    )
    if "is not installed" in result.stderr:
        pytest.skip(result.stderr)
    assert result.returncode == ("FAILED" in result.stdout), result.stdout + result.stderr
    return result.stdout


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith(("GIT_", "LINT_"))]:
        monkeypatch.delenv(name)
    os.mkdir("scripts")
    for name in (
        "scripts/lint",
        "scripts/new_files.py",
        "scripts/tidy_runs.py",
        ".clang-format",
        ".clang-tidy",
        ".gitignore",
        "CMakePresets.json",
        "mypy.ini",
        "ruff.toml",
    ):
        shutil.copy(ROOT / name, name)
    git("init", "--quiet", "--initial-branch", "main")
    commit(FILES)


def test_each_tool_finds_its_fault():
    assert "FAILED" not in lint()
    Path("two.cpp").write_text("bool same(int x)  { return x == x; }\n")
    Path("notes.md").write_text("rec" + "ieve\n")
    Path("script").write_text("#!/bin/sh\nrm $1\n")
    Path("script.py").write_text("print( undefined)\n#" + " long" * 22 + "\n")
    for package in PACKAGES:
        Path(package, "untyped.py").write_text("def same(x):\n    return x\n")
    output = lint()
    for check in ("clang-format", "codespell", "shellcheck", "ruff format", "ruff check", "mypy"):
        assert f"FAILED: {check}" in output
    assert "FAILED: clang-tidy two.cpp" in output
    assert "Undefined name" in output and "Line too long (111 > 110)" in output
    assert output.count("[no-untyped-def]") == len(PACKAGES)


def test_python_is_formatted_before_it_is_checked():
    for name in ("stub.pyi", "script"):
        Path(name).write_text("#!/usr/bin/python3\nx =" + " " * 110 + "1\n")
    assert "FAILED" not in lint("--only", "ruff", "--fix")
    assert Path("stub.pyi").read_text() == Path("script").read_text() == "#!/usr/bin/python3\nx = 1\n"


def test_mypy_reads_pytorch_but_no_other_package(tmp_path_factory):
    installed = tmp_path_factory.mktemp("installed")
    for name, suffix in {"torch": "py", "torchft": "py", "matplotlib": "pyi", "other": "py"}.items():
        (installed / name).mkdir()
        (installed / name / "py.typed").touch()
        (installed / name / f"__init__.{suffix}").write_text("number: int\n")
        Path(PACKAGES[0], f"uses_{name}.py").write_text(f"import {name}\ntext: str = {name}.number\n")
    output = lint("--only", "mypy", PYTHONPATH=str(installed))
    assert "uses_torch.py:2: error: Incompatible types" in output and "Found 1 error" in output


def test_indirect_users_of_a_changed_header_are_compiled():
    Path("low.hpp").write_text("")
    assert "FAILED: compile one.cpp" in lint("--only", "compile")


def test_what_counts_as_changed():
    commit({"two.cpp": "std::size_t two = 2;\n"})
    commit({"notes.md": "The fault is no longer in the last commit.\n"})

    git("switch", "--quiet", "--create", "branch")
    commit({"one.cpp": "int one = 1;\n"})
    assert "1 checks passed, 0 failed" in lint("--only", "compile")
    assert "FAILED: compile two.cpp" in lint("--only", "compile", LINT_BASE="HEAD~3")
    assert "FAILED: compile two.cpp" in lint("--only", "compile", "--all")


def test_the_sources_that_have_changed_last_are_compiled():
    commit({"src/earlier.cpp": "", "src/later.cpp": ""}, are_old=True)
    for name in ("earlier", "later"):
        commit({f"src/{name}.cpp": f"std::size_t {name};\n"})
    assert re.findall("FAILED: (.*)", lint("--only", "compile", "--recent", "1")) == ["compile src/later.cpp"]


def test_a_source_outside_the_build_is_named():
    Path("three.cpp").write_text("int three = 3;\n")
    assert "does not build them here: three.cpp" in lint("--only", "compile")


def redundant(name):
    """Returns a function in which clang-tidy finds a fault."""
    return f"inline bool {name}(int x) {{ return x == x; }}\n"


def test_clang_tidy_checks_all_new_files_and_no_others():
    moved = redundant("moved") + "".join(f"int old_{number};\n" for number in range(20))
    commit({"moved.cpp": moved, "old.hpp": redundant("old")}, are_old=True)
    os.remove("moved.cpp")
    commit({"more/moved.cpp": moved})
    commit(
        {
            "more/moved.cpp": redundant("rewritten"),
            "more/source.cpp": '#include "../old.hpp"\n#include "of_new.hpp"\n' + redundant("source"),
            "more/of_new.hpp": redundant("of_new"),
            "of_old.hpp": redundant("of_old"),
            "two.cpp": '#include "of_old.hpp"\n' + redundant("two"),
            "more/of_old.hpp": redundant("unused_namesake"),
            "tests/not_built.cpp": redundant("not_built"),
        }
    )
    Path("more/uncommitted.cpp").write_text(redundant("uncommitted"))
    found = re.findall(r"^ *\d+ \| inline bool (\w+)", lint("--new"), re.MULTILINE)
    assert sorted(found) == ["not_built", "of_new", "of_old", "source", "uncommitted", "unused_namesake"]


def test_clang_tidy_repeats_a_run_unless_it_has_passed_with_the_same_inputs(tmp_path_factory):
    def lint_new():
        return lint("--new", XDG_CACHE_HOME=str(tmp_path_factory.getbasetemp() / "cache"))

    commit({"more/new.cpp": '#include "../high.hpp"\n#ifdef FAULT\n' + redundant("same") + "#endif\n"})
    assert "1 checks passed, 0 failed" in lint_new()
    assert "0 checks passed, 0 failed" in lint_new()
    Path("low.hpp").write_text("#define FAULT\n")
    for _ in range(2):
        assert "FAILED: clang-tidy more/new.cpp" in lint_new()


def test_new_python_needs_types_except_in_tests():
    untyped = "#!/usr/bin/python3\ndef same(x):\n    return x\n"
    commit({"old.py": untyped}, are_old=True)
    commit({"one/run": untyped, "two/run": "#!/usr/bin/python3\ntext: str = 1\n", "tests/new.py": untyped})
    errors = re.findall(r"^(\S+):\d+: error: .*\[(.*)\]$", lint("--only", "mypy"), re.MULTILINE)
    assert errors == [("one/run", "no-untyped-def"), ("two/run", "assignment")]
    Path("tests/new.py").write_text("print(undefined)\n")
    assert "tests/new.py:1:7: F821" in lint("--only", "ruff")


def test_a_shallow_clone_is_refused():
    commit({"more/new.cpp": redundant("same")})
    git("clone", "--quiet", "--depth=1", Path.cwd().as_uri(), "clone")
    result = subprocess.run(["clone/scripts/lint", "--new"], capture_output=True, text=True)
    assert result.returncode == 1 and "git fetch --unshallow" in result.stderr
