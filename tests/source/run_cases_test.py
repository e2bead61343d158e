"""Tests what ctest shows when a Catch2 program fails. tests/support/failing_cases.cpp has the test cases."""

import shlex
import sys

import pytest
from programs import ANY_FAILURE, BUILD, ROOT, assert_line, run


def run_cases(name, status=ANY_FAILURE, before="passes"):
    program = BUILD / "tests/support/failing_cases"
    script = ROOT / "tests/support/run_cases.py"
    return run(sys.executable, script, 900, program, f"{before},{name}", status=status)


def test_a_successful_program_shows_only_its_summary():
    output = run_cases("has the whole time limit", status=0)
    assert_line(r"^All tests passed \(2 assertions in 2 test cases\)", output)
    assert "an expected warning" not in output and "\x1e" not in output


def test_a_failure_shows_only_its_own_log_and_a_command_that_repeats_it():
    output = run_cases("*fails*")
    assert_line(r'^==== Test case "--fails, with \[special\] characters" failed', output)
    assert "the log of value 2" in output and "CHECK( value != 2 )" in output
    for unwanted in ("value 1", "value 3", "an expected warning", "an unfinished line", "\x1e"):
        assert unwanted not in output
    command = output.partition("To run it again: ")[2].splitlines()[0]
    assert "the log of value 3" in run(*shlex.split(command), status=ANY_FAILURE)


@pytest.mark.parametrize(
    "name, outcome",
    [
        ("throws", "failed"),
        ("aborts", "failed"),
        ("is killed", "was ended by signal 9"),
        ("exits", "ended the program with exit status 0"),
        ("hangs", "did not finish within 900 s"),
    ],
)
def test_every_kind_of_failure_names_its_test_case(name, outcome):
    output = run_cases(name)
    assert_line(f'^==== Test case "{name}" {outcome}.*\nits own log$', output)
    assert "an expected warning" not in output


def test_all_logs_are_shown_if_the_program_fails_after_its_test_cases():
    assert "a data race" in run_cases("leaves a report of a sanitizer", status=66)


def test_a_filter_that_matches_nothing_is_a_failure():
    assert "No test cases matched" in run_cases("nothing", before="none")


def test_marking_the_test_cases_does_not_make_assertions_expensive():
    run_cases("only counts a successful assertion", status=0)
