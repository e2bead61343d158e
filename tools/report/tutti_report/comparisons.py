"""Results of benchmarks/compare: several methods of training, each from several seeds."""

from dataclasses import dataclass
from statistics import median

from .content import (
    COMPUTE,
    FAILURE,
    NOTABLE_CAUSE,
    WAITING,
    Bars,
    Curve,
    Finding,
    Lines,
    Section,
    Table,
    counted,
    percent,
    rounded,
)
from .files import csv_rows, grouped, number

VALUES = ("step", "samples", "seconds", "sent_bytes", "step_ms", "exposed_ms", "accuracy")
TOLERATED_LOSS = 0.01  # of test accuracy, for a method that is recommended


@dataclass
class Method:
    name: str
    seeds: int
    diverged: int
    tests: list  # for each step with a test, the medians of VALUES over the seeds

    @property
    def last(self):
        return self.tests[-1]

    @property
    def sample_seconds(self):
        """The time of training for each sample; 0 if unknown. Steps cannot be compared, since methods differ in their samples."""
        return self.last["seconds"] / self.last["samples"] if self.last["samples"] else 0


def row_of(record):
    where = f"{record['ranks']} ranks" if record["ranks"].isdigit() else record["ranks"]
    setting = [record["options"] or "default options", where]
    setting += [
        f"{name} {record[key]}"
        for name, key in (("link", "link"), ("stragglers", "pace"))
        if record[key] != "none"
    ]
    row = {
        "setting": ", ".join(setting),
        "method": record["method"],
        "seed": record["seed"],
        "diverged": record["accuracy"] == "diverged",
    }
    return (
        row
        if row["diverged"]
        else {
            **row,
            **{key: number(record, key, required=key in ("step", "accuracy")) or 0 for key in VALUES},
        }
    )


def method_of(name, rows):
    by_step = grouped((row for row in rows if not row["diverged"]), lambda row: row["step"])
    tests = [{key: median(row[key] for row in by_step[step]) for key in VALUES} for step in sorted(by_step)]
    return Method(name, len({row["seed"] for row in rows}), sum(row["diverged"] for row in rows), tests)


def read(path, name):
    settings = grouped(csv_rows(path, row_of), lambda row: row["setting"])
    return name, {
        setting: [method_of(*item) for item in grouped(rows, lambda row: row["method"]).items()]
        for setting, rows in settings.items()
    }


def findings_of(source, setting, methods):
    for method in methods:
        if method.diverged:
            yield Finding(
                source,
                f"The method `{method.name}` has diverged with {method.diverged} of {counted(method.seeds, 'seed')}",
                FAILURE,
                f"Setting: {setting}.",
                "Try a smaller `--lr` with this method.",
            )
    first = methods[0]
    if not first.tests:
        return
    candidates = [
        method
        for method in methods
        if method.tests
        and not method.diverged
        and method.sample_seconds > 0
        and method.last["accuracy"] >= first.last["accuracy"] - TOLERATED_LOSS
    ]
    best = min(candidates, key=lambda method: method.sample_seconds, default=first)
    slow, fast = first.last["seconds"], best.sample_seconds * first.last["samples"]
    if 0 < fast < (1 - NOTABLE_CAUSE) * slow:
        yield Finding(
            source,
            f"Training with `{best.name}` takes {percent(1 - fast / slow)} less time than with `{first.name}`",
            1 - fast / slow,
            f"For {counted(first.last['samples'], 'sample')}, it takes {rounded(fast)} s instead of "
            f"{rounded(slow)} s. The test accuracy is "
            f"{100 * best.last['accuracy']:.2f} % against {100 * first.last['accuracy']:.2f} %. Setting: {setting}.",
            f"Use `{best.name}` in this setting.",
        )


def section_of(source, setting, methods):
    methods = [method for method in methods if method.tests]
    section = Section(f"Comparison: {source}", [f"Setting: {setting}. Values are medians over the seeds."])
    if not methods:
        return section
    for column, name, label, unit in (
        ("step", "steps", "step", 1),
        ("seconds", "seconds", "seconds of training", 1),
        ("sent_bytes", "bytes", "MB sent by rank 0", 1e6),
    ):
        curves = [
            Curve(
                method.name, [(test[column] / unit, 100 * test["accuracy"]) for test in method.tests], color
            )
            for color, method in enumerate(methods)
            if method.last[column]
        ]
        if curves:
            section.charts.append(Lines(f"Accuracy against {name}", label, "test accuracy, %", curves))
    section.charts.append(
        Bars(
            "Parts of a step on rank 0",
            "ms, mean",
            [method.name for method in methods],
            {
                COMPUTE: [method.last["step_ms"] - method.last["exposed_ms"] for method in methods],
                WAITING: [method.last["exposed_ms"] for method in methods],
            },
        )
    )
    section.tables.append(
        Table(
            "Results",
            ["method", "seeds", "ms per step", "MB sent by rank 0", "test accuracy"],
            [
                [
                    method.name,
                    str(method.seeds),
                    rounded(method.last["step_ms"]),
                    rounded(method.last["sent_bytes"] / 1e6),
                    f"{100 * method.last['accuracy']:.2f} %",
                ]
                for method in methods
            ],
        )
    )
    return section


def describe(files, report):
    for source, settings in files:
        for setting, methods in settings.items():
            report.sections.append(section_of(source, setting, methods))
            report.findings += findings_of(source, setting, methods)
