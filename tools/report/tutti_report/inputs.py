"""Recognizes inputs by their content, and collects what they show."""

import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from . import (
    benchmarks,
    comparisons,
    links,
    nccl_tests,
    runs,
    trace_section,
    traces,
)
from .benchmarks import Benchmark
from .comparisons import Comparison
from .content import Report, printable
from .files import InputError, csv_reader, open_text, require_known_format
from .merging import merged
from .runs import Run
from .scaling import results, section
from .scaling.baseline import Baseline
from .scaling.results import ScalingRun
from .traces import Trace

EXPECTED = (
    "expected the directory of a run, a trace, the output of tutti bench --format json or csv, a log of "
    "nccl-tests, or a CSV file of scripts/scaling/run or benchmarks/training/compare"
)


@dataclass
class Inputs:
    """What the files contain, by their kind."""

    traces: list[Trace] = field(default_factory=list)
    runs: list[Run] = field(default_factory=list)
    comparisons: list[Comparison] = field(default_factory=list)
    benchmarks: list[Benchmark] = field(default_factory=list)
    scaling: list[ScalingRun] = field(default_factory=list)
    networks: list[links.Network] = field(default_factory=list)

    def read(self, path: Path, name: str) -> None:
        match kind_of(path):
            case "trace":
                self.traces.append(traces.read(path, name))
            case "run":
                self.runs.append(runs.read(path, name))
            case "comparison":
                self.comparisons += comparisons.read(path, name)
            case "links":
                self.networks.append(links.read(path, name))
            case "benchmark":
                self.benchmarks += benchmarks.read(path, name)
            case "nccl-tests":
                self.benchmarks += nccl_tests.read(path, name)
            case "scaling":
                self.scaling.append(results.read(path, name))


def kind_of(
    path: Path,
) -> Literal["trace", "run", "comparison", "links", "benchmark", "nccl-tests", "scaling"]:
    if path.is_dir():
        if not (path / runs.METRICS).exists():
            raise InputError(f"the directory '{path}' has no {runs.METRICS}; {EXPECTED}")
        return "run"
    with open_text(path) as file:
        text = file.read(1 << 16)
    require_known_format(text, path)  # a newer format may lack what identifies it below
    start = text.strip()
    if not start and path.name == runs.METRICS:
        return "run"
    if not start:
        raise InputError(f"'{path}' is empty; {EXPECTED}")
    lines = list(enumerate(text.splitlines(), 1))
    content = ((number, line.strip()) for number, line in lines if line.strip() and not line.startswith("#"))
    line_number, first = next(content, lines[-1])
    columns = set(csv_reader([printable(first)], strict=False).fieldnames or [])
    is_bench_json = start.startswith("{") and '"collective"' in start and '"rows"' in start
    if is_bench_json or {"bytes", "median_us"} <= columns:
        return "benchmark"
    if first.startswith("{") and '"train_loss"' in first:
        return "run"
    if {"kind", "ranks", "size", "repeat"} <= columns:
        return "scaling"
    if {"sender", "receiver"} <= columns:
        return "links"
    if {"method", "seed", "accuracy"} <= columns:
        return "comparison"
    # This test may read the whole file. It precedes that for a trace, since a log can also begin with "[".
    if nccl_tests.is_log(path):
        return "nccl-tests"
    if start.startswith("["):
        return "trace"
    raise InputError(f"{path}:{line_number}: found {first[:40]!r}; {EXPECTED}")


def names_of(paths: Iterable[Path]) -> list[str]:
    """Returns the paths without the folders that all of them share."""
    absolute = [Path(os.path.abspath(path)) for path in paths]
    absolute = [path.parent if path.name == runs.METRICS else path for path in absolute]
    common = os.path.commonpath([path.parent for path in absolute])
    return [os.path.relpath(path, common) for path in absolute]


def read_all(paths: Sequence[Path], names: Sequence[str]) -> Inputs:
    inputs = Inputs()
    for path, name in zip(paths, names):
        try:
            inputs.read(path, name)
        except OSError as error:
            raise InputError(f"cannot read '{error.filename or path}': {error.strerror}") from None
    return inputs


def read_baseline(path: Path, tolerance: float, inputs: Inputs) -> Baseline:
    earlier = read_all([path], [str(path)]).scaling
    if not earlier or not inputs.scaling:
        problem = "no input is one" if earlier else f"'{path}' is none"
        raise InputError(
            f"--baseline compares scaling runs, but {problem}; name files of scripts/scaling/run"
        )
    return Baseline(earlier[0], tolerance)


def analyze(paths: Sequence[Path], baseline_path: Path | None = None, tolerance: float = 0) -> Report:
    """Returns the Report on these files and folders. The times of a scaling run may exceed those of the
    baseline by the share `tolerance`. Raises InputError."""
    companions = {companion for path in paths if path.name for companion in results.companions_of(path)}
    paths = [path for path in dict.fromkeys(paths) if path not in companions]
    report = Report(names_of(paths))
    inputs = read_all(paths, report.names)
    baseline = read_baseline(baseline_path, tolerance, inputs) if baseline_path else None
    section.describe(inputs.scaling, inputs.benchmarks, baseline, report)
    ordered = len(report.findings)  # a scaling run puts causes first, whatever they cost
    trace_section.describe(inputs.traces, report)
    runs.describe(inputs.runs, inputs.traces, report)
    comparisons.describe(inputs.comparisons, report)
    links.describe(inputs.networks, report)
    benchmarks.describe(inputs.benchmarks, report)
    report.findings[ordered:] = sorted(merged(report.findings[ordered:]), key=lambda finding: -finding.cost)
    return report
