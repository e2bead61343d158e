"""Tests `tutti feed` as its users see it."""

import os
from pathlib import Path

from programs import TUTTI, Background, assert_line


def test_a_job_is_killed_and_then_the_feed():
    name = f"test-{os.getpid()}"
    train = [TUTTI, "train", "--data", f"feed:{name}", "--model", 16]
    feed = Background(TUTTI, "feed", "--augment", "affine:shift=1", "--name", name, log="feed.log")
    first = Background(*train, "--epochs", 1000000, "--output-dir", "", log="first.log")
    feed.wait_for("feed.log", rf"process {first.pid} \(rank 0 of 1\) joined, and begins in epoch 1$")

    # These are more samples than the ring has. So a killed job that still counted would stop this one.
    second = Background(
        *train,
        "--global-batch-size",
        480,
        "--epochs",
        230,
        "--eval-interval",
        0,
        "--output-dir",
        "",
        log="second.log",
    )
    second.wait_for("second.log", "^training")
    first.kill()
    first.wait()
    feed.wait_for("feed.log", rf"process {first.pid} .* left after \d+ samples")
    second.finish(0)

    third = Background(*train, "--epochs", 1000000, "--output-dir", "run", log="third.log")
    third.wait_for("third.log", "^epoch")
    feed.kill()
    feed.wait()
    assert_line(
        r"stopped by the end of its feed after step \d+\. To continue, .* --resume run", third.finish(75)
    )
    assert Path("run/checkpoint.tutti").stat().st_size > 0
