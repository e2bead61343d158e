"""Carries out runs, and appends their results to a CSV file.

The first word of a run's options selects the program.
"""

import itertools
import json
import os
import re
import shlex
import shutil
import tempfile
from pathlib import Path

from measuring.datasets import installed
from measuring.training_csv import DIVERGED, POINTS, Row, Run, append_run, read_csv
from tutti_report.command_line import BUILD, ROOT, Failure, words
from tutti_report.files import grouped
from tutti_report.jobs import mpirun

TUTTI = BUILD / "tutti"


def python_with_torch():
    """Returns $PYTHON, or else the Python for which the build has made tutti_torch, or else python3."""
    cache = BUILD / "CMakeCache.txt"
    built_for = (
        re.search(r"^_?Python_EXECUTABLE:\w*=(.+)", cache.read_text(), re.MULTILINE)
        if (BUILD / "python/tutti_torch").exists()
        else None
    )
    return os.environ.get("PYTHON") or (built_for and built_for[1]) or shutil.which("python3")


def is_complete(run, rows):
    """Whether these are all the rows of a run.

    convergence.py writes POINTS rows, `tutti train` one for each test, and the others one.
    """
    program = run.options.split()[0]
    if rows[-1].accuracy == DIVERGED:
        return True
    if program == "convergence.py":
        return len(rows) == POINTS
    values = dict(itertools.pairwise(words(f"{run.options} {run.method}")))
    if not program.startswith("--") or values.get("--eval-interval") == "0":
        return len(rows) == 1
    return rows[-1].step == values["--steps"] if "--steps" in values else len(rows) == int(values["--epochs"])


def require_complete(runs, csv):
    """Refuses a file that has lost some rows of a run, since a verdict would take the last
    remaining one for the result."""
    rows_of = grouped(read_csv(csv), lambda row: Run(*row[:6]))
    for run in runs:
        if run in rows_of and not is_complete(run, rows_of[run]):
            raise Failure(
                f"'{csv}' is damaged: it does not have the expected lines for the run '{';'.join(run)}'; "
                "delete all lines of that run to measure it again"
            )


class Programs:
    def __init__(self, runner, csv):
        self.runner, self.csv = runner, csv
        self.torch_environment = os.environ | {
            "PYTHONPATH": os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(BUILD / "python")]))
        }

    def require_all_for(self, runs):
        """Fails now, instead of after many minutes."""
        programs = {run.options.split()[0] for run in runs}
        if programs - {"convergence.py"} and not os.access(TUTTI, os.X_OK):
            raise Failure(f"no program at {TUTTI}; build first (scripts/build)")
        if any("fashion-mnist" in run.options for run in runs):
            installed("fashion-mnist")
        if "convergence.py" in programs:
            result = self.runner.run(
                [python_with_torch(), "-c", "import tutti_torch"], env=self.torch_environment
            )
            if result.status != 0:
                raise result.failure(
                    "has failed. Install tutti for PyTorch with `pip install .`, and set PYTHON if that is "
                    "not for python3"
                )

    @staticmethod
    def batches_of(runs):
        """Groups the runs that one start of a program makes.

        PyTorch takes seconds to import, and narx trains in both ways at once.
        """
        batches = {}
        for run in runs:
            is_shared = run.options.split()[0] in ("convergence.py", "narx")
            batches.setdefault(run._replace(method="") if is_shared else run, []).append(run)
        return list(batches.values())

    def run(self, batch):
        program, *options = words(batch[0].options)
        special = {
            "convergence.py": self.own_model,
            "narx": self.narx,
            "two-jobs": self.two_jobs,
            "four-jobs": self.four_jobs,
        }
        if program in special:
            special[program](batch, options)
        else:
            self.built_in_model(batch[0])

    def step_ms_of(self, run):
        """Makes a run of convergence.py without keeping its results, and returns the time of a step.

        The first part of the run warms up, and the last part averages the replicas, so both are left out.
        """
        with tempfile.NamedTemporaryFile() as own:
            Programs(self.runner, own.name).run([run])
            first, *_, last, _ = read_csv(Path(own.name))
        return 1e3 * (float(last.seconds) - float(first.seconds)) / (int(last.step) - int(first.step))

    def own_model(self, batch, options):
        run = batch[0]
        self.runner.run(
            [
                python_with_torch(),
                ROOT / "benchmarks/training/convergence.py",
                *options,
                *("--ranks", run.ranks, "--link", run.link, "--pace", run.pace, "--seeds", run.seed),
                *("--csv", self.csv),
                *(each.method for each in batch),
            ],
            env=self.torch_environment,
        ).require_success()

    def built_in_model(self, run):
        with tempfile.NamedTemporaryFile() as own:  # compare would print tables of all runs in its file
            self.runner.run(
                [
                    ROOT / "benchmarks/training/compare",
                    *("--ranks", run.ranks, "--links", run.link, "--paces", run.pace),
                    *("--method", run.method, "--seeds", run.seed, "--csv", own.name, "--"),
                    *words(run.options),
                ]
            ).require_success()
            append_run(self.csv, read_csv(Path(own.name)))

    def narx(self, batch, options):
        output = self.runner.run([*mpirun(batch[0].ranks), BUILD / "narx", *options]).require_success().output
        _, _, *errors, _, sp_ms, p_ms = re.search(r"^(?: +[\d.]+){7}", output, re.MULTILINE)[0].split()
        results = dict(zip(("SP", "P"), zip(errors, (sp_ms, p_ms))))
        for run in batch:
            append_run(self.csv, [Row(*run, loss=results[run.method][0], step_ms=results[run.method][1])])

    def several_jobs(self, run, count, options, at_once=True, before=""):
        """Records the time until `count` jobs of `tutti train` have ended, and the model of the first.

        `before` begins the shell script.
        """
        with tempfile.TemporaryDirectory() as folder:
            commands = [
                shlex.join(
                    map(
                        str,
                        [
                            TUTTI,
                            *("train", "--ranks", run.ranks, "--seed", run.seed, "--eval-interval", 0),
                            *("--output-dir", number),
                            *options,
                        ],
                    )
                )
                for number in range(count)
            ]
            in_background = (
                "".join(f"{each} & jobs+=($!); " for each in commands)
                + 'for job in "${jobs[@]}"; do wait $job; done'
            )
            script = in_background if at_once else "; ".join(commands)
            result = self.runner.run(
                ["bash", "-ec", f"cd {shlex.quote(folder)}; {before}{script}"]
            ).require_success()
            events = map(json.loads, Path(folder, "0/metrics.jsonl").read_text().splitlines())
            test = [event for event in events if event["event"] == "epoch"][-1]
        append_run(
            self.csv,
            [
                Row(
                    *run,
                    step=str(test["step"]),
                    seconds=f"{result.seconds:.2f}",
                    accuracy=str(test["test_accuracy"]),
                    loss=str(test["test_loss"]),
                )
            ],
        )

    def two_jobs(self, batch, options):
        (run,) = batch
        lock = ["--interleave", "jobs.lock"] if run.method == "interleaved" else []
        self.several_jobs(
            run, 2, [*options, "--emulate-link", run.link, *lock], at_once=run.method != "one after the other"
        )

    def four_jobs(self, batch, data):
        """The runner ends the feed, as it does every process that a job leaves."""
        (run,), name = batch, f"reproduce-{os.getpid()}"
        feed = (
            shlex.join(map(str, [TUTTI, "feed", *data, "--name", name, "--seed", run.seed])) + " & "
            if run.method == "one feed"
            else ""
        )
        self.several_jobs(
            run, 4, [*(["--data", f"feed:{name}"] if feed else data), "--epochs", 2], before=feed
        )
