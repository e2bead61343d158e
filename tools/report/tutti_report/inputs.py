"""Recognizes inputs by their content, and collects what they show."""

import os
from pathlib import Path

from . import benchmarks, comparisons, runs, scaling, trace_section, traces
from .content import Report
from .files import InputError, columns_of, open_text

EXPECTED = (
    "expected the folder of a run, a trace, the output of tutti bench --format json or csv, or a CSV file of "
    "scripts/scaling/run or benchmarks/compare"
)


def kind_of(path):
    """Returns the module that reads this input."""
    if path.is_dir():
        if not (path / runs.METRICS).exists():
            raise InputError(f"the folder '{path}' has no {runs.METRICS}; {EXPECTED}")
        return runs
    with open_text(path) as file:
        start = file.read(1 << 16).strip()
    if not start and path.name == runs.METRICS:
        return runs
    if not start:
        raise InputError(f"'{path}' is empty; {EXPECTED}")
    first = next((line for line in start.splitlines() if line and not line.startswith("#")), "")
    columns = set(columns_of(first)[1])
    if start.startswith("["):
        return traces
    if (
        start.startswith("{")
        and '"collective"' in start
        and '"rows"' in start
        or {"bytes", "median_us"} <= columns
    ):
        return benchmarks
    if first.startswith("{") and '"train_loss"' in first:
        return runs
    if {"kind", "ranks", "size", "repeat"} <= columns:
        return scaling
    if {"method", "seed", "accuracy"} <= columns:
        return comparisons
    raise InputError(f"'{path}' begins with {start[:40]!r}; {EXPECTED}")


def names_of(paths):
    """Returns the paths without the folders that all of them share."""
    absolute = [Path(os.path.abspath(path)) for path in paths]
    absolute = [path.parent if path.name == runs.METRICS else path for path in absolute]
    common = os.path.commonpath([path.parent for path in absolute])
    return [os.path.relpath(path, common) for path in absolute]


def analyze(paths):
    """Returns the Report on these files and folders. Raises InputError."""
    # A model is read together with its measurements.
    models = {scaling.model_of(path) for path in paths if path.name}
    paths = [path for path in dict.fromkeys(paths) if path not in models]
    report = Report(names_of(paths))
    inputs = {kind: [] for kind in (traces, runs, comparisons, benchmarks, scaling)}
    for path, name in zip(paths, report.names):
        try:
            kind = kind_of(path)
            inputs[kind].append(kind.read(path, name))
        except OSError as error:
            raise InputError(f"cannot read '{error.filename or path}': {error.strerror}") from None
    trace_section.describe(inputs[traces], report)
    runs.describe(inputs[runs], inputs[traces], report)
    for kind in (comparisons, benchmarks, scaling):
        kind.describe(inputs[kind], report)
    report.findings.sort(key=lambda finding: -finding.cost)
    return report
