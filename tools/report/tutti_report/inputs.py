"""Recognizes inputs by their content, and collects what they show."""

import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from . import benchmarks, comparisons, nccl_tests, runs, scaling, trace_section, traces
from .benchmarks import Benchmark
from .comparisons import Comparison
from .content import Report
from .files import InputError, columns_of, open_text
from .runs import Run
from .scaling import Series
from .traces import Trace

EXPECTED = (
    "expected the folder of a run, a trace, the output of tutti bench --format json or csv, a log of "
    "nccl-tests, or a CSV file of scripts/scaling/run or benchmarks/compare"
)


@dataclass
class Inputs:
    """What the files contain, by their kind."""

    traces: list[Trace] = field(default_factory=list)
    runs: list[Run] = field(default_factory=list)
    comparisons: list[Comparison] = field(default_factory=list)
    benchmarks: list[Benchmark] = field(default_factory=list)
    scaling: list[list[Series]] = field(default_factory=list)  # a list for each file

    def read(self, path: Path, name: str) -> None:
        if path.is_file() and nccl_tests.is_log(path):
            self.benchmarks += nccl_tests.read(path, name)
            return
        match kind_of(path):
            case "trace":
                self.traces.append(traces.read(path, name))
            case "run":
                self.runs.append(runs.read(path, name))
            case "comparison":
                self.comparisons += comparisons.read(path, name)
            case "benchmark":
                self.benchmarks += benchmarks.read(path, name)
            case "scaling":
                self.scaling.append(scaling.read(path, name))


def kind_of(path: Path) -> Literal["trace", "run", "comparison", "benchmark", "scaling"]:
    if path.is_dir():
        if not (path / runs.METRICS).exists():
            raise InputError(f"the folder '{path}' has no {runs.METRICS}; {EXPECTED}")
        return "run"
    with open_text(path) as file:
        start = file.read(1 << 16).strip()
    if not start and path.name == runs.METRICS:
        return "run"
    if not start:
        raise InputError(f"'{path}' is empty; {EXPECTED}")
    first = next((line for line in start.splitlines() if line and not line.startswith("#")), "")
    columns = set(columns_of(first)[1])
    if start.startswith("["):
        return "trace"
    is_bench_json = start.startswith("{") and '"collective"' in start and '"rows"' in start
    if is_bench_json or {"bytes", "median_us"} <= columns:
        return "benchmark"
    if first.startswith("{") and '"train_loss"' in first:
        return "run"
    if {"kind", "ranks", "size", "repeat"} <= columns:
        return "scaling"
    if {"method", "seed", "accuracy"} <= columns:
        return "comparison"
    raise InputError(f"'{path}' begins with {start[:40]!r}; {EXPECTED}")


def names_of(paths: Iterable[Path]) -> list[str]:
    """Returns the paths without the folders that all of them share."""
    absolute = [Path(os.path.abspath(path)) for path in paths]
    absolute = [path.parent if path.name == runs.METRICS else path for path in absolute]
    common = os.path.commonpath([path.parent for path in absolute])
    return [os.path.relpath(path, common) for path in absolute]


def analyze(paths: Sequence[Path]) -> Report:
    """Returns the Report on these files and folders. Raises InputError."""
    # A model is read together with its measurements.
    models = {scaling.model_of(path) for path in paths if path.name}
    paths = [path for path in dict.fromkeys(paths) if path not in models]
    report = Report(names_of(paths))
    inputs = Inputs()
    for path, name in zip(paths, report.names):
        try:
            inputs.read(path, name)
        except OSError as error:
            raise InputError(f"cannot read '{error.filename or path}': {error.strerror}") from None
    trace_section.describe(inputs.traces, report)
    runs.describe(inputs.runs, inputs.traces, report)
    comparisons.describe(inputs.comparisons, report)
    benchmarks.describe(inputs.benchmarks, report)
    scaling.describe(inputs.scaling, report)
    report.findings.sort(key=lambda finding: -finding.cost)
    return report
