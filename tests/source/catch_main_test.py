"""Tests the main function of the Catch2 programs. tests/support/failing_cases.cpp has the test cases."""

import re

import pytest
from programs import ANY_FAILURE, BUILD, CONFIG, ROOT, assert_line, run
from parts import SKIPPED_STATUS

PROGRAM = BUILD / "tests/support/failing_cases"


def run_cases(name, status=ANY_FAILURE, before="passes", **variables):
    return run(PROGRAM, f"{before},{name}", status=status, env={"TUTTI_TEST_CASE_SECONDS": 900, **variables})


def repeat(output, status=ANY_FAILURE):
    return run("sh", "-c", re.search("To run it again: (.*)", output)[1], status=status)


@pytest.fixture
def virtual_time():
    if "NOTICE" in (output := run(PROGRAM, "passes")):
        pytest.skip(output.splitlines()[0])


def test_a_successful_program_shows_only_its_summary():
    output = run_cases("has the whole time limit,runs in real time", status=0)
    assert_line(r"^All tests passed \(4 passed, 0 failed, 0 skipped\)", output)
    assert "an expected warning" not in output


def test_a_failure_shows_only_its_own_log_and_a_command_that_repeats_it():
    output = run_cases("*special*")
    assert_line(r'^==== Test case "--fails, with \[special\] characters" failed with the seed 1', output)
    assert "the log of value 2" in output and "CHECK( value != 2 )" in output
    assert "an expected warning" not in output and "an unfinished line" not in output
    assert "CHECK( value != 2 )" in repeat(output)


def test_the_command_repeats_the_seed_and_the_schedule():
    output = run_cases("fails for one seed", TUTTI_TEST_STALL=0.2)
    assert "(5 passed, 1 failed, 0 skipped)" in output and "TUTTI_TEST_STALL=0.2" in output
    again = repeat(output)
    assert re.findall("the log of seed .", again) == ["the log of seed 4"]
    assert re.findall("The seed .*", again) == re.findall("The seed .*", output)


@pytest.mark.parametrize(
    "name, outcome",
    [
        ("throws", "failed"),
        ("skips too late", "failed"),
        ("aborts", "was ended by signal 6"),
        ("is killed", "was ended by signal 9"),
        ("exits", "ended the program with exit status 0"),
        ("hangs", "did not finish within 900 s"),
    ],
)
def test_every_kind_of_failure_names_its_test_case_and_the_others_still_run(name, outcome):
    output = run_cases(f"{name},runs in real time")
    assert_line(f'^==== Test case "{name}" {outcome}.*\n((Filters|Randomness).*\n)*its own log$', output)
    assert "(2 passed, 1 failed, 0 skipped)" in output and "an expected warning" not in output


def test_a_report_of_a_sanitizer_fails_its_test_case():
    output = run_cases("leaves a report of a sanitizer")
    assert "a data race" in output and "exit status 66" in output


def test_a_failure_counts_if_the_caller_ignores_the_end_of_children():
    assert "1 failed" in run("bash", "-c", 'trap "" CHLD; exec "$0" passes,throws', PROGRAM, status=1)


def test_a_filter_that_matches_nothing_is_a_failure():
    assert "No test cases matched" in run_cases("nothing", before="none")


def test_a_missing_feature_is_reported_as_skipped():
    output = run_cases("lacks a feature", status=0)
    assert_line("^SKIPPED lacks a feature: there is no such device$", output)
    assert "(1 passed, 0 failed, 1 skipped)" in output
    run(PROGRAM, "lacks a feature", status=SKIPPED_STATUS)


def test_a_deadlock_in_virtual_time_shows_the_stack_of_each_thread(virtual_time):
    output = run_cases("deadlocks")
    assert "The test hangs" in output
    assert re.findall(r"^Thread (\d+):", output, re.MULTILINE) == ["1", "0"]
    assert_line("^  pthread_join", output)


def test_a_child_process_in_virtual_time_is_refused(virtual_time):
    assert "give it the tag [real-time]" in run_cases("starts a process")


def test_the_tests_fall_back_to_real_time_if_the_clock_is_not_simulated(virtual_time, folder):
    """This library stands for a C++ library that reads the clock in a way that the tests do not replace."""
    assert "(2 passed, 0 failed, 0 skipped)" in run_cases("needs virtual time", status=0)
    (folder / "wait.cpp").write_text(
        "#include <chrono>\n#include <sys/syscall.h>\n#include <unistd.h>\n"
        "std::chrono::steady_clock::time_point std::chrono::steady_clock::now() noexcept {\n"
        "  timespec time;\n"
        "  syscall(SYS_clock_gettime, CLOCK_MONOTONIC, &time);\n"
        "  return time_point(seconds(time.tv_sec) + nanoseconds(time.tv_nsec));\n"
        "}\n"
    )
    run(CONFIG.cxx, "-shared", "-fPIC", "wait.cpp", "-o", "wait.so")
    output = run_cases("needs virtual time", status=0, LD_PRELOAD=folder / "wait.so")
    assert_line("^NOTICE: the tests run in real time instead of virtual time", output)
    assert_line("^SKIPPED needs virtual time: it needs virtual time", output)


def test_no_comparison_of_the_tests_lets_nan_pass():
    """std::max(worst, NaN) returns `worst`, so the largest error must come from support/difference.hpp."""
    pattern = re.compile(r"(\w+) =\s+std::max\(\{?\1,(?![^;]*_difference\()[^;]*\babs\(")
    sources = [path for path in (ROOT / "tests").rglob("*.[ch]pp") if pattern.search(path.read_text())]
    assert sources == []
