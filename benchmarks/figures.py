"""Writes the headline tables of docs/results.md, and the plots, from the data files in docs/data.

A table replaces the lines between `<!-- figures.py: NAME -->` and `<!-- end -->`, where NAME is a function of
this script. Numbers in sentences, also in README.md, are only checked, because a new number may need a new
sentence: the script fails, and prints each phrase that a page should contain but does not.

benchmarks/README.md has the command that measures each data file. This script needs only matplotlib.
"""

import math
import re
from collections.abc import Collection
from pathlib import Path
from statistics import geometric_mean, median
from types import SimpleNamespace
from typing import Any

from measuring.data_files import measured_at, read_results
from measuring.operation_ratios import ASYNCHRONOUS, BLOCKING, SYMMETRIC, ratio_grid, size_text
from measuring.results import markdown_table
from training.sites import report
from tutti_report.command_line import ROOT, Failure, Parser, run_script
from tutti_report.files import grouped

LAYOUTS = {
    "slow-link-nodes": "2 nodes with 6 ranks each",
    "slow-link-sites": "2 sites with 3 nodes each, 1 rank per node",
}
SLOW_LINK_COLUMNS = {
    "Open MPI with han": "Open MPI 4.1",
    "Gloo": "Gloo",
    "tutti": "tutti",
    "tutti, int8": "tutti with int8 (a whole DDP step)",
}
METHODS = {
    "limit": "Ideal DDP (simulated)",
    "tutti": "tutti with `auto:pace=on`",
    "demo": "DeMo (our reimplementation)",
    "torchft": "torchft's Streaming DiLoCo",
    "post-local": "PyTorch's post-local SGD",
    "powersgd": "PyTorch's PowerSGD, rank 1",
    "ddp": "DDP on Gloo",
}


def read(name):
    return read_results(ROOT / f"docs/data/{name}.jsonl")


def with_origins(table, *names):
    """Adds a paragraph that says where the data files of a table come from, and links to them."""
    origins = []
    for name in names:
        settings, results = read(name)
        if not all("origin" in settings or "origin" in result for result in results):
            raise Failure(f"docs/data/{name}.jsonl has results without an origin")
        origins += [line["origin"] for line in [settings, *results] if "origin" in line]
    links = ", ".join(f"[`{name}.jsonl`](data/{name}.jsonl)" for name in names)
    return f"{table}\n\n{measured_at(origins)} Data: {links}."


def operations_in(state: str, cells: Collection[str], name: str = "operations") -> list[dict[str, Any]]:
    return [each for each in read(name)[1] if each["state"] == state and each["cell"] in cells]


def mean_ratio(results: list[dict[str, Any]]) -> float:
    return geometric_mean(each["ratio"] for each in results)


def summary_of(results: list[dict[str, Any]]) -> str:
    worst = min(results, key=lambda each: each["ratio"])
    where = worst["cell"].partition("/")[0] + (f", {size_text(worst['bytes'])}" if worst["bytes"] else "")
    return f"{mean_ratio(results):.2f}; lowest {worst['ratio']:.2f} ({where})"


def operations() -> str:
    groups: dict[str, tuple[Collection[str], int]] = {
        "Allreduce": (["allreduce"], 0),
        "Asynchronous calls": (ASYNCHRONOUS, 0),
        "Symmetric buffers, from 52 KB on": (SYMMETRIC, 52_000),
    }
    lines = [
        [name]
        + [
            summary_of([each for each in operations_in(state, cells) if each["bytes"] >= least_bytes])
            for state in ("near", "far")
        ]
        for name, (cells, least_bytes) in groups.items()
    ]
    table = markdown_table(["Mean ratio on one node", "Near cores", "Far cores"], lines)
    return with_origins(table, "operations", "operations-nodes")


def between_nodes() -> list[dict[str, Any]]:
    return operations_in("near", BLOCKING, "operations-nodes")


def plot_operations(path: Path) -> None:
    """Draws the ratios of the blocking operations as heat maps: blue where tutti is faster, and else red."""
    panels = {
        "One node, near cores": operations_in("near", BLOCKING),
        "One node, far cores": operations_in("far", BLOCKING),
        "Two nodes, TCP": between_nodes(),
    }
    figure, all_axes = report.new_plot(len(panels), height=4.4)
    for axes, (title, results) in zip(all_axes, panels.items()):
        sizes, rows = ratio_grid(results)
        ratios = [[round(ratio, 2) if ratio else math.nan for ratio in rows[name]] for name in BLOCKING]
        shades = [list(map(math.log2, line)) for line in ratios]
        axes.imshow(shades, cmap="RdBu", vmin=-1.7, vmax=1.7, aspect="auto")
        for y, line in enumerate(ratios):
            for x, ratio in enumerate(line):
                if not math.isnan(ratio):
                    color = "white" if abs(shades[y][x]) > 1 else "black" if ratio >= 1 else "darkred"
                    weight = "bold" if ratio < 1 else "normal"
                    axes.text(x, y, f"{ratio:.2f}", ha="center", va="center", c=color, weight=weight, size=8)
        axes.set_xticks(range(len(sizes)), [size_text(size).replace(" ", "\n") for size in sizes])
        axes.set_yticks(range(len(BLOCKING)), BLOCKING)
        axes.set_title(f"{title} (mean {mean_ratio(results):.2f})", size=10)
        axes.spines[:].set_visible(False)
        axes.tick_params(length=0, labelsize=9)
    figure.suptitle(
        "Time of the fastest MPI library ÷ time of tutti (blue: tutti is faster; red: MPI is faster)"
    )
    figure.savefig(path, metadata={"Date": None})


def slow_link():
    lines = []
    for name, layout in LAYOUTS.items():
        results = {result["library"]: result for result in read(name)[1]}
        cells = ("{ms:,.0f} ms ({buffers:.2f})".format(**results[library]) for library in SLOW_LINK_COLUMNS)
        lines.append([layout, *cells])
    return with_origins(markdown_table(["Layout", *SLOW_LINK_COLUMNS.values()], lines), *LAYOUTS)


def seconds_to_target():
    """Returns the median seconds of each method of three_sites.py, with its best setting."""
    scenario, results = read("three-sites")
    return {
        report.contender_of(runs[0]): median(report.at_target(run, scenario["target"])[0] for run in runs)
        for runs in report.best_settings(results, scenario["target"])
    }


def method_of(run):
    name, *options = run["setting"].split(":")
    shown = [option.replace("=", " ") for option in options if re.match("period|delay|fp16", option)]
    return ", ".join([METHODS[name], *shown])


def time_to_target(runs, target):
    seconds = [report.at_target(run, target)[0] for run in runs]
    if median(seconds) == math.inf:
        time, loss, _ = runs[0]["curve"][-1]
        return f"not reached; loss {loss:.3f} at {time:.0f} s"
    middle, least, most = (report.format_seconds(choose(seconds)) for choose in (median, min, max))
    return f"{middle} ({least} to {most})" if len(runs) > 1 else middle


def three_sites():
    scenario, results = read("three-sites")
    target = scenario["target"]
    settings = grouped(report.ranked(results, target), lambda run: run["setting"])
    lines = []
    for setting, runs in settings.items():
        pause = median(run.get("pause") or 0 for run in runs)
        remark = "The killed site does not return." if "no-return" in setting else ""
        pause_cell = f"{pause:.{1 if pause < 10 else 0}f}" if pause else ""
        lines.append([method_of(runs[0]), len(runs), time_to_target(runs, target), pause_cell, remark])
    headings = ["Method", "Seeds", f"Seconds to a loss of {target}", "Longest pause after the kill (s)"]
    return with_origins(markdown_table([*headings, "Remarks"], lines), "three-sites")


def plot_three_sites(path):
    scenario, results = read("three-sites")
    report.plot(report.best_settings(results, scenario["target"]), SimpleNamespace(**scenario), path)


def codec_speed():
    lines = [
        [
            f"`{row['codec']}`",
            f"{row['bsp_seconds']:.1f}",
            f"{row['break_even_gbit']:.0f}" if row["break_even_gbit"] else "",
            row["auto_gbit"] or "",
            f"{row['local_seconds']:.1f}",
        ]
        for row in read("codec-speed")[1]
    ]
    headings = [
        "Codec",
        "Exchange of synchronous SGD (s)",
        "Faster than no codec up to (Gbit/s)",
        "`auto` uses the codec up to (Gbit/s)",
        "Exchange of local SGD (s)",
    ]
    return with_origins(markdown_table(headings, lines), "codec-speed")


def gpt2_recovery():
    _, results = read("gpt2-recovery")
    lines = [
        [
            result["measure"].capitalize().replace("Cpu", "CPU"),
            *(f"{median(own):.2f} ({min(own):.2f} to {max(own):.2f})" for own in result["turns"].values()),
        ]
        for result in results
    ]
    return with_origins(markdown_table(["Measure", *results[0]["turns"]], lines), "gpt2-recovery")


TABLES = {
    "docs/results.md": [
        operations,
        slow_link,
        three_sites,
        codec_speed,
        gpt2_recovery,
    ],
}


def phrases():
    """Returns for each page the parts of its sentences that quote the data files."""
    machine = read("operations")[0]["origin"]["machine"].partition(",")[0]
    near = operations_in("near", BLOCKING)
    worst = min(each["ratio"] for each in near)
    slow = seconds_to_target()
    sites = {result["library"]: result["ms"] for result in read("slow-link-sites")[1]}
    (demo, demo_cpu), (test, test_cpu) = (
        (round(run["seconds"] / 60), round(run["cpu_seconds"] / 60)) for run in read("quick-start")[1]
    )
    return {
        "README.md": [
            f"the demo takes about {demo} minutes ({demo_cpu} CPU-minutes)",
            f"the tests take about {test} more ({test_cpu} CPU-minutes)",
            f"an {machine}",
            f"{mean_ratio(near):.2f} times as fast",
            f"{mean_ratio(operations_in('near', ['allreduce'])):.2f}",
            f"only {worst:.2f} of MPI's speed",
            *(f"{sites[library]:,.0f} ms" for library in ("tutti", "Gloo", "Open MPI with han")),
            f"the target loss in {slow['tutti']:.0f} s",
            *(f"{slow[baseline]:.0f} s" for baseline in ("limit", "demo")),
        ],
        "docs/results.md": [
            f"tutti took {slow['tutti'] - slow['limit']:.0f} s longer than ideal DDP",
        ],
    }


def with_tables(page):
    """Returns the text of a page, with the tables that the data files give."""
    text = (ROOT / page).read_text()
    for table in TABLES.get(page, []):
        begin, end = f"<!-- figures.py: {table.__name__} -->\n", "<!-- end -->"
        before, _, rest = text.partition(begin)
        if end not in rest:
            raise Failure(f"{page} lacks the lines {begin.strip()} and {end}")
        text = f"{before}{begin}{table()}\n{rest[rest.index(end) :]}"
    return text


def main():
    parser = Parser(__doc__)
    parser.add_argument("--check", action="store_true", help="fails if a table differs, and changes no page")
    parser.add_argument(
        "--figures", metavar="DIRECTORY", type=Path, help="gets the plots [docs/figures; none with --check]"
    )
    options, others = parser.parse()
    if others:
        parser.error(f"unexpected argument '{others[0]}'")
    problems = []
    for page, quoted in phrases().items():
        text = with_tables(page)
        if not options.check:
            (ROOT / page).write_text(text)
        elif text != (ROOT / page).read_text():
            problems.append(f"{page}: a table differs; benchmarks/figures.py rewrites it")
        unwrapped = " ".join(text.split())
        problems += [f"{page} should say '{phrase}'" for phrase in quoted if phrase not in unwrapped]
    if options.figures or not options.check:
        figures = options.figures or ROOT / "docs/figures"
        plot_operations(figures / "operations.svg")
        plot_three_sites(figures / "three-sites.svg")
    if problems:
        raise Failure("\n  ".join(["the pages do not agree with docs/data:", *problems]))


if __name__ == "__main__":
    run_script(main)
