"""Answers how many nodes to use, with a table of speedup and node-hours for each workload."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from ..content import NOTABLE_OVERHEAD, Answer, RowStyle, Table, counted, rounded
from .axis import Axis
from .findings import is_affected
from .model_fit import workload_misfit
from .results import Result, ScalingRun, Shape, Workload
from .variants import is_exact, is_steady, method_of, options_of, recommended

MAX_HOURS = 1 / (1 - NOTABLE_OVERHEAD)  # relative to the baseline; from there on, scaling is poor
TITLES = {
    "train-weak": "with a fixed batch per rank",
    "train-strong": "with a fixed global batch",
    "command-weak": "with fixed work per rank",
    "command-strong": "with fixed total work",
}

Origin = Literal["measured", "unsteady", "predicted"]


@dataclass
class Step:
    """A row of the table. Its figures are relative to the baseline of the workload."""

    shape: Shape
    origin: Origin
    choice: Result  # the recommended variant
    speedup: float
    hours: float  # that all nodes together need for the same work; on a single node, all ranks
    exact_speedup: float  # without compression and local steps; 0 if unknown


def step_of(workload: Workload, results: Sequence[Result], origin: Origin) -> Step:
    axis, choice = Axis(workload.shapes), recommended(results)
    speedup = workload.speedup(choice)
    hours = axis.x(choice.case.shape) / axis.x(workload.base.case.shape) / speedup
    exact = choice if is_exact(choice) else next(filter(is_exact, results), None)
    return Step(choice.case.shape, origin, choice, speedup, hours, workload.speedup(exact) if exact else 0)


def measured_steps(workload: Workload) -> list[Step]:
    """If the baseline is unsteady, all speedups are."""
    groups = [[workload.base], *map(workload.on, workload.shapes[1:])]
    return [
        step_of(workload, results, "measured" if is_steady([workload.base, *results]) else "unsteady")
        for results in groups
    ]


def continued(measured: Result, model: Result, larger: Result) -> Result:
    """Returns the prediction `larger` with the options of `measured`. If the model was too optimistic for
    that job, it is taken to be so by the same factor for the larger one."""
    time = larger.time * max(1, measured.time / model.time)
    return replace(larger, rows=[replace(larger.rows[0], time=time, note=measured.rows[0].note)])


def predicted_steps(workload: Workload, model: Workload) -> Iterator[Step]:
    last = workload.shapes[-1]
    series = [(each, model.variants.get(each.case.variant, {})) for each in workload.on(last)]
    for shape in model.shapes:
        # The time for predictions may have run out between two variants.
        if shape.hosts > last.hosts and all({last, shape} <= times.keys() for _, times in series):
            results = [continued(each, times[last], times[shape]) for each, times in series]
            yield step_of(workload, results, "predicted")


def predictions(run: ScalingRun, workload: Workload) -> tuple[list[Step], str]:
    """Returns the rows for more nodes than were measured, and a sentence about them."""
    for model in run.model.workloads() if run.model else []:
        if (model.kind, model.size) == (workload.kind, workload.size):
            if not is_steady([workload.base, *workload.on(workload.shapes[-1])]):
                return [], "More nodes are not predicted, because the times are unsteady."
            if reason := workload_misfit(run, model):
                return [], f"More nodes are not predicted: {reason}."
            steps = list(predicted_steps(workload, model))
            return steps, "Predicted rows extend the last measured one by a model." if steps else ""
    return [], ""


def advised_step(steps: Sequence[Step], origin: Origin = "measured") -> Step | None:
    """Returns the fastest step that wastes little."""
    affordable = (step for step in steps if step.origin == origin and step.hours <= MAX_HOURS)
    return max(affordable, key=lambda step: step.speedup, default=None)


def advice_text(run: ScalingRun, axis: Axis, steps: Sequence[Step]) -> str:
    unit = axis.label.removesuffix("s")

    def count(step: Step) -> str:
        return counted(axis.x(step.shape), unit)

    def gain(step: Step) -> str:
        return f"{rounded(step.speedup)} times as fast, for {rounded(step.hours)} times the {unit}-hours"

    steady = [step for step in steps if step.origin == "measured"]
    advised = advised_step(steps)
    if not advised or len(steady) < 2:
        return f"The times are too unsteady to say how many {axis.label} to use."
    text = f"Use {count(advised)}"
    if not is_exact(advised.choice):
        text += f" with `{options_of(advised.choice)}`"
    text += "." if advised is steps[0] else f": that is {gain(advised)}."
    fastest = max(steady, key=lambda step: step.speedup)
    predicted = advised_step(steps, "predicted")
    if fastest is not advised:
        text += f" If only time counts, {count(fastest)} are {gain(fastest)}."
    elif advised is not steady[-1]:
        text += f" More {axis.label} are slower."
    elif predicted and predicted.speedup > advised.speedup:
        text += f" By the prediction, up to {count(predicted)} pay off."
    if is_affected(run, steady[-1].choice.hosts):
        text += " A fault of the cluster affects these times; see the findings."
    return text


def table_of(workload: Workload, axis: Axis, steps: Sequence[Step]) -> Table:
    has_variants = not all(is_exact(step.choice) for step in steps)
    header = [axis.label, "speedup", f"{axis.label.removesuffix('s')}-hours"]
    advised = advised_step(steps) if sum(step.origin == "measured" for step in steps) > 1 else None
    rows = []
    styles: list[RowStyle] = []
    for step in steps:
        mark = "" if step.origin == "measured" else f" ({step.origin})"
        rows.append([f"{axis.x(step.shape):,}{mark}", rounded(step.speedup), rounded(step.hours)])
        if has_variants:
            rows[-1].append("dense" if is_exact(step.choice) else method_of(step.choice).removeprefix("bsp+"))
            rows[-1].append(rounded(step.exact_speedup) if step.exact_speedup else "–")
        styles.append("uncertain" if mark else "advised" if step is advised else "")
    title = f"How many {axis.label}, {TITLES[workload.kind]}"
    return Table(title, header + ["variant", "speedup if dense"] * has_variants, rows, styles)


def answers_of(run: ScalingRun) -> Iterator[Answer]:
    workloads = [workload for workload in run.workloads() if len(workload.shapes) > 1]
    kinds = {workload.kind for workload in run.workloads()}
    for workload in workloads:
        axis = Axis(workload.shapes)
        predicted, about_predictions = predictions(run, workload)
        steps = measured_steps(workload) + predicted
        notes = [
            f"For {workload.description}. The advice is the fastest measured row with at most "
            f"{rounded(MAX_HOURS)} times the {axis.label.removesuffix('s')}-hours of the first.",
            about_predictions,
        ]
        if not all(is_exact(step.choice) for step in steps):
            notes.append("Variants other than dense can cost accuracy.")
        if workload.kind == "train-weak":
            notes.append("The speedup counts samples per second; a larger global batch may need more epochs.")
            if "train-strong" not in kinds:
                notes.append('To measure a fixed global batch, use `--kinds "links train-strong"`.')
        text = advice_text(run, axis, steps)
        yield Answer(run.name, text, table_of(workload, axis, steps), " ".join(filter(None, notes)))
