#!/usr/bin/env python3
"""Kills ranks of a training on GPUs at random moments, and resumes it each time.

It must end with the hash of an undisturbed run.

Usage: kills.py TUTTI RANKS KILLS STEPS [options of tutti train]
STEPS must be so many that the run outlasts all kills.
Each attempt runs for an epoch of 23 steps and up to 30 ms more.
"""

import random
import signal
import sys
import tempfile
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "support"))
from jobs import SAME_COMMAND, Job, first_steps, hash_in


def main(program, ranks, kills, steps, *options):
    ranks = int(ranks)
    train = [
        str(Path(program).resolve()),
        *"train --device cuda --model 16".split(),
        *("--steps", steps, "--log-interval", "1"),
        *options,
    ]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)

        def attempt(*arguments):
            return Job(folder / "log").start_ranks([*train, *arguments], [folder] * ranks)

        with attempt("--output-dir", "") as job:
            assert job.wait() == [0] * ranks, job.log
            expected = hash_in(job.log)
        resumed_at = []
        for _ in range(int(kills)):
            with attempt(*SAME_COMMAND) as job:
                job.wait_for("^epoch")
                time.sleep(random.uniform(0, 0.03))  # chooses the moment of the kill
                victim = random.randrange(ranks)
                job.kill(victim)
                assert job.wait() == [-signal.SIGKILL if rank == victim else 1 for rank in range(ranks)], (
                    job.log
                )
                resumed_at += first_steps(job.log)
        with attempt(*SAME_COMMAND) as job:
            assert job.wait() == [0] * ranks, job.log
            resumed_at += first_steps(job.log)
            found = hash_in(job.log)
    print(
        f"{kills} kills; the attempts began after the steps {resumed_at}; hash {found}, "
        f"undisturbed {expected}"
    )
    assert resumed_at == sorted(set(resumed_at)), "an attempt has lost its steps"
    assert found == expected, "the hashes differ"


if __name__ == "__main__":
    if len(sys.argv) < 5:
        sys.exit(__doc__)
    main(*sys.argv[1:])
