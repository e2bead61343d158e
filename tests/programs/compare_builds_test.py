"""Tests benchmarks/collectives/compare-builds with known times and with the real program."""

import re
from pathlib import Path

import pytest
from programs import BENCHMARKS, BUILD, assert_line, run, write_program

pytestmark = pytest.mark.mpi
COMPARE = BENCHMARKS / "collectives/compare-builds"
SHORT = [COMPARE, "--ranks", 1, "--rounds", 3]


def fake_builds(old_times, new_times):
    """Each call of a program prints its next time."""
    for folder, times in ("old", old_times), ("new", new_times):
        write_program(
            f"{folder}/tutti",
            f"""
            [[ " private symmetric " == *" $5 "* ]] || {{ echo "--buffer $5 is unknown"; exit 1; }}
            [ -z "${{TUTTI_TUNING_FILE:-}}" ] || {{ echo "a setting is in the environment"; exit 1; }}
            times=({times})
            echo >>{folder}/calls
            mapfile calls <{folder}/calls
            printf 'bytes,count,median_us\\n4,1,%s\\n' "${{times[(${{#calls[@]}} - 1) % ${{#times[@]}}]}}"
            """,
        )


def test_equal_builds():
    fake_builds("10", "10")
    output = run(*SHORT, "old", "new")
    assert_line("^no difference", output)
    assert_line(r"^ +4 +10\.00 +10\.00 +10\.00 +1\.000 +0\.0%$", output)


@pytest.mark.parametrize(
    "old, new, status, line",
    [
        (
            "10",
            "12",
            1,
            r"^ +4 +10\.00 +12\.00 +10\.00 +1\.200 +0\.0%  slower, also in a second measurement: 1\.200$",
        ),
        ("12", "10", 0, "^no difference"),
        ("10", "12 12 12 10 10 10", 0, r"not slower in a second measurement: 1\.000$"),
        # The first call is for the estimate.
        # Then the two old runs of a round take 12 and 10, so the spread is 2.
        ("10 12", "13", 0, "^no difference"),
        ("10 12", "15", 1, "^slower: .* at 1 of"),
    ],
)
def test_verdict(old, new, status, line):
    fake_builds(old, new)
    assert_line(line, run(*SHORT, "--memory", "private", "old", "new", status=status))


@pytest.mark.parametrize(
    "line, arguments",
    [
        ("there is no program nowhere/tutti", "old nowhere"),
        ("found 1$", "old"),
        ("unknown option '--rank'", "--rank 1 old new"),
        ("more than --minutes -1", "--minutes -1 old new"),
    ],
)
def test_wrong_arguments(line, arguments):
    fake_builds("10", "10")
    assert_line(line, run(*SHORT, *arguments.split(), status=2))


def test_a_program_that_fails():
    fake_builds("10", "10")
    with Path("new/tutti").open("a") as program:
        program.write("echo no memory; exit 1\n")
    assert_line("^no memory$", run(*SHORT, "old", "new", status=2))


@pytest.mark.long("programs")
def test_real_program_has_a_row_for_each_case():
    output = run(
        COMPARE,
        *("--ranks", "1 2", "--max-bytes", 16, "--rounds", 1, "--iterations", 1),
        BUILD,
        BUILD,
        status=(0, 1),
    )
    assert len(re.findall(r"^ +(4|16)( +[0-9.]+){4} +[0-9.]+%", output, re.MULTILINE)) == 8
