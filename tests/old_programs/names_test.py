"""Every command, option, variable and function that the last release has documented still exists."""

import re
from collections import defaultdict

import pytest
from programs import BUILD, CONFIG, TUTTI, run

from old_programs.last_release import BLOCKS, FILES, PYTHON_PACKAGE

pytestmark = pytest.mark.long("old-programs")


def listings(pattern):
    """Returns a marker that runs a test for each matching command whose output the pages show."""
    outputs = defaultdict(str)
    for block in BLOCKS:
        if match := re.match(rf"build/tutti ({pattern})", block.argument):
            outputs[match[1]] += block.text
    assert outputs, f"no page shows the output of '{pattern}'"
    cases = [pytest.param(command.split(), text, id=command) for command, text in outputs.items()]
    return pytest.mark.parametrize("arguments, old", cases)


def assert_all_in(names, text):
    assert names
    assert [name for name in names if not re.search(rf"(?<![\w-]){re.escape(name)}(?![\w-])", text)] == []


def entries_of(listing):
    """Maps the name of each method or codec to its text."""
    return {entry.split()[0]: entry for entry in re.split(r"(?m)^(?=[a-z])", listing) if entry.strip()}


@listings(r"\w+ --help")
def test_options_of_the_program(arguments, old):
    options = re.findall(r"(?m)^  (?:-\w, ?)?(--[a-z][a-z0-9_-]*)", old)
    assert_all_in([arguments[0], *options], run(TUTTI, *arguments))


@listings("train --list-(?:sync|codecs)")
def test_methods_and_codecs_with_their_options(arguments, old):
    today = entries_of(run(TUTTI, *arguments))
    for name, entry in entries_of(old).items():
        assert_all_in([name, *re.findall(r"(?m)^  ([a-z0-9-]+)=", entry)], today.get(name, ""))


@listings("info --list-variables")
def test_environment_variables(arguments, old):
    assert_all_in(re.findall(r"(?m)^  (TUTTI_\w+)", old), run(TUTTI, *arguments))


def test_c_functions():
    code = re.sub(r"//.*", "", FILES["include/tutti.h"].decode())
    symbols = run("nm", "--dynamic", "--defined-only", BUILD / "libtutti_c.so.2")
    assert_all_in(re.findall(r"(?m)^\w[\w *]* (tutti_\w+)\(", code), symbols)


@pytest.mark.skipif(not CONFIG.torch_python, reason="needs a build with PyTorch")
def test_python_names():
    exported = re.search(r"(?s)__all__ = \[(.*?)\]", FILES[PYTHON_PACKAGE].decode())[1]
    imports = "from tutti_torch import " + ", ".join(re.findall(r'"(\w+)"', exported))
    run(CONFIG.torch_python, "-B", "-c", imports, env={"PYTHONPATH": BUILD / "python"})
