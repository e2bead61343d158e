"""The tables and the plot.

A result is a line of the results file: what Run.measure() returns, with the setting and the seed.
"""

import math
from statistics import median

from matplotlib import pyplot
from measuring.results import group_by

from .contenders import CONTENDERS

COLORS = {
    "limit": "black",
    "demo": "tab:brown",
    "powersgd": "tab:olive",
    "tutti": "tab:blue",
    "torchft": "tab:orange",
    "post-local": "tab:green",
    "ddp": "tab:purple",
}
# The title and the format of each figure that a result may have.
COLUMNS = {
    "step_ms": ("step (ms)", ".0f"),
    "gradient_ms": ("gradient (ms)", ".0f"),
    "computing": ("computing", ".0%"),
    "stops": ("stops (s)", ".1f"),
    "pause": ("pause (s)", ".1f"),
    "back": ("back (s)", ".0f"),
}


def contender_of(result):
    return result["setting"].partition(":")[0]


def at_target(result, target):
    """Returns the seconds and megabytes until the target, interpolated between two snapshots.

    Both are infinite if it was not reached.
    """
    *earlier, (seconds, loss, sent) = result["curve"]
    if not loss <= target:
        return math.inf, math.inf
    seconds_before, loss_before, sent_before = earlier[-1]
    excess = (target - loss) / (loss_before - loss)
    return seconds - excess * (seconds - seconds_before), sent - excess * (sent - sent_before)


def ranked(results, target):
    """Sorts results by their time to the target, and those that have not reached it by their last loss."""
    return sorted(results, key=lambda result: (at_target(result, target)[0], result["curve"][-1][1]))


def best_results(results, target):
    """Returns the fastest result of each contender."""
    return [ranked(tried, target)[0] for tried in group_by(results, contender_of).values()]


def format_seconds(seconds):
    return f"{seconds:.0f}" if seconds < math.inf else "never"


def print_table(groups, scenario):
    """Prints a row of medians for each list of results."""
    titles = [
        "setting",
        "seeds",
        "seconds to the target",
        "MB sent",
        "last loss",
        "steps",
        *(title for title, _ in COLUMNS.values()),
    ]
    print(f"\n| {' | '.join(titles)} |\n" + "|---" * len(titles) + "|")
    for results in groups:
        seconds, sent = zip(*(at_target(result, scenario.target) for result in results))
        spread = (
            f" ({format_seconds(min(seconds))} to {format_seconds(max(seconds))})" if len(results) > 1 else ""
        )
        megabytes = f"{median(sent):.1f}" if median(sent) < math.inf else "-"
        cells = [
            f"`{results[0]['setting']}`",
            str(len(results)),
            format_seconds(median(seconds)) + spread,
            megabytes,
            f"{median(result['curve'][-1][1] for result in results):.3f}",
            f"{median(result['steps'][0] for result in results):.0f}",
        ]
        for key, (_, form) in COLUMNS.items():
            value = median(math.inf if result.get(key) is None else result[key] for result in results)
            cells.append(format(value, form) if value < math.inf else "-")
        print(f"| {' | '.join(cells)} |")


def plot(groups, scenario, path):
    """Draws the run with the median time of each list of results. The legend has the medians."""
    pyplot.rcParams.update(
        {
            "axes.spines.top": False,
            "axes.spines.right": False,
            "svg.fonttype": "none",
            "svg.hashsalt": "tutti",
        }
    )
    figure, axes = pyplot.subplots(figsize=(7.5, 3), layout="constrained")
    for results in groups:
        result = ranked(results, scenario.target)[len(results) // 2]
        name = contender_of(result)
        seconds, sent = map(median, zip(*(at_target(each, scenario.target) for each in results)))
        outcome = f"{seconds:.0f} s" if seconds < math.inf else f"not within {scenario.timeout:.0f} s"
        if 0 < sent < math.inf:
            outcome += f", {sent:.0f} MB"
        times, losses, _ = zip(*result["curve"])
        axes.plot(
            times,
            losses,
            color=COLORS[name],
            linewidth=2.4 if name == "tutti" else 1.3,
            linestyle="--" if name == "limit" else "-",
            label=f"{CONTENDERS[name].title}: {outcome}",
        )
    axes.axhline(scenario.target, color="gray", linestyle=":", linewidth=1)
    axes.axvspan(
        scenario.kill,
        scenario.restart,
        color="tab:red",
        alpha=0.12,
        linewidth=0,
        label="a site is down",
    )
    axes.legend(frameon=False, title=f"To a loss of {scenario.target:g}", alignment="left")
    height = 0.4 * (losses[0] - scenario.target)  # the first steps would take most of the plot
    ranks = "{}, {} and {}".format(*scenario.ranks)
    axes.set(
        title=f"Sites of {ranks} ranks, {scenario.mbit} Mbit/s and 50 ms apart; one is three times slower",
        xlabel="seconds",
        ylabel="held-out loss",
        xlim=0,
        ylim=(scenario.target - height / 10, scenario.target + height),
    )
    figure.savefig(path, metadata={"Date": None})
