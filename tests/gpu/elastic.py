#!/usr/bin/env python3
"""Kills a member of an elastic run on GPUs, and lets another process join.

The model must be as accurate as that of an undisturbed run on the CPU.

Usage: elastic.py TUTTI GPUS EPOCHS [options of tutti train]
GPUS is a list as in CUDA_VISIBLE_DEVICES. There is a member for each GPU, and at least three.
The run takes at least EPOCHS before the kill, before the join, and after the join.
"""

import re
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "support"))
from jobs import Job, accuracy_in, saved_step, wait_for


def main(program, gpus, epochs, *options):
    gpus = gpus.split(",")
    members = max(3, len(gpus))
    train = [
        str(Path(program).resolve()),
        *"train --model 16 --lr 0.03 --lr-schedule constant --log-interval 1".split(),
        *options,
    ]
    elastic = [*train, *"--device cuda --elastic --output-dir run --steps 1000000 --stragglers 2ms".split()]
    with tempfile.TemporaryDirectory() as name, Job(Path(name, "log")) as job:

        def add(number):
            job.start(elastic, Path(name), {"CUDA_VISIBLE_DEVICES": gpus[number % len(gpus)]})

        def train_with(ranks):
            journal = Path(name, "run/journal.jsonl")

            def has_formed():
                sizes = re.findall(r'"event":"generation".*"ranks":(\d+),', journal.read_text())
                return sizes[-1:] == [str(ranks)]

            job.wait_for("^epoch")
            wait_for(has_formed, f"generation of {ranks} ranks")
            job.wait_for("^epoch", job.log.count("\nepoch") + int(epochs))

        for number in range(members):
            add(number)
        train_with(members)
        job.kill(0)
        train_with(members - 1)
        add(0)
        train_with(members)
        job.send(signal.SIGUSR1, 1)
        assert job.wait() == [-signal.SIGKILL] + [75] * members, job.log
        assert "through host memory" not in job.log, job.log
        steps = saved_step(Path(name, "run"))
        found = accuracy_in(job.log)
    on_cpu = [*train, "--ranks", str(members), "--steps", str(steps), "--output-dir", ""]
    expected = accuracy_in(subprocess.check_output(on_cpu, text=True))
    print(f"a kill and a join in {steps} steps; accuracy {found} %, undisturbed on the CPU {expected} %")
    assert found > max(85, expected - 3), "the model is worse"


if __name__ == "__main__":
    if len(sys.argv) < 4:
        sys.exit(__doc__)
    main(*sys.argv[1:])
