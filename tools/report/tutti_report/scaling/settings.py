"""The settings that a scaling run recommends."""

import json
import shlex
from collections.abc import Iterator, Sequence
from itertools import groupby

from ..content import Setting, size
from .findings import CLEARLY_FASTER, is_affected
from .node_count import advised_step, measured_steps
from .results import Result, ScalingRun, Sweep, Workload, large
from .variants import is_exact, is_steady, method_of, options_of, recommended

WINNING_SIZES = 3  # consecutive sizes at which another algorithm must win, unless these are the large sizes


def sites_setting(run: ScalingRun) -> Iterator[Setting]:
    if run.network and run.network.sites and not run.has_sites:
        cases = [
            f"  {'|'.join(map(shlex.quote, hosts))}) export TUTTI_SITE=site{number} ;;"
            for number, hosts in enumerate(run.network.sites, 1)
        ]
        yield Setting(
            run.name,
            f"Declare the {len(cases)} groups of nodes as sites, so that each value crosses their uplinks "
            "only once. Put these lines into the script that starts each rank.",
            ['case "$(hostname)" in', *cases, "esac"],
        )


def training_lines(result: Result) -> list[str]:
    method = json.dumps(method_of(result))
    return [
        f"tutti train {options_of(result)}",
        f"sync = tutti_torch.synchronize(model, optimizer, method={method}, steps=steps)  # PyTorch",
        f"tutti::Synchronizer sync(world, tensors, {{.method = {method}, .steps = steps}});  // C++",
    ]


def price_of(options: str) -> tuple[str, str]:
    """Says what these options of `tutti train` cost in convergence, and where the table is."""
    if "--sync local" in options:
        return (
            "Local SGD changes the convergence. On our 9 test tasks at their usual learning rates, periods "
            "of 4 and 16 steps with int4 kept at least 33 % and 30 % of what synchronous SGD gains over a "
            "single rank, and a period of 4 with blocktopk:values=2bit:density=0.15 at least 11 %. They "
            "kept the least in a short fine-tuning run, which needs scale-rate=on. Longer periods and codecs "
            "that lose more can cost more, and a learning rate that is already high can diverge.",
            "results.md#kinds-of-models",
        )
    return (
        "Compression can change the convergence. In our test, bf16, int8 and int4 each lost less than 0.5 "
        "percentage points of accuracy, and topk up to 1.4.",
        "results.md#accuracy-with-compression",
    )


def training_setting(run: ScalingRun, workload: Workload, earlier: Sequence[Setting]) -> Iterator[Setting]:
    """Advises for the recommended number of nodes, or if that is the baseline, for the most nodes."""
    shapes = [shape for shape in workload.shapes if len(workload.on(shape)) > 1]
    shapes = [shape for shape in shapes if is_steady(workload.on(shape))]
    if not shapes:
        return
    advised = advised_step(measured_steps(workload))
    shape = advised.shape if advised and advised.shape in shapes and advised.speedup > 1 else shapes[-1]
    results = workload.on(shape)
    simplest = results[0]
    choice = recommended(results)
    where = f"For {workload.title} to {shape}, with {workload.description},"
    if is_exact(choice):
        others = " or ".join(result.case.variant for result in results if not is_exact(result))
        rest = f": {others} would gain little" if others else ""
        yield Setting(run.name, f"{where} keep the default, dense gradients{rest}.")
        return
    name = "the plan of the method auto" if choice.case.variant == "auto" else choice.case.variant
    reason = f"{where} use {name}"
    if choice is not simplest:
        gain = choice.throughput / simplest.throughput
        reason += f", which has {gain:.1f} times the throughput of {simplest.case.variant}"
    if is_affected(run, choice.hosts):
        reason += " on the links as they are now"
    if any(setting.lines == training_lines(choice) for setting in earlier):
        yield Setting(run.name, f"{reason}. Its options and their price are the same as above.")
        return
    price, reference = price_of(choice.rows[0].note)
    reason += f". {price} Compare the loss of your model with that of a dense run."
    if choice.case.variant == "auto":
        reason += (
            " The plan fits only this size and step time. For another model, use the method `auto` itself, "
            "or repeat the run with `--parameters` and `--compute`."
        )
    yield Setting(run.name, reason, training_lines(choice), reference)


def is_clearly_faster(fast: Result, slow: Result) -> bool:
    """All repeats must win by far, and neither median may lie within the spread of the other's calls."""
    return (
        is_steady([fast, slow])
        and CLEARLY_FASTER * fast.slowest < slow.fastest
        and fast.spread[1] < slow.time
        and fast.time < slow.spread[0]
    )


def wins(selected: Sweep, other: Sweep) -> Iterator[tuple[Result, Result]]:
    """Yields the results of both sweeps at the sizes where `other` is faster by more than noise explains."""
    by_size = {result.case.size: result for result in other}
    common = [result for result in selected if result.case.size in by_size]
    for is_faster, group in groupby(
        common, lambda result: is_clearly_faster(by_size[result.case.size], result)
    ):
        results = list(group)
        if is_faster and (len(results) >= WINNING_SIZES or (len(results) > 1 and results == large(common))):
            yield from ((result, by_size[result.case.size]) for result in results)


def tuning_setting(run: ScalingRun) -> Iterator[Setting]:
    selected = run.sweeps()
    pairs = [
        pair
        for algorithm in run.algorithms
        for shape, sweep in run.sweeps(algorithm).items()
        for pair in wins(selected.get(shape, []), sweep)
    ]
    if not pairs or run.device != "cpu":  # `tutti tune` measures only buffers in host memory
        return
    slow, fast = max(pairs, key=lambda pair: (pair[0].case.shape, pair[0].time / pair[1].time))
    shape = slow.case.shape
    launcher = run.comments.get("launcher", "mpirun")
    if launcher.startswith("srun"):
        launcher += f" --nodes {shape.hosts}"
    elif hostfile := run.comments.get("hostfile"):
        launcher += f" --hostfile {shlex.quote(hostfile)}"
    largest = selected[shape][-1].case.size
    yield Setting(
        run.name,
        f"Tune the choice of algorithms: on {shape}, {fast.case.variant} is {slow.time / fast.time:.1f} "
        f"times as fast at {size(slow.case.size)} as the selected algorithm. Later jobs with the same nodes "
        "and ranks use the result. For floating-point sums on more than two ranks, they select the ring or "
        "the tree only with `TUTTI_ORDER=any`, which gives up the fixed order of the additions. Start your "
        "job like the second command, which shows the new choice.",
        [
            f"{launcher} -n {shape.ranks} tutti tune --collective {run.collective} -e {largest:.0f}",
            f"{launcher} -n {shape.ranks} env TUTTI_ORDER=any tutti explain --bytes {slow.case.size:.0f}",
        ],
        "guides/allreduce.md#is-the-result-deterministic",
    )


def settings_of(run: ScalingRun) -> Iterator[Setting]:
    yield from sites_setting(run)
    settings: list[Setting] = []
    for workload in run.workloads():
        settings += training_setting(run, workload, tuple(settings))
    yield from settings
    yield from tuning_setting(run)
