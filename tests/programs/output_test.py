"""Tests that no run loses a model: folders of runs, --resume, full disks, removed folders and
killed ranks."""

import contextlib
import errno
import os
import random
import re
import shlex
import shutil
import signal
import stat
import subprocess
from pathlib import Path

import pytest
from jobs import accuracy_in, ranks_in, read_checkpoint, read_numbers
from programs import TUTTI, Background, assert_line, mpirun, run

TRAIN = [TUTTI, "train", "--log-interval", 1000]
SLOW = ["--steps", 3000, "--stragglers", "0.5ms"]
WITHOUT_DECAY = "--lr-schedule constant --weight-decay 0"
REFUSED, FAILED = 2, 3


def train(*options, status=0):
    return run(*TRAIN, *options, status=status)


def start(folder, *options, launcher=()):
    job = Background(*launcher, *TRAIN, *options, "--output-dir", folder)
    job.wait_for(f"{folder}/metrics.jsonl")
    return job


def step(folder):
    """Returns the step of the newest checkpoint."""
    return read_checkpoint(Path(folder, "checkpoint.tutti"))[0]


@pytest.mark.parametrize("log", ["metrics.jsonl", "journal.jsonl", "steps.jsonl"])
def test_a_log_is_never_written_through_a_link(log):
    Path("thesis").write_text("mine")
    Path("run").mkdir()
    Path("run", log).symlink_to("../thesis")
    output = train("--steps", 5, "--log-steps", "--output-dir", "run", "--overwrite", status=REFUSED)
    assert f"cannot write 'run/{log}': it is a symbolic link" in output
    assert Path("thesis").read_text() == "mine"


def test_a_checkpoint_is_never_copied_through_a_link():
    Path("thesis").write_text("mine")
    # The process freezes at its first hard link, which then fails.
    freezes = {
        "LD_PRELOAD": str(TUTTI.parent / "tests/programs/libinject_fault.so"),
        "INJECT_FAULT": "checkpoint link 1 -1",
    }
    job = Background(*TRAIN, "--steps", 5, "--output-dir", "run", env=freezes)
    job.wait_for(f"/proc/{job.pid}/status", r"^State:\sT")
    Path(f"run/checkpoint-best.tutti.{os.uname().nodename}.{job.pid}.new").symlink_to("../thesis")
    job.send_signal(signal.SIGCONT)
    job.wait()
    assert Path("thesis").read_bytes() == b"mine"
    assert step("run") == 5


def test_runs_have_folders_of_their_own_and_continue():
    train("--steps", 40, "--model", 16, "--seed", 5)
    train("--steps", 20)
    first, _, latest = sorted(Path("tutti-runs").iterdir())
    assert latest.name == "latest" and latest.is_symlink()
    train("--resume", "--steps", 30)
    assert (step(latest), step(first)) == (30, 40)
    assert "--model 16 --seed 5" in train("--resume", first, "--steps", 50)
    assert (first / "checkpoint-40.tutti").exists()
    assert "its --seed is 5, this run's is 6" in train(
        "--resume", first, "--steps", 60, "--seed", 6, status=REFUSED
    )

    refusal = train("--steps", 5, "--output-dir", first, status=REFUSED)
    assert all(option in refusal for option in ("--resume", "--output-dir", "--overwrite"))
    assert step(first) == 50
    train("--steps", 5, "--output-dir", first, "--overwrite")
    assert step(first) == 5 and not list(first.glob("*[0-9]*.tutti"))


def test_a_resumed_run_keeps_as_many_checkpoints_as_before():
    def kept():
        return {int(path.stem.partition("-")[2]) for path in Path("run").glob("checkpoint-[0-9]*.tutti")}

    train(
        "--steps",
        60,
        "--checkpoint-interval",
        10,
        "--keep",
        9,
        "--checkpoint-seconds",
        77,
        "--output-dir",
        "run",
    )
    assert "--keep 9" in (output := train("--resume", "run", "--steps", 80)) and "-seconds 77" in output
    assert kept() == set(range(10, 80, 10))
    train("--resume", "run", "--steps", 90, "--keep", 2)
    assert kept() == {80}


def test_the_good_model_survives_a_divergence():
    Path("price.csv").write_text(
        "".join(
            f"{i % 8 + 1},{2 * (i % 8 + 1) + i % 3},{7 * (i % 8 + 1) + 3 * (i % 3)}\n" for i in range(1, 501)
        )
    )
    train(
        *"--data price.csv --loss squared --standardize off --model none --lr-schedule constant".split(),
        *"--checkpoint-interval 10 --lr 0.0001 --epochs 10 --output-dir price".split(),
    )
    train("--resume", "price", "--lr", 0.05, "--epochs", 60, status=FAILED)
    assert Path("price/checkpoint-diverged.tutti").exists()
    assert_line(r"^test RMSE *0\.[0-3]", train("--resume", "price", "--lr", 0.0001, "--epochs", 60))


def separate_classes(dice):
    """A model classifies these so well that its test loss is nearly zero."""
    return [[*(dice.gauss(4 * (row % 3 == column), 1) for column in range(3)), row % 3] for row in range(150)]


def noise(dice):
    """A linear model fits half of these rows, and predicts the others far worse than their mean does."""
    return [[dice.gauss(0, 1) for _ in range(21)] for _ in range(42)]


@pytest.mark.parametrize(
    "table, options",
    [
        (separate_classes, "--model 64,64"),
        (noise, f"--model none --loss squared --test-fraction 0.5 --lr 0.3 {WITHOUT_DECAY}"),
    ],
)
def test_a_model_that_has_learned_has_not_diverged_although_its_test_loss_has_grown_tenfold(table, options):
    rows = table(random.Random(17))
    Path("table.csv").write_text("\n".join(",".join(str(round(cell, 2)) for cell in row) for row in rows))
    steps = 1000 if table is noise else 100
    for seed in range(1, 13):
        train(
            *f"--data table.csv {options} --steps {steps} --seed {seed} --split-seed {seed}".split(),
            *f"--checkpoint-interval {steps // 10} --eval-interval 0 --output-dir run --overwrite".split(),
        )
        assert step("run") == steps and not Path("run/checkpoint-diverged.tutti").exists()
        losses = read_numbers("run/checkpoint.tutti")
        if losses["test_loss"] > 10 * losses["best_test_loss"]:
            return
    pytest.fail("no seed shows the case")


def test_a_model_whose_loss_explodes_has_diverged_although_it_still_classifies():
    dice = random.Random(17)
    Path("table.csv").write_text(
        "".join(f"{dice.gauss(3.5 * (row % 2), 1)},{row % 2}\n" for row in range(2000))
    )
    train(*"--data table.csv --model none --weight-decay 0 --steps 50 --output-dir run".split())
    output = train("--resume", "run", "--steps", 200, "--lr", 1e7, status=FAILED)
    assert "the model has diverged" in output and accuracy_in(output) > 90 and step("run") == 50


@pytest.mark.parametrize("steps, rate", [(1, 4), (1, 3000), (2, 3000), (3, 3000)])
def test_a_model_that_the_last_steps_have_ruined_has_diverged(steps, rate):
    """The training loss of a step is that of the model before it."""
    train("--steps", 200, "--output-dir", "run")
    output = train(
        "--resume", "run", "--steps", 200 + steps, "--lr", rate, "--lr-schedule", "constant", status=FAILED
    )
    assert "the model has diverged" in output and step("run") == 200


def test_the_advised_command_is_quoted():
    train("--steps", 5, "--output-dir", "my run")
    advice = re.search(
        "(--resume 'my run'), ", train("--steps", 5, "--output-dir", "my run", status=REFUSED)
    )[1]
    train("--steps", 9, *shlex.split(advice))


def test_a_run_whose_folder_is_removed_has_a_checkpoint():
    job = start("gone", *SLOW)
    shutil.rmtree("gone", ignore_errors=True)
    job.finish(0)
    assert step("gone") == 3000


def test_a_folder_in_use_is_refused():
    job = start("busy", "--epochs", 100000)
    assert "another run writes to 'busy'" in train(
        "--steps", 5, "--output-dir", "busy", "--overwrite", status=REFUSED
    )
    job.terminate()
    job.finish(75)


def test_after_the_loss_of_a_rank_the_others_save_the_model(folder):
    job = start("killed", "--epochs", 100000, launcher=mpirun(2))
    os.kill(ranks_in(folder)[1], signal.SIGKILL)
    job.wait(60)
    assert step("killed") >= 23


@pytest.fixture
def disk():
    Path("disk").mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=100k", "tmpfs", "disk"]).returncode != 0:
        pytest.skip("cannot mount a file system")
    yield
    subprocess.run(["umount", "--lazy", "disk"])


def test_a_directory_in_which_files_cannot_be_renamed_is_refused_at_the_start():
    fault = {
        "LD_PRELOAD": str(TUTTI.parent / "tests/programs/libinject_fault.so"),
        "INJECT_FAULT": f"checkpoint rename 1 {errno.ENOSYS} on",
    }
    assert "cannot rename a file in" in run(*TRAIN, "--output-dir", "run", status=REFUSED, env=fault)
    assert not list(Path("run").glob("room*"))


def test_a_full_disk(disk, folder):
    assert "has no room for 2 checkpoints of" in train(
        "--epochs", 100000, "--output-dir", "disk/run", status=REFUSED
    )
    run("mount", "-o", "remount,size=400k", "disk")
    job = start("disk/run", *SLOW)
    with contextlib.suppress(OSError):
        Path("disk/other").write_bytes(bytes(2**20))
    assert f"The model is in '{folder}/tutti-rescued-" in job.finish(FAILED)
    [rescued] = Path().glob("tutti-rescued-*")
    assert step(rescued) == 3000
    train("--resume", rescued, "--steps", 3001, "--output-dir", "saved")


def test_a_full_disk_costs_no_kept_checkpoint_and_the_rescued_model_is_private():
    full_after_a_while = {
        "LD_PRELOAD": str(TUTTI.parent / "tests/programs/libinject_fault.so"),
        "INJECT_FAULT": f"checkpoint fsync 9 {errno.ENOSPC} on",
    }
    options = "--steps 100 --checkpoint-interval 10 --keep 10 --output-dir run".split()
    run(*TRAIN, *options, env=full_after_a_while, status=FAILED)
    kept = {read_checkpoint(path)[0] for path in Path("run").glob("*.tutti")}
    assert len(kept) >= 3 and kept == set(range(10, step("run") + 1, 10))
    [rescued] = Path().glob("tutti-rescued-*/checkpoint.tutti")
    assert read_checkpoint(rescued)[0] == 100
    assert [stat.S_IMODE(path.stat().st_mode) for path in (rescued.parent, rescued)] == [0o700, 0o600]


@pytest.mark.parametrize("mode", [[], ["--elastic"]], ids=["fixed", "elastic"])
def test_the_work_of_a_checkpoint_does_not_grow_with_the_number_of_kept_ones(mode):
    def calls(checkpoints):
        traces = {
            "LD_PRELOAD": str(TUTTI.parent / "tests/programs/libinject_fault.so"),
            "INJECT_FAULT": "trace",
        }
        shutil.rmtree("run", ignore_errors=True)
        options = f"--model 4 --steps {checkpoints} --checkpoint-interval 1 --keep 9999 --output-dir run"
        return run(*TRAIN, *options.split(), *mode, env=traces).count("call: checkpoint")

    assert calls(100) < 11 * calls(10)
