"""Runs the source of the GPU kernels in the emulator, and compares their results with those of the
CPU loops, bit by bit."""

import pytest
from programs import BUILD, CONFIG, assert_lines, run

LIMIT = 1800 * CONFIG.slowdown


@pytest.mark.timeout(LIMIT + 20)
def test_the_kernels_on_a_fake_device():
    output = run(BUILD / "tests/gpu/gpu_selftest_with_fake_devices", "cuda", 20000, timeout=LIMIT)
    assert_lines(
        output,
        once=[
            "^fake device 0 against [A-Z0-9_]+ loops$",
            r"^  codec int8 +\d+ cases  good$",
            r"^\d+ cases in .* s: all good$",
        ],
    )
