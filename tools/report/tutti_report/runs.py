"""Runs of `tutti train`: metrics.jsonl, and steps.jsonl if there is one."""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from pathlib import Path
from statistics import fmean

from .content import (
    COMPUTE,
    FAILURE,
    NOTABLE_OVERHEAD,
    TOLERATED_LOSS,
    WAITING,
    Answer,
    Bars,
    Curve,
    Finding,
    Lines,
    Point,
    Report,
    RowStyle,
    Section,
    Table,
    counted,
    duration,
    listed,
    percent,
    rounded,
    size,
)
from .exchanges import Exchanges
from .files import Record, json_lines, number, optional_number, reading
from .traces import TimeInSteps, Trace

METRICS = "metrics.jsonl"
MAX_POINTS = 300  # of the loss of single steps
TOLERATED_LOSS_FACTOR = 1.1  # of the test loss of a regression
SPAN_OVERHEAD = 60  # microseconds by which the log and the trace may differ in a step


@dataclass
class Epoch:
    step: float  # its last one
    train_loss: float  # NaN if the model has diverged
    test_loss: float
    accuracy: float | None
    seconds: float
    sent_bytes: float
    waiting: float  # share of the seconds
    advice: str
    steps: float  # that `seconds` and `sent_bytes` cover


@dataclass(eq=False)
class Run:
    name: str
    epochs: list[Epoch] = field(default_factory=list)
    losses: list[Point] = field(default_factory=list)  # (step, loss)
    ranks: float | None = None  # None until the run has ended
    exchanges: Exchanges | None = None

    @property
    def steps(self) -> float:
        """Fewer than the last step if the run was resumed."""
        return sum(epoch.steps for epoch in self.epochs)

    @property
    def seconds(self) -> float:
        return sum(epoch.seconds for epoch in self.epochs)

    @property
    def waiting(self) -> float:
        return (
            sum(epoch.seconds * epoch.waiting for epoch in self.epochs) / self.seconds if self.seconds else 0
        )

    @property
    def step_ms(self) -> float:
        return 1e3 * self.seconds / self.steps if self.steps else 0


def loss_of(record: Record, key: str) -> float:
    return math.nan if record[key] is None else float(record[key])


def epoch_of(record: Record) -> Epoch:
    return Epoch(
        step=number(record, "step"),
        train_loss=loss_of(record, "train_loss"),
        test_loss=loss_of(record, "test_loss"),
        accuracy=optional_number(record, "test_accuracy"),
        seconds=number(record, "seconds"),
        sent_bytes=optional_number(record, "sent_bytes") or 0,
        waiting=number(record, "communication_fraction"),
        advice=str(record.get("advice", "")),
        steps=number(record, "steps"),
    )


def read(path: Path, name: str) -> Run:
    metrics = path / METRICS if path.is_dir() else path
    run = Run(name)
    for line_number, record in json_lines(metrics):
        with reading(f"{metrics}:{line_number}"):
            if "exchanges" in record:
                run.exchanges = Exchanges(
                    made=int(number(record, "exchanges")),
                    due=int(number(record, "exchanges_due")),
                    dropped=int(number(record, "exchanges_dropped")),
                )
            if record["event"] == "summary":
                run.ranks = number(record, "ranks")
            elif record["event"] == "epoch":
                run.ranks = None  # an earlier summary is of a run that this one has continued
                step = number(record, "step")
                # The run was resumed from an earlier checkpoint.
                while run.epochs and run.epochs[-1].step >= step:
                    run.epochs.pop()
                run.epochs.append(epoch_of(record))
    if (steps := metrics.with_name("steps.jsonl")).exists() and metrics.name == METRICS:
        losses = {}
        for line_number, record in json_lines(steps):
            with reading(f"{steps}:{line_number}"):
                losses[number(record, "step")] = loss_of(record, "loss")
        run.losses = sorted(losses.items())
    return run


def findings_of(run: Run, is_traced: bool) -> Iterator[Finding]:
    last = run.epochs[-1] if run.epochs else None
    if last and (not math.isfinite(last.train_loss) or last.advice):
        yield Finding(
            run.name,
            "The model does not learn",
            FAILURE,
            f"The training loss is {last.train_loss:.4g} after step {last.step:.0f}.",
            last.advice or "Try a smaller `--lr`.",
        )
    elif run.ranks is None:
        yield Finding(
            run.name,
            "The run has not finished: it has failed, or is still running",
            FAILURE,
            f"{METRICS} has no summary. "
            + (f"Its last epoch ends at step {last.step:.0f}." if last else "No epoch has ended."),
            "If it no longer runs, see its output for the reason. After a crash, continue it with "
            "`--resume`. If the loss has diverged, try a smaller `--lr`.",
        )
    if run.exchanges and not is_traced and (finding := run.exchanges.finding(run.name)):
        yield finding
    if run.waiting >= NOTABLE_OVERHEAD and run.ranks != 1 and not is_traced:
        sent = sum(epoch.sent_bytes for epoch in run.epochs) / max(1, run.steps)
        yield Finding(
            run.name,
            f"Rank 0 waits for communication or for other ranks in {percent(run.waiting)} of a step",
            run.waiting,
            f"It waits for {duration(1e3 * run.step_ms * run.waiting)} of {duration(1e3 * run.step_ms)}"
            + (f", and sends {size(sent)} in each step." if sent else "."),
            "Run again with `--trace FILE` and report on that file, which tells a slow rank from a slow "
            "network. A larger `--global-batch-size` needs fewer exchanges.",
            run.waiting * run.seconds,
        )


def loss_chart(
    runs: Sequence[Run], title: str, x_label: str, positions: Callable[[list[Epoch]], Iterable[float]]
) -> Lines:
    curves = []
    for color, run in enumerate(runs):
        xs = list(positions(run.epochs))
        prefix = f"{run.name}, " if len(runs) > 1 else ""
        training = [(x, epoch.train_loss) for x, epoch in zip(xs, run.epochs)]
        curves.append(Curve(prefix + "training", training, color))
        if len(runs) <= 3:
            test = [(x, epoch.test_loss) for x, epoch in zip(xs, run.epochs)]
            curves.append(Curve(prefix + "test", test, color, "baseline"))
    return Lines(title, x_label, "loss", curves, y_scale="log")


def step_loss_chart(runs: Sequence[Run]) -> Lines:
    curves = []
    for color, run in enumerate(runs):
        if run.losses:
            width = math.ceil(len(run.losses) / MAX_POINTS)
            windows = [run.losses[first : first + width] for first in range(0, len(run.losses), width)]
            points = [(window[-1][0], fmean(loss for _, loss in window)) for window in windows]
            curves.append(Curve(run.name, points, color))
    return Lines(
        "Loss of the batches",
        "step",
        "loss",
        curves,
        y_scale="log",
        caption=f"From steps.jsonl. Long runs are averaged to {MAX_POINTS} points.",
    )


def row_of(run: Run) -> list[str]:
    last = run.epochs[-1]
    return [
        run.name,
        "–" if last.accuracy is None else f"{100 * last.accuracy:.2f} %",
        f"{last.test_loss:.4g}",
        rounded(run.seconds),
        f"{run.ranks:.0f}" if run.ranks else "–",
        f"{last.step:.0f}",
        rounded(run.step_ms),
        percent(run.waiting),
        size(sum(epoch.sent_bytes for epoch in run.epochs)),
    ]


def table_of(title: str, runs: Sequence[Run]) -> Table:
    header = ["run", "test accuracy", "test loss", "seconds", "ranks", "steps", "ms per step"]
    return Table(title, [*header, "rank 0 waits", "sent by rank 0"], [row_of(run) for run in runs])


def quality(run: Run) -> tuple[float, float]:
    return run.epochs[-1].accuracy or 0, -run.epochs[-1].test_loss


def deficit(run: Run, best: Run) -> str:
    """Says how much worse the model of `run` is, or returns "" if it is about as good."""
    own, other = run.epochs[-1], best.epochs[-1]
    if own.accuracy is not None and other.accuracy is not None:
        lost = round(other.accuracy - own.accuracy, 9)
        return f"lost {100 * lost:.1f} points of test accuracy" if lost > TOLERATED_LOSS else ""
    if own.test_loss > TOLERATED_LOSS_FACTOR * other.test_loss:
        return f"ended with a test loss of {own.test_loss:.4g} instead of {other.test_loss:.4g}"
    return ""


def deficits(runs: Sequence[Run], best: Run) -> str:
    losses = listed((f"{run.name} {deficit(run, best)}" for run in runs), 4)
    return f"Compared with {best.name}, {losses}"


def worse_models_finding(runs: Sequence[Run], best: Run) -> Finding:
    efforts = (
        f"{run.name} made {counted(run.epochs[-1].step, 'step')} in {rounded(run.seconds)} s"
        for run in [best, *runs]
    )
    return Finding(
        runs[0].name,
        deficits(runs, best),
        FAILURE,
        f"The run {listed(efforts)}.",
        "Compare the options of these runs. Fewer steps, a stronger codec or a longer period of local SGD "
        "can make a model worse. Repeat them with another `--seed` to see how much is chance.",
        cost_text="a worse model",
        other_sources=[run.name for run in runs[1:]],
    )


def compare(runs: Sequence[Run], report: Report) -> None:
    """Ranks the runs that have ended with a usable model, if these all classify or all do not."""
    ended = [run for run in runs if run.ranks and math.isfinite(run.epochs[-1].test_loss)]
    sentences = []
    styles: dict[str, RowStyle] = {run.name: "uncertain" for run in runs if run not in ended}
    if len(ended) > 1 and len({run.epochs[-1].accuracy is None for run in ended}) == 1:
        best = max(ended, key=quality)
        worse = [run for run in sorted(ended, key=quality) if deficit(run, best)]
        fastest = min((run for run in ended if run not in worse), key=lambda run: run.seconds)
        sentences.append(
            f"The run {best.name} has the best model, and no run that is about as good was faster."
            if fastest is best
            else f"The run {fastest.name} is the fastest of those that are about as good as the best, "
            f"{best.name}: it took {rounded(fastest.seconds)} s instead of {rounded(best.seconds)} s."
        )
        if worse:
            sentences.append(f"{deficits(worse, best)}.")
            report.findings.append(worse_models_finding(worse, best))
        styles |= {run.name: "worse" for run in worse}
        styles[fastest.name] = "advised"
    elif len(ended) > 1:
        sentences.append("The runs are not ranked, because only some of them classify.")
    if others := [run.name for run in runs if run not in ended]:
        sentences.append(f"Not ranked, because unfinished or diverged: {listed(others)}.")
    table = table_of("Comparison of the runs", runs)
    table.styles = [styles.get(run.name, "") for run in runs]
    note = (
        "The comparison assumes that all runs have the same test data. A model is about as good if it lacks "
        f"at most {100 * TOLERATED_LOSS:g} point of accuracy, or in a regression has at most "
        f"{TOLERATED_LOSS_FACTOR:g} times the loss. The seconds leave out tests and checkpoints."
    )
    report.answers.append(Answer("", " ".join(sentences), table, note))


def section_of(runs: Sequence[Run]) -> Section:
    section = Section("Training", tables=[table_of("Results", runs)] if len(runs) == 1 else [])
    section.notes += [f"Exchanges of {run.name}: {run.exchanges}." for run in runs if run.exchanges]
    section.charts = [
        loss_chart(runs, "Loss against steps", "step", lambda epochs: (epoch.step for epoch in epochs)),
        loss_chart(
            runs,
            "Loss against seconds",
            "seconds of training, without tests and checkpoints",
            lambda epochs: accumulate(epoch.seconds for epoch in epochs),
        ),
    ]
    if any(epoch.sent_bytes for run in runs for epoch in run.epochs):
        section.charts.append(
            loss_chart(
                runs,
                "Loss against bytes",
                "MB sent by rank 0",
                lambda epochs: accumulate(epoch.sent_bytes / 1e6 for epoch in epochs),
            )
        )
    else:
        section.notes.append(
            "There is no plot of the loss against bytes, since the logs count no bytes that were sent to "
            "other nodes."
        )
    if any(run.losses for run in runs):
        section.charts.append(step_loss_chart(runs))
    parts = {
        COMPUTE: [run.step_ms * (1 - run.waiting) for run in runs],
        WAITING: [run.step_ms * run.waiting for run in runs],
    }
    section.charts.append(Bars("Parts of a step on rank 0", "ms, mean", [run.name for run in runs], parts))
    return section


def is_trace_of(run: Run, trace: Trace) -> bool:
    """Compares the times of the steps of rank 0, which both files have measured.

    Neither file names the other.
    """
    logged = TimeInSteps(total=1e6 * run.seconds, waiting=1e6 * run.seconds * run.waiting)
    traced = [trace.time_in_steps(pid) for pid, rank in trace.ranks.items() if rank == 0]
    if trace.member_changes:
        # Only the log counts regrouping as waiting, and only the trace has the steps that failed.
        return any(math.isclose(logged.work, times.work, rel_tol=0.01) for times in traced)
    # A busy host may preempt the process between the two clock readings.
    tolerance = 1e-3 * logged.total + SPAN_OVERHEAD * run.steps
    return trace.rank_count == run.ranks and any(math.dist(logged, times) <= tolerance for times in traced)


def describe(runs: Sequence[Run], traces: Sequence[Trace], report: Report) -> None:
    if with_epochs := [run for run in runs if run.epochs]:
        report.sections.append(section_of(with_epochs))
    if len(with_epochs) > 1:
        compare(with_epochs, report)
    for run in runs:
        # Its trace tells why the ranks wait, so the symptom is left out.
        if run.epochs and any(is_trace_of(run, trace) for trace in traces):
            report.traced_runs.add(run.name)
        report.findings += findings_of(run, run.name in report.traced_runs)
