"""Runs gpu_selftest, which compares SIMD loops and kernels with scalar loops, and looks for data
races in the kernels."""

import pytest
from programs import BUILD, CONFIG, ROOT, assert_lines, run

SELFTEST = BUILD / "tests/gpu/gpu_selftest"
ALL_GOOD = r"^\d+ cases in .* s: all good$"
LIMIT = 120 * CONFIG.slowdown
pytestmark = pytest.mark.timeout(2 * LIMIT)
without_sanitizer = pytest.mark.skipif(CONFIG.slowdown > 1, reason="simt_races has a sanitizer of its own")


def test_the_loops_of_all_instruction_sets():
    if CONFIG.simd_only:
        assert_lines(
            run(SELFTEST, "cpu", 5000, status=1),
            once=[f"this build has only {CONFIG.simd_only} loops to compare"],
        )
    else:
        assert_lines(run(SELFTEST, "cpu", 5000, timeout=LIMIT), once=[ALL_GOOD])


def test_usage():
    assert_lines(run(SELFTEST, "gpu", status=1), once=["^usage: gpu_selftest "])


def find_races(kernels, status):
    return run(
        BUILD / "tests/gpu/simt/simt_races",
        kernels,
        status=status,
        env={"TSAN_OPTIONS": "exitcode=66 halt_on_error=0"},
        timeout=240,
    )


@without_sanitizer
def test_the_kernels_have_no_race():
    assert "ran to the end" in find_races("kernels", status=0)


@without_sanitizer
def test_both_lines_of_a_planted_race_are_named():
    lines = (ROOT / "tests/gpu/simt/toys.hpp").read_text().splitlines()
    planted = [number for number, line in enumerate(lines, 1) if "// the planted race: its " in line]
    assert len(planted) == 2
    assert_lines(find_races("planted", status=66), some=[f"#0 .*toys.hpp:{number}" for number in planted])
