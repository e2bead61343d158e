"""Kills 50 ranks under each launcher that restarts jobs; every third one is rank 0.

Each run must end with the hash of an undisturbed one, and each attempt must continue from the newest step
that was saved.
"""

import os
import random
import re
import shutil
import signal
import subprocess
import time
from pathlib import Path

import pytest
from jobs import SAME_COMMAND, Job, first_steps, hash_in, ranks_in, saved_step, train, wait_for
from programs import ROOT, RUN_MPI

pytestmark = pytest.mark.long("launchers")
RANKS = 3
KILLS_IN_A_RUN = 10
# With the first two, survivors can save all state. The others continue from a checkpoint by time.
SETTINGS = [
    [],
    ["--optimizer", "adam", "--checkpoint-interval", "1"],
    ["--codec", "topk", "--checkpoint-seconds", "0.1"],
    ["--sync", "local", "--checkpoint-seconds", "0.1"],
    ["--layout", "pipeline:stages=3", "--checkpoint-seconds", "0.1"],
]


def kill_ranks(folder, launch):
    """`launch` returns the command that runs `tutti train` with some options in the folder run, and
    restarts it."""
    chance = random.Random(42)
    kills = 0
    for number, setting in enumerate(SETTINGS):
        options = ["--model", "16,16", "--steps", "800", "--eval-interval", "0", *setting]
        expected = hash_in(
            subprocess.check_output(train(*options, "--ranks", RANKS, "--output-dir", ""), text=True)
        )
        work = folder / str(number)
        newest = [0]
        with Job(folder / f"log-{number}").start(launch([*options, "--stragglers", "10ms"]), work) as job:
            try:
                for attempt in range(1, KILLS_IN_A_RUN + 1):
                    wait_for(
                        lambda job=job, attempt=attempt: len(first_steps(job.log)) == attempt,
                        f"attempt {attempt}",
                    )
                    ranks = ranks_in(work)
                    time.sleep(chance.uniform(0, 0.4))  # any moment will do
                    os.kill(ranks[0 if kills % 3 == 0 else chance.randrange(1, RANKS)], signal.SIGKILL)
                    kills += 1
                    wait_for(
                        lambda ranks=ranks: (
                            not any(Path(f"/proc/{id}/cwd").exists() for id in ranks.values())
                        ),
                        "end of the ranks",
                    )
                    newest.append(saved_step(work / "run"))
                assert job.wait() == [0]
            except BaseException:
                print(job.log)
                raise
            finally:
                for process in ranks_in(work).values():
                    os.kill(process, signal.SIGKILL)
            rescues = len(re.findall("failed after step .*continue with", job.log))
            print(
                f"{' '.join(setting)}: attempts began after steps {first_steps(job.log)}; "
                f"{rescues} saves by survivors; hash {expected}"
            )
            assert first_steps(job.log) == newest and newest[-1] > 0, job.log
            assert hash_in(job.log) == expected, job.log


@pytest.mark.skipif(not shutil.which("torchrun"), reason="needs PyTorch")
def test_torchrun(tmp_path):
    launcher = [
        "torchrun",
        "--standalone",
        f"--nproc-per-node={RANKS}",
        f"--max-restarts={KILLS_IN_A_RUN}",
        "--no-python",
    ]
    kill_ranks(tmp_path, lambda options: [*launcher, *train(*SAME_COMMAND, *options)])


@pytest.mark.mpi
def test_run_mpi(tmp_path):
    kill_ranks(
        tmp_path,
        lambda options: [
            RUN_MPI,
            "--restart",
            str(KILLS_IN_A_RUN),
            str(RANKS),
            *train(*SAME_COMMAND, *options),
        ],
    )


@pytest.mark.long("slurm")
def test_slurm(tmp_path, slurm, monkeypatch):
    monkeypatch.setenv("RESTARTS", str(KILLS_IN_A_RUN))
    # The job appends its output to the file that sbatch itself writes to.
    sbatch = [
        "sh",
        "-c",
        'exec sbatch --wait --output "$(readlink /proc/$$/fd/1)" "$@"',
        "sh",
        f"--ntasks-per-node={RANKS}",
    ]
    kill_ranks(
        tmp_path, lambda options: [*sbatch, ROOT / "scripts/train.sbatch", "--output-dir", "run", *options]
    )
