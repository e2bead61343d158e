"""Checks whether this machine can keep the pace of an experiment, and slows experiments down if it cannot.

A paced step sleeps until its time has passed. If the computation alone takes longer, the stragglers and links
of the experiment are no longer as slow, in relation to a step, as its checks assume. The results do not show
this, since their step times include waiting. So a calibration measures the steps without any waiting.
"""

import dataclasses
import math
import re

from measuring.training_csv import REGIME_SECONDS, Run

TIME_COLUMNS = ("seconds", "step_ms", "speed")
CALIBRATION_STEPS = 200
HEADROOM = 1.25  # of the recommended factor, since the next calibration will differ


def paces_of(run):
    """Returns the step times in ms. There are none if the run has no pace."""
    return {int(each) for each in re.findall(r"\d+", run.pace)}


def needs_pace(experiment):
    """Whether a check reads the time of a paced run, or a result that a time limit, a straggler or a slow
    link has shaped."""
    runs = experiment.all_runs()
    for check in experiment.checks:
        for operand in (check.left, check.right):
            for label in [operand] if isinstance(operand, str) else operand[1:]:
                run = runs[label]
                if paces_of(run) and (
                    check.column in TIME_COLUMNS
                    or "--seconds" in run.options
                    or len(paces_of(run)) > 1
                    or run.link != "none"
                ):
                    return True
    return False


def calibration_for(run):
    """Returns a run of the same model and ranks, which neither sleep nor communicate before its end."""
    model = re.sub(r" --(steps|seconds|regime-seconds) \d+| --by-label", "", run.options)
    method = f"local:outer-momentum=0:period={2 * CALIBRATION_STEPS}"
    return Run(f"{model} --steps {CALIBRATION_STEPS}", run.ranks, "none", "none", method, "1")


def shortfall(runs, step_ms_of):
    """Returns the measured and the required step time of the run that would miss its pace by the largest
    factor, or None if all runs can keep their pace. `step_ms_of` carries out a calibration."""
    times = [(step_ms_of(calibration_for(run)), min(paces_of(run))) for run in runs if paces_of(run)]
    late = [(measured, required) for measured, required in times if measured > required]
    return max(late, key=lambda pair: pair[0] / pair[1], default=None)


def factor_for(measured, required, factor):
    """`required` already includes `factor`."""
    return math.ceil(HEADROOM * factor * measured / required)


def scaled(pattern, factor, text):
    """Multiplies each number that matches the pattern."""
    return re.sub(pattern, lambda number: f"{float(number[0]) * factor:g}", text)


def slowed_run(run, factor):
    options = scaled(r"(?<=--seconds )\d+", factor, run.options)
    if "/" in run.pace:
        options += f" --regime-seconds {REGIME_SECONDS * factor}"
    return run._replace(
        options=options,
        link=scaled(r"[\d.]+(?=[kmg]bit)", 1 / factor, scaled(r"[\d.]+(?=[um]?s)", factor, run.link)),
        pace=scaled(r"\d+", factor, run.pace),
        method=scaled(r"(?<=:deadline=)[\d.]+", factor, run.method),
    )


def slowed(experiment, factor):
    """Returns the experiment with all durations multiplied by the factor, and all bandwidths divided by it.

    An experiment without a pace stays as it is. Its steps cannot be stretched, so a slower link would change
    the ratio of communication to computation.
    """
    if factor == 1 or not all(map(paces_of, experiment.all_runs().values())):
        return experiment

    def runs(by_label):
        return {label: slowed_run(run, factor) for label, run in by_label.items()}

    def prose(text):
        durations = r"\d+(?=( of the \d+)? (seconds|ms)\b)"
        return scaled(r"\d+(?= Mbit/s)", 1 / factor, scaled(durations, factor, text))

    shortest = factor * min(min(paces_of(run)) for run in experiment.all_runs().values())
    return dataclasses.replace(
        experiment,
        runs=runs(experiment.runs),
        references=runs(experiment.references),
        more=runs(experiment.more),
        task=f"{prose(experiment.task)} The experiment was slowed down by a factor of {factor}, which these "
        f"figures include. Its shortest steps take {shortest} ms.",
        remark=prose(experiment.remark),
        slowdown=factor,
    )
