"""Tests the job scripts under a real Slurm."""

import re
import time
from pathlib import Path

import pytest
from programs import SCRIPTS, assert_line, csv_rows, processes_in, run, text_of
from waiting import wait_until

# These tests depend on when Slurm looks at time limits.
pytestmark = [pytest.mark.long("slurm"), pytest.mark.mpi, pytest.mark.usefixtures("slurm")]


@pytest.fixture(autouse=True)
def submit_folder(folder, monkeypatch):
    (folder / "scripts").symlink_to(SCRIPTS)
    monkeypatch.setenv("OMPI_MCA_btl_base_warn_component_unused", "0")


@pytest.fixture
def sbatch(slurm):
    """Returns a function that submits a job with the output in job.out, and returns its number."""
    return lambda *arguments: run(
        "sbatch", "--parsable", "--nodes", 1, "--output", "job.out", *arguments
    ).strip()


def wait_for_output(pattern, count=1, seconds=120):
    wait_until(
        lambda: len(re.findall(pattern, text_of("job.out"), re.MULTILINE)) >= count,
        lambda: text_of("job.out"),
        seconds,
    )


def test_scaling_is_canceled_and_continues_to_its_report(sbatch, folder):
    # While the file `hang` exists, the command hangs on two ranks.
    # So the job is always canceled in the same row.
    command = (
        "if [ -e hang ] && [ {ranks} = 2 ]; then echo >>hanging; sleep 600; fi; echo took {work_per_rank} ms"
    )
    job = [
        *"scripts/scaling/job.sbatch --launcher-args --mpi=pmix --repeats 1".split(),
        *("--kinds", "bench train command", "--bench", "-e 4K -n 3", "--parameters", "10K"),
        *("--compute", "1ms", "--work", 8, "--time-from", "took {ms} ms", "--", "sh"),
        *("-c", command),
    ]
    Path("hang").touch()
    number = sbatch(*job)
    wait_until(lambda: text_of("hanging") == "\n\n", lambda: text_of("job.out"), 120)
    run("scancel", number)
    wait_until(lambda: not run("squeue", "-h"), lambda: text_of("job.out"))
    print(text_of("job.out"))
    assert "stopped by a signal" in text_of("job.out") and "ExitCode=75:0" in run(
        "scontrol", "show", "job", number
    )
    assert not [line for line in processes_in(folder).values() if re.search("sleep|srun|scaling/run", line)]
    assert not Path("scaling.html").exists() and not Path("scaling.csv.work").exists()
    first_part = csv_rows("scaling.csv")

    Path("hang").unlink()
    sbatch("--wait", *job)
    print(text_of("job.out"))
    assert "scaling.csv: 5 jobs measured, 6 were there" in text_of("job.out")
    rows = csv_rows("scaling.csv")
    assert rows[: len(first_part)] == first_part
    assert {(row["kind"], row["ranks"]) for row in rows} == {("bench", "2")} | {
        (kind, ranks) for kind in ("train-weak", "command-strong", "command-weak") for ranks in "12"
    }
    assert "\n# launcher: srun --mpi=pmix\n" in text_of("scaling.csv")
    for subject in "Allreduce", "Weak scaling of training", "Strong scaling of the command":
        assert re.search(f"<h2[^>]*>{subject}((?!<h2).)*<img", text_of("scaling.html"), re.DOTALL)


def test_scaling_stops_before_the_time_limit(sbatch):
    # Slurm counts time limits in minutes, and looks at them every 30 s.
    # So the signal of the job script comes within 35 s.
    sbatch(
        *"--time 1 scripts/scaling/job.sbatch --launcher-args --mpi=pmix --kinds command-weak --".split(),
        *("sleep", "600"),
    )
    wait_for_output("stopped by a signal")
    assert "TIME LIMIT" not in text_of("job.out") and csv_rows("scaling.csv") == []


def test_training_reaches_its_time_limit_and_continues(sbatch):
    # As above, the signal comes within 35 s. Training takes longer.
    job = sbatch(
        *"--time 1 --signal USR1@55 scripts/train.sbatch --steps 1900 --stragglers 20ms --model 16".split(),
    )
    wait_for_output("stopped by SIGUSR1")
    assert Path(f"tutti-runs/job-{job}/checkpoint.tutti").stat().st_size > 0
    wait_until(lambda: "PENDING" in run("squeue", "-h", "-o", "%T"), "the job is requeued")
    time.sleep(5)  # Slurm still ends the first part, and would take the second one for it
    run("scontrol", "update", f"jobid={job}", "starttime=now")  # Slurm would let it wait for two minutes
    wait_for_output("^metrics ", count=2)
    assert_line("^steps +1900$", text_of("job.out"))
    assert_line("^epoch +[2-9][0-9]/83", text_of("job.out"))
    assert text_of("job.out").count("bit-identical on 2 ranks") == 2
