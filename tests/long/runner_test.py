"""Tests the runner of the long tier on a project with fake parts, and that the real long tests are divided
into the parts."""

import json
import re
import shutil
import signal
import sys
from pathlib import Path

import pytest
from parts import PARTS
from programs import CONFIG, ROOT, Background, assert_line, processes_in, run, text_of

HEAD = """
import pathlib, subprocess, pytest
def note(word):
    with open("build/ran", "a") as file:
        print(word, file=file)
def hang():
    # timeout starts another process group.
    subprocess.run(["timeout", "600", "sh", "-c", "echo yes > build/hangs; exec sleep 600"])
"""
PASSES = """
@pytest.mark.long("one")
def test_one(): note("one")
@pytest.mark.scales("two")
def test_two(): note("two")
def test_normal(): note("normal")
"""
HANGS_ONCE = """
@pytest.mark.long("two")
def test_hangs_once():
    pathlib.Path("build/hangs").exists() or hang()
    note("resumed")
"""
RUNNER = [sys.executable, "-B", "tests/long/runner.py"]


def commit():
    run("git", "add", "-A")
    run("git", "-c", "user.name=test", "-c", "user.email=test@localhost", "commit", "-qm", "A change")
    return run("git", "rev-parse", "--short=12", "HEAD").strip()


def create_project(tests):
    """Returns its commit."""
    ignored = shutil.ignore_patterns("*_test.py", "__pycache__")
    shutil.copytree(ROOT / "tests/long", "tests/long", ignore=ignored)
    Path(".ci").mkdir()
    with open("tests/long/parts.py", "a") as file:
        file.write('PARTS = {"one": "the first", "two": "the second", "torch": "the third"}\n')
    Path("tests/conftest.py").write_text('pytest_plugins = ["tiers"]\n')
    Path("tests/fake_test.py").write_text(HEAD + tests)
    Path("pytest.ini").write_text("[pytest]\npythonpath = tests/long\naddopts = -p no:cacheprovider\n")
    Path(".gitignore").write_text("/build\n/log\n")
    Path("build/tests").mkdir(parents=True)
    Path("build/tests/config.json").write_text(json.dumps({"python": sys.executable, "torch_python": ""}))
    run("git", "init", "-q")
    return commit()


def record_of(part):
    """Returns the latest result, its commit, and the latest commit that has passed."""
    words = re.search(rf"^{part} .*", text_of(".ci/record.txt"), re.MULTILINE)[0].split()
    return words[1], words[2], words[4]


def interrupt(part):
    job = Background(*RUNNER, part)
    job.wait_for("build/hangs")
    job.send_signal(signal.SIGTERM)
    job.finish(75)
    assert not processes_in(".")


def test_parts_take_turns_and_a_skipped_one_blocks_none():
    first = create_project(PASSES)
    for status in (0, 0, 77, 0):
        run(*RUNNER, status=status)
    assert text_of("build/ran").split() == ["one", "two", "one"]
    # The record itself does not make the tree dirty.
    assert record_of("one") == record_of("two") == ("passed", first, first)
    assert record_of("torch") == ("skipped", first, "-")
    assert_line(f"^two +passed +{first} .* the second$", run(*RUNNER, "--list"))


def test_a_module_that_is_skipped_as_a_whole_spoils_only_its_own_part():
    create_project(PASSES)
    Path("tests/needy_test.py").write_text(
        'import pytest\npytest.importorskip("absent")\n@pytest.mark.long("one")\ndef test_it(): pass\n'
    )
    run(*RUNNER, "one", status=77)
    run(*RUNNER, "two")
    assert (record_of("one")[0], record_of("two")[0]) == ("skipped", "passed")


@pytest.mark.parametrize(
    "body, status, result",
    [
        ("assert False", 1, "failed"),
        ("pytest.skip()", 77, "skipped"),
        ("(", 1, "failed"),
        ("import os; os._exit(3)", 1, "failed"),
    ],
)
def test_one_test_spoils_its_part_but_not_the_earlier_pass(body, status, result):
    first = create_project(PASSES)
    run(*RUNNER, "one")
    Path("tests/more_test.py").write_text(
        f'import pytest\n@pytest.mark.long("one")\ndef test_more(): {body}\n'
    )
    run(*RUNNER, "one", status=status, env={"PYTEST_ADDOPTS": "-k test_one"})
    assert record_of("one") == (result, f"{first}+dirty", first)


def test_a_part_without_tests_fails():
    create_project("")
    assert "pytest has ended with status 5" in run(*RUNNER, "one", status=1)


@pytest.mark.parametrize("changes_source, expected", [(False, ["two", "resumed"]), (True, ["two", "one"])])
def test_an_unfinished_part_continues_on_the_same_source(changes_source, expected):
    first = create_project(PASSES + HANGS_ONCE)
    interrupt("two")
    assert record_of("two") == ("unfinished", first, "-")
    if changes_source:
        Path("source").touch()
    commit()
    run(*RUNNER)
    assert text_of("build/ran").split() == expected
    run(*RUNNER, "two")
    assert text_of("build/ran").split()[2:] == ["two", "resumed"]


def test_a_failure_counts_although_the_part_was_interrupted():
    create_project('@pytest.mark.long("two")\ndef test_fails(): assert False\n' + HANGS_ONCE)
    job = Background(*RUNNER, "two")
    job.wait_for("build/hangs")
    job.send_signal(signal.SIGINT)
    job.finish(1)


def test_a_test_that_never_fits_into_the_limit_fails_in_the_end():
    create_project('@pytest.mark.long("one")\ndef test_hangs(): hang()\n')
    outputs = [run(*RUNNER, "--minutes", 0.01, status=status) for status in (75, 75, 1)]
    assert "no test was completed in 3 runs" in outputs[-1]


@pytest.mark.parametrize(
    "markers, error",
    [
        (["long"], "must name a part"),
        (['long("three")'], "must name a part"),
        (['long("one")', 'scales("two")'], "belongs to several parts: one, two"),
    ],
)
def test_a_long_test_must_belong_to_one_part(markers, error):
    create_project("".join(f"@pytest.mark.{marker}\n" for marker in markers) + "def test_wrong(): pass\n")
    assert error in run(sys.executable, "-B", "-m", "pytest", "tests", status=4)


def test_the_normal_tier_leaves_out_long_tests():
    create_project(PASSES)
    run(sys.executable, "-B", "-m", "pytest", "tests")
    assert text_of("build/ran").split() == ["two", "normal"]


@pytest.mark.skipif(not CONFIG.has_program, reason="the build has only the core")
def test_all_long_tests_are_collected_and_every_part_has_some():
    """Collecting fails unless each long test has exactly one part.

    Those of tests/torch are collected by the normal tier.
    """
    run(
        sys.executable,
        "-B",
        "-m",
        "pytest",
        "--long=all",
        "--collect-only",
        "-qq",
        "--ignore=tests/torch",
        cwd=ROOT,
    )
    for file in (ROOT / "tests").rglob("*_test.py"):
        if file.name != Path(__file__).name:
            named = set(re.findall(r'mark\.(?:long|scales)\("([\w-]+)"\)', file.read_text()))
            assert all(part.startswith("torch") == (file.parent.name == "torch") for part in named), (
                f"the runner would not find {file}"
            )
    texts = "".join(file.read_text() for file in (ROOT / "tests").rglob("*_test.py"))
    assert [part for part in PARTS if f'("{part}")' not in texts] == []
