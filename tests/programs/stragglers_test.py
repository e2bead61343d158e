"""Tests when `tutti train --sync auto` lets a slow rank skip steps."""

import pytest
from jobs import train
from programs import run

# The difference between the ranks is far larger than the noise of a busy machine.
SLOW_RANK = ("--stragglers", "1ms:persistent=1x60", "--steps", 48, "--eval-interval", 0)


@pytest.mark.parametrize(("options", "skips"), [("", True), ("--data-partition by-label:5", False)])
def test_a_slow_rank_skips_steps_only_if_it_has_no_data_of_its_own(tmp_path, options, skips):
    log = run(*train("--ranks", 2, "--sync", "auto", *SLOW_RANK, *options.split(), "--output-dir", tmp_path))
    assert ("pace=auto" in log) == skips, log
    assert log.count("auto:pace=on would let it skip steps") == (not skips), log
