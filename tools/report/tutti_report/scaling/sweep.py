"""Benchmarks a cluster: measures its links, allreduce and training on a growing number of nodes.

The results are written as CSV files and as an HTML report. The script can also measure how a COMMAND of
your own scales. To continue an interrupted run, repeat the command.

Put a LIST in quotes, as in --ranks "2 4 8". Defaults are shown in brackets. Examples:
  tutti-scaling --hostfile hosts
  tutti-scaling --hostfile hosts --device cuda --parameters 350M --compute 400ms --time-budget 20min
  tutti-scaling --work 512 --time-from "step took {ms} ms" -- python train.py --batch-size {work_per_rank}
"""

import argparse
import os
import shlex
import time
from collections.abc import Sequence

from ..command_line import ROOT, Failure, Stopped, as_argument, warn
from ..content import counted, listed, size
from ..jobs import Runner, json_in
from ..progress import Progress, duration
from . import prediction, user_command
from .arguments import read_options
from .cluster import Cluster, doubling_to
from .experiment import MODEL_BYTES_PER_PARAMETER, Experiment, requested_model
from .lost_hosts import Search, first_error, seconds_of_wait
from .plan import ALGORITHMS, REPORT_SECONDS, UNPLANNED_SECONDS, Job, Timetable, jobs_of
from .result_file import ResultFile

EXIT_WORSE = 3  # as for `tutti report`


def local_slots(options: argparse.Namespace, runner: Runner) -> int:
    """Returns the processors or the GPUs of this machine."""
    if options.device == "cpu":
        return len(os.sched_getaffinity(0))
    cuda = json_in(runner.run([options.tutti, "info", "--json"], timeout=120).require_success())["CUDA"]
    if not cuda["devices"]:
        raise Failure(f"--device cuda: this node has no GPU ({cuda['reason']}); give a --hostfile")
    return cuda["devices"]


def announcement(
    options: argparse.Namespace, cluster: Cluster, jobs: Sequence[Job], timetable: Timetable, elapsed: float
) -> str:
    counts = cluster.rank_counts()
    hosts = f" of {counted(len(cluster.hosts_for(counts[-1])), 'node')}" if cluster.hosts else ""
    lines = [f"{counted(len(jobs), 'job')} on {', '.join(map(str, counts))} ranks{hosts}."]
    programs = {job.program for job in jobs}
    if "train" in programs:
        model = requested_model(options)
        memory = size(model.parameters * MODEL_BYTES_PER_PARAMETER)
        lines.append(f"The model has {model}, and needs up to {memory} on each rank.")
    total = elapsed + timetable.total_seconds
    if options.time_budget:
        is_short = round(total) > options.time_budget
        more = f"; the last jobs may be skipped, since all need {duration(total)}" if is_short else ""
        total = options.time_budget
    elif "command" in programs:
        more = ", plus the time of the command"
    elif "train" in programs and (options.parameters or options.compute):
        more = f", if a step of the model takes less than {duration(timetable.unit / 4)}"
    else:
        more = ""
    return "\n".join([*lines, f"This takes at most {duration(total)}{more}."])


def print_plan(options: argparse.Namespace, cluster: Cluster) -> None:
    counts = cluster.rank_counts()
    jobs = jobs_of(options, counts, cluster.hosts[0].slots if cluster.hosts else counts[-1])
    start_seconds = 1 + counts[-1] / 100
    timetable = Timetable(jobs, start_seconds, options.time_budget)
    timetable.require_time_for_a_job()
    print(announcement(options, cluster, jobs, timetable, 0))
    print(f"That assumes {duration(start_seconds)} for the start of a job, which a real run measures first.")


class Sweep:
    """Runs the missing jobs. After the loss of a host, it plans again with the others."""

    def __init__(self, experiment: Experiment, progress: Progress) -> None:
        self.experiment = experiment
        self.options = experiment.options
        self.cluster = experiment.cluster
        self.results = experiment.results
        self.progress = progress
        # The failure of each rank count with which not even `tutti info` runs.
        self.unstartable: dict[int, Failure] = {}
        self.measured: list[Job] = []
        self.failed: list[Job] = []
        self.skipped: list[Job] = []
        self.lost: list[str] = []

    def run(self) -> None:
        begin, budget, all_hosts = time.monotonic(), self.options.time_budget, self.cluster.hosts
        if budget:
            self.experiment.deadline = begin + max(budget - REPORT_SECONDS, budget / 2)
        if not self.start_largest_job():
            self.results.load_or_create(None)
            for ranks, failure in self.unstartable.items():
                self.fail(Job("start", "", ranks), failure)
            return
        self.results.load_or_create(self.experiment.settings(all_hosts), self.options.any_hosts)
        if not self.planned():
            if self.lost:
                return
            raise Failure("there is nothing to measure: links need two nodes, and a collective two ranks")
        jobs, elapsed = self.remaining(), time.monotonic() - begin
        present = len(self.planned()) - len(jobs)
        timetable = Timetable(jobs, self.experiment.start_seconds, budget and budget - elapsed)
        # If a search has used up the time, the jobs are skipped, and the report tells what it has found.
        if not self.results.gaps:
            timetable.require_time_for_a_job()
        if jobs:
            self.progress.print(announcement(self.options, self.cluster, jobs, timetable, elapsed))
        else:
            self.progress.print(
                f"'{self.options.output}' is complete; to measure again, choose another --output."
            )
        self.progress.default_seconds = timetable.start_seconds + timetable.unit
        while jobs := self.remaining():
            self.progress.replace_waiting([job.program for job in jobs])
            with self.progress.task(jobs[0].program, str(jobs[0])):
                self.attempt(jobs[0], timetable)
        self.progress.print(
            f"{self.options.output}: {counted(len(self.measured), 'job')} measured, {present} were there"
            + (f", {len(self.skipped)} beyond the time budget" if self.skipped else "")
            + (f", {len(self.failed)} failed" if self.failed else "")
        )

    def start_largest_job(self) -> bool:
        """Finds lost hosts before they cost a measurement, and the time of a start. Returns whether any job
        starts."""
        while len(self.cluster.hosts) > 1 and self.drop_lost_hosts(self.cluster.rank_counts()[-1]):
            pass
        while counts := set(self.rank_counts()) - self.unstartable.keys():
            try:
                self.experiment.info(max(counts))
                return True
            except Failure as failure:
                if time.monotonic() >= self.experiment.deadline:
                    self.skip(Job("start", "", max(counts)))
                    return False
                if not self.is_due_to_lost_hosts(f"a job of {max(counts)} ranks", max(counts), failure):
                    self.unstartable[max(counts)] = failure
        warn("no job starts, for the reasons above")
        return False

    def rank_counts(self) -> list[int]:
        """Returns none if all hosts are lost."""
        return self.cluster.rank_counts() if self.cluster.hosts or not self.lost else []

    def planned(self) -> list[Job]:
        if not self.rank_counts():
            return []
        jobs = jobs_of(self.options, self.rank_counts(), self.experiment.node_ranks())
        # On GPUs, the ring and the tree are NCCL's.
        lacks_nccl = self.options.device == "cuda" and not self.experiment.has_library
        return [job for job in jobs if not (lacks_nccl and job.variant in ALGORITHMS)]

    def remaining(self) -> list[Job]:
        return [job for job in self.results.missing(self.planned()) if job not in self.failed + self.skipped]

    def attempt(self, job: Job, timetable: Timetable) -> None:
        if job.ranks in self.unstartable:
            self.fail(job, self.unstartable[job.ranks])
        elif time.monotonic() + timetable.expected(job) > self.experiment.deadline:
            self.skip(job)
        else:
            try:
                self.progress.print(f"{job}: {self.experiment.measure(job, timetable)}")
                self.measured.append(job)
            except Failure as failure:
                if time.monotonic() >= self.experiment.deadline:
                    self.skip(job)
                elif not self.is_due_to_lost_hosts(job, job.ranks, failure):
                    self.fail(job, failure)
                    if job.ranks not in self.experiment.infos:
                        self.unstartable[job.ranks] = failure

    def skip(self, job: Job) -> None:
        self.skipped.append(job)
        self.results.add_gap("skipped", job, "beyond the time budget")

    def fail(self, job: Job, failure: Failure) -> None:
        self.failed.append(job)
        self.results.add_gap("failed", job, first_error(failure) or str(failure).partition(":\n")[0])

    def is_due_to_lost_hosts(self, subject: object, ranks: int, failure: Failure) -> bool:
        """Prints the failure, and leaves lost hosts out from now on."""
        self.progress.clear()
        warn(f"{subject}: {failure}")
        return self.drop_lost_hosts(ranks)

    def drop_lost_hosts(self, ranks: int) -> bool:
        """Tests the hosts of a job of this size. Returns whether some of them are left out from now on."""
        start_seconds = seconds_of_wait() + 2 * self.experiment.start_seconds
        if self.options.launcher == "none" or len(self.cluster.hosts) < 2:
            return False
        if time.monotonic() + start_seconds > self.experiment.deadline:
            return False
        hosts = self.cluster.hosts_for(ranks)
        try:
            lost = Search(self.cluster, self.experiment.runner, start_seconds, self.experiment.deadline).run(
                hosts
            )
        except Failure as failure:
            warn(failure)
            self.fail(Job("search", "", ranks), failure)
            return False
        if lost:
            names = listed(host.name for host in lost)
            self.progress.print(f"The run goes on without {names}. {lost[0].evidence}")
        for host in lost:
            self.results.add_lost([host.name, *filter(None, [host.partner])], host.loss, host.evidence)
            self.cluster.hosts = [other for other in self.cluster.hosts if other.name != host.name]
            self.experiment.infos.clear()
            self.lost.append(host.name)
        return bool(lost)


def write_report(experiment: Experiment) -> bool:
    """Returns whether the run is worse than its baseline. Without one, the measurement counts even if the
    report fails, as it does without the plotting library."""
    options, csv = experiment.options, experiment.options.output
    unused_seconds = max(0, experiment.deadline - time.monotonic()) if options.time_budget else 0
    try:
        prediction.write(experiment, REPORT_SECONDS / 3 + unused_seconds)
    except Failure as failure:
        warn(f"the report will have no predictions, since {failure}")
    page = csv.with_suffix(".html" if csv.suffix != ".html" else ".html.html")
    result = experiment.runner.run(
        [
            *(ROOT / "tools/report/tutti-report", as_argument(csv)),
            *("--output", as_argument(page)),
            *(["--baseline", as_argument(options.baseline)] if options.baseline else []),
            *(["--tolerance", options.tolerance] if options.tolerance else []),
        ],
        timeout=UNPLANNED_SECONDS,
    )
    print(f"\n{result.output}", end="")
    if result.status not in (0, EXIT_WORSE):
        if options.baseline:
            raise Failure(f"all results are in '{csv}', but the report that compares them has failed")
        command = shlex.join(["tutti", "report", as_argument(csv)])
        warn(f"all results are in '{csv}', but there is no page; `{command}` tries again")
    return result.status == EXIT_WORSE


def main() -> int:
    options = read_options(__doc__)
    progress = Progress()
    runner = Runner(progress)
    results = ResultFile(options.output, options.link_rate or "")
    cluster = Cluster(options, runner, results.folder.absolute())
    if options.has_default_kinds and len(cluster.hosts) > 1:
        options.kinds.append("train-strong")
    if not cluster.hosts and not options.ranks:
        options.ranks = doubling_to(local_slots(options, runner))
    user_command.check_work(options, cluster.rank_counts()[-1])
    if options.dry_run:
        print_plan(options, cluster)
        return 0
    experiment = Experiment(options, runner, cluster, results)
    sweep = Sweep(experiment, progress)
    with progress, results:
        try:
            sweep.run()
        except Stopped:
            how = " without --baseline" if options.baseline else ""
            raise Stopped(
                f"The interrupted job is not in '{options.output}'. Start again{how} to continue."
            ) from None
        has_results = results.rows or results.links_path.exists()
        if (has_results or results.gaps) and not options.no_report and write_report(experiment):
            return EXIT_WORSE
    if missing := [*(f"the node {name}" for name in sweep.lost), *sweep.failed]:
        raise Failure(
            "these have failed, for the reasons above; the same command tries them again:"
            + "".join(f"\n  {item}" for item in missing)
        )
    if not has_results:
        raise Failure("no job has ended within --time-budget")
    return 0
