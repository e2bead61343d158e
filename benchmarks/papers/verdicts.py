"""Judges the results of an experiment, and turns them into Markdown and a chart of `tutti report`."""

import math
import operator
from statistics import median
from typing import NamedTuple

from measuring.data_files import measured_at
from measuring.results import markdown_table
from measuring.training_csv import DIVERGED, Run
from tutti_report.content import Bars, Curve, Lines, counted, rounded
from tutti_report.files import grouped


class Column(NamedTuple):
    heading: str
    unit: float = 1  # by which the values of the CSV file are multiplied
    decimals: int | None = None  # by default, three significant digits


COLUMNS = {
    "loss": Column("held-out loss", decimals=3),
    "accuracy": Column("accuracy, %", 100, 1),
    "samples": Column("samples", decimals=0),
    "step": Column("steps", decimals=0),
    "seconds": Column("seconds"),
    "step_ms": Column("ms a step"),
    "sent_bytes": Column("MB sent by a rank", 1e-6),
    "peak_MB": Column("peak memory, MB"),
    "speed": Column("samples a second"),
}
OPERATIONS = {"-": operator.sub, "/": lambda left, right: left / right if right else math.inf}
COMPARISONS = {">=": (operator.ge, "at least"), "<=": (operator.le, "at most")}
NOT_TESTABLE = "not testable here"
MAX_CURVES = 6  # with more, the chart has only their ends


def value_of(row, column):
    """A model that has diverged has an infinite loss. Other missing values are NaN."""
    if row.accuracy == DIVERGED:
        return math.inf if column == "loss" else math.nan
    if column == "speed":
        return value_of(row, "samples") / value_of(row, "seconds")
    return float(getattr(row, column) or "nan") * COLUMNS[column].unit


def with_range(values, decimals=None):
    def text(value):
        return (
            "diverged"
            if math.isinf(value)
            else rounded(value)
            if decimals is None
            else f"{value:,.{decimals}f}"
        )

    if any(map(math.isnan, values)):
        return "–"
    low, high = text(min(values)), text(max(values))
    return text(median(values)) + (f" ({low} to {high})" if low != high else "")


class Outcome:
    """The results of an experiment. `rows` must contain all its runs with all the seeds."""

    def __init__(self, experiment, rows, seeds, origins):
        self.experiment, self.seeds = experiment, seeds
        by_run = grouped(rows, lambda row: Run(*row[:6]))
        # For each label and seed, a row for each test of the model.
        self.curves = {
            label: [by_run[run._replace(seed=seed)] for seed in seeds]
            for label, run in experiment.all_runs().items()
        }
        self.origin_text = measured_at(
            origins.get(run._replace(seed=seed)) for run in experiment.all_runs().values() for seed in seeds
        )

    def final(self, operand, column):
        """Returns the value of an operand of a Check, for each seed."""
        if isinstance(operand, str):
            return [value_of(curve[-1], column) for curve in self.curves[operand]]
        choose, *labels = operand
        return [choose(values) for values in zip(*(self.final(label, column) for label in labels))]

    def figures(self, check):
        return list(
            map(
                OPERATIONS[check.operation],
                self.final(check.left, check.column),
                self.final(check.right, check.column),
            )
        )

    def is_met(self, check):
        """A check fails if one of its runs has diverged with any seed.

        A baseline that diverges proves nothing about the method.
        """
        figures = self.figures(check)
        return all(map(math.isfinite, figures)) and COMPARISONS[check.comparison][0](
            median(figures), check.bound
        )

    @property
    def verdict(self):
        met = [self.is_met(check) for check in self.experiment.checks if check.is_claim]
        if not any(met):
            return "does not hold here" if met else NOT_TESTABLE
        return "holds" if all(met) and not self.experiment.untested else "holds in part"

    def verdict_text(self):
        verb = "is " if self.verdict == NOT_TESTABLE else ""
        return " ".join(filter(None, [f"**The claim {verb}{self.verdict}.**", self.experiment.untested]))

    def table_of_checks(self):
        lines = [
            [
                check.text + ("" if check.is_claim else " (not the paper's claim)"),
                with_range(
                    self.figures(check), 3 if (check.column, check.operation) == ("loss", "-") else None
                ),
                f"{COMPARISONS[check.comparison][1]} {check.bound:g}",
                "yes" if self.is_met(check) else "**no**",
            ]
            for check in self.experiment.checks
        ]
        return markdown_table(
            [f"check, median and range of {counted(len(self.seeds), 'seed')}", "measured", "required", "met"],
            lines,
        )

    def table_of_runs(self):
        columns = self.experiment.columns
        lines = [
            [label, *(with_range(self.final(label, column), COLUMNS[column].decimals) for column in columns)]
            for label in self.curves
        ]
        return markdown_table(["run", *(COLUMNS[column].heading for column in columns)], lines)

    def chart(self):
        experiment = self.experiment
        title = f"{experiment.name}: {self.verdict}"
        if experiment.bars:
            values = {
                label: found
                for label in experiment.runs
                if all(map(math.isfinite, found := self.final(label, experiment.bars)))
            }
            return Bars(
                title,
                COLUMNS[experiment.bars].heading,
                list(values),
                {
                    f"median and range of {counted(len(self.seeds), 'seed')}": list(
                        map(median, values.values())
                    )
                },
                ranges=[(min(each), max(each)) for each in values.values()],
            )
        curves = list(filter(None, (self.curve(label, color) for color, label in enumerate(experiment.runs))))
        ends = [choose((x for curve in curves for x, _ in curve.points), default=1) for choose in (min, max)]
        for style, label in zip(("limit", "model"), experiment.references):
            loss = median(self.final(label, "loss"))
            curves.append(Curve(f"{label}, at its end", [(x, loss) for x in ends], -1, style))
        return Lines(
            title,
            COLUMNS[experiment.axis].heading,
            COLUMNS["loss"].heading,
            curves,
            "log" if experiment.axis == "sent_bytes" else "linear",
        )

    def curve(self, label, color):
        """Returns the median of the seeds that have not diverged, with their range as a band."""
        tests = list(zip(*(curve for curve in self.curves[label] if curve[-1].accuracy != DIVERGED)))
        points, band = [], []
        for rows in tests[-1:] if len(self.experiment.runs) > MAX_CURVES else tests:
            x, losses = (
                median(value_of(row, self.experiment.axis) for row in rows),
                [value_of(row, "loss") for row in rows],
            )
            points.append((x, median(losses)))
            band.append((x, min(losses), max(losses)))
        return Curve(label, points, color, band=band) if points else None


def page(outcomes):
    """Returns the generated part of docs/research/papers.md."""
    overview = [
        [
            f"[{each.experiment.title}](#{each.experiment.name})",
            each.experiment.use,
            each.verdict,
            "yes" if each.experiment.is_from_abstract else "",
        ]
        for each in outcomes
    ]
    parts = [markdown_table(["paper", "in tutti", "verdict on its claim", "from the abstract"], overview)]
    for outcome in outcomes:
        each = outcome.experiment
        option = f" --slowdown {each.slowdown}" if each.slowdown > 1 else ""
        implementation = f"{each.use}. {each.differences}".rstrip()
        parts += [
            f"## {each.name}\n*[{each.title.rstrip('.')}](https://arxiv.org/abs/{each.arxiv})*. "
            f"{each.source}.",
            f"- **Claim**: {each.claim}\n- **In tutti**: {implementation}\n"
            f"- **Works with your own model**: {each.own_model}.\n"
            f"- **Task**: {each.task}",
            f"```sh long\nscripts/reproduce {each.name}{option}\n```",
            " ".join(filter(None, [outcome.verdict_text(), each.remark])),
            outcome.table_of_checks(),
            f"![Results for {each.name}](papers/{each.name}.svg)",
            outcome.table_of_runs(),
            outcome.origin_text,
        ]
    return "\n\n".join(parts) + "\n"
