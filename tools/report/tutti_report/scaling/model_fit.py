"""Tells whether the predictions of a scaling run agree with its measurements."""

from collections.abc import Sequence

from ..content import rounded
from .axis import Axis
from .results import Result, ScalingRun, Workload

MODEL_TOLERANCE = 1.5  # factor between a measured time and the model's


def misfit(run: ScalingRun, axis: Axis, pairs: Sequence[tuple[Result, float]]) -> str:
    """Says why the predictions on `axis` are not to be trusted, or returns an empty string. `pairs` has
    measurements with their predicted times."""
    if not run.results:
        return ""
    checks = [(result, result.time / time) for result, time in pairs if axis.x(result.case.shape) > 1]
    if not checks:
        return f"no measurement on several {axis.label} confirms the model"
    result, ratio = max(checks, key=lambda check: max(check[1], 1 / check[1]))
    if 1 / MODEL_TOLERANCE <= ratio <= MODEL_TOLERANCE:
        return ""
    return f"on {result.case.shape}, the measured time is {rounded(ratio)} times the model's"


def workload_misfit(run: ScalingRun, predicted: Workload) -> str:
    times = {each.case: each.time for results in predicted.variants.values() for each in results.values()}
    pairs = [(result, times[result.case]) for result in run.results if result.case in times]
    return misfit(run, Axis(predicted.shapes), pairs)
