"""Results of benchmarks/training/compare: several methods of training, each from several seeds."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import astuple, dataclass
from pathlib import Path
from statistics import median

from .content import (
    COMPUTE,
    FAILURE,
    NOTABLE_CAUSE,
    TOLERATED_LOSS,
    WAITING,
    Bars,
    Curve,
    Finding,
    Lines,
    Report,
    Section,
    Table,
    counted,
    percent,
    rounded,
)
from .files import Record, csv_rows, grouped, optional_number


@dataclass
class Test:
    """The state of a training when its model was tested. Unknown values are 0."""

    step: float
    samples: float
    seconds: float
    sent_bytes: float
    step_ms: float
    exposed_ms: float
    accuracy: float


@dataclass
class Row:
    setting: str
    method: str
    seed: str
    test: Test | None  # None if the model has diverged


@dataclass
class Method:
    name: str
    seeds: int
    diverged: int
    tests: list[Test]  # for each step with a test, the medians over the seeds

    @property
    def last(self) -> Test:
        return self.tests[-1]

    @property
    def sample_seconds(self) -> float:
        """The time of training for each sample; 0 if unknown.

        Steps cannot be compared, since methods differ in their samples.
        """
        return self.last.seconds / self.last.samples if self.last.samples else 0


@dataclass
class Comparison:
    """The methods that a file has for one setting."""

    source: str
    setting: str
    methods: list[Method]


def test_of(record: Record) -> Test:
    return Test(
        step=optional_number(record, "step") or 0,
        samples=optional_number(record, "samples") or 0,
        seconds=optional_number(record, "seconds") or 0,
        sent_bytes=optional_number(record, "sent_bytes") or 0,
        step_ms=optional_number(record, "step_ms") or 0,
        exposed_ms=optional_number(record, "exposed_ms") or 0,
        accuracy=optional_number(record, "accuracy") or 0,
    )


def median_of(tests: Iterable[Test]) -> Test:
    columns = zip(*map(astuple, tests))
    return Test(*map(median, columns))


def row_of(record: Record) -> Row:
    where = f"{record['ranks']} ranks" if record["ranks"].isdigit() else record["ranks"]
    setting = [record["options"] or "default options", where]
    setting += [
        f"{name} {record[key]}"
        for name, key in (("link", "link"), ("stragglers", "pace"))
        if record[key] != "none"
    ]
    test = None if record["accuracy"] == "diverged" else test_of(record)
    return Row(", ".join(setting), record["method"], record["seed"], test)


def method_of(name: str, rows: Sequence[Row]) -> Method:
    by_step = grouped((row.test for row in rows if row.test), lambda test: test.step)
    return Method(
        name,
        seeds=len({row.seed for row in rows}),
        diverged=sum(row.test is None for row in rows),
        tests=[median_of(by_step[step]) for step in sorted(by_step)],
    )


def read(path: Path, name: str) -> Iterator[Comparison]:
    for setting, rows in grouped(csv_rows(path, row_of), lambda row: row.setting).items():
        by_method = grouped(rows, lambda row: row.method)
        yield Comparison(name, setting, [method_of(method, own) for method, own in by_method.items()])


def findings_of(source: str, setting: str, methods: Sequence[Method]) -> Iterator[Finding]:
    for method in methods:
        if method.diverged:
            yield Finding(
                source,
                f"The method `{method.name}` has diverged with {method.diverged} of "
                f"{counted(method.seeds, 'seed')}",
                FAILURE,
                f"Setting: {setting}.",
                "Try a smaller `--lr` with this method.",
            )
    first = methods[0]
    if not first.tests or not first.last.accuracy:
        return
    candidates = [
        method
        for method in methods
        if method.tests
        and not method.diverged
        and method.sample_seconds > 0
        and method.last.accuracy >= first.last.accuracy - TOLERATED_LOSS
    ]
    best = min(candidates, key=lambda method: method.sample_seconds, default=first)
    slow = first.last.seconds
    fast = best.sample_seconds * first.last.samples
    if 0 < fast < (1 - NOTABLE_CAUSE) * slow:
        yield Finding(
            source,
            f"Training with `{best.name}` takes {percent(1 - fast / slow)} less time than with "
            f"`{first.name}`",
            1 - fast / slow,
            f"For {counted(first.last.samples, 'sample')}, it takes {rounded(fast)} s instead of "
            f"{rounded(slow)} s. The test accuracy is "
            f"{100 * best.last.accuracy:.2f} % against {100 * first.last.accuracy:.2f} %. "
            f"Setting: {setting}.",
            f"Use `{best.name}` in this setting.",
        )


def accuracy_chart(
    methods: Sequence[Method], name: str, x_label: str, x_of: Callable[[Test], float]
) -> Lines:
    curves = [
        Curve(method.name, [(x_of(test), 100 * test.accuracy) for test in method.tests], color)
        for color, method in enumerate(methods)
        if x_of(method.last) and method.last.accuracy
    ]
    return Lines(f"Accuracy against {name}", x_label, "test accuracy, %", curves)


def parts_chart(methods: Sequence[Method]) -> Bars:
    parts = {
        COMPUTE: [method.last.step_ms - method.last.exposed_ms for method in methods],
        WAITING: [method.last.exposed_ms for method in methods],
    }
    return Bars("Parts of a step on rank 0", "ms, mean", [method.name for method in methods], parts)


def table_row(method: Method) -> list[str]:
    return [
        method.name,
        str(method.seeds),
        rounded(method.last.step_ms) if method.last.step_ms else "–",
        rounded(method.last.sent_bytes / 1e6) if method.last.sent_bytes else "–",
        f"{100 * method.last.accuracy:.2f} %" if method.last.accuracy else "–",
    ]


def section_of(source: str, setting: str, methods: Sequence[Method]) -> Section:
    methods = [method for method in methods if method.tests]
    section = Section(f"Comparison: {source}", [f"Setting: {setting}. Values are medians over the seeds."])
    if not methods:
        return section
    charts = [
        accuracy_chart(methods, "steps", "step", lambda test: test.step),
        accuracy_chart(methods, "seconds", "seconds of training", lambda test: test.seconds),
        accuracy_chart(methods, "bytes", "MB sent by rank 0", lambda test: test.sent_bytes / 1e6),
    ]
    section.charts += [chart for chart in charts if chart.curves]
    if any(method.last.step_ms for method in methods):
        section.charts.append(parts_chart(methods))
    header = ["method", "seeds", "ms per step", "MB sent by rank 0", "test accuracy"]
    section.tables.append(Table("Results", header, [table_row(method) for method in methods]))
    return section


def describe(comparisons: Iterable[Comparison], report: Report) -> None:
    for each in comparisons:
        report.sections.append(section_of(each.source, each.setting, each.methods))
        report.findings += findings_of(each.source, each.setting, each.methods)
