"""Draws the two plots of README.md from the measurements in docs/data, and prints the table of the allreduce.

    python3 benchmarks/figures.py [FOLDER]

FOLDER has allreduce.csv and three-sites.jsonl, and gets allreduce.svg and three-sites.svg. By default, the
figures are written to docs/figures. docs/results.md has the commands that measure both files. The script
needs only matplotlib.
"""

import csv
import json
from pathlib import Path
from statistics import median
from types import SimpleNamespace

from measuring.results import markdown_table
from training.sites import report
from tutti_report.command_line import ROOT, Failure, Parser, run_script
from tutti_report.content import size as size_text
from tutti_report.files import grouped

MPI_STYLES = [("#d55e00", "s"), ("#009e73", "^"), ("#cc79a7", "v"), ("#777777", "D")]


def allreduce(folder, figures):
    """Reads the lines that bench_allreduce.cpp has printed on two ranks, in any number of rounds."""
    rows = csv.DictReader((folder / "allreduce.csv").read_text().splitlines(), ["library", "bytes", "us"])
    times = {
        library: {
            size: median(float(row["us"]) for row in rounds)
            for size, rounds in grouped(own, lambda row: int(row["bytes"])).items()
        }
        for library, own in grouped(rows, lambda row: row["library"]).items()
    }
    libraries = [name for name in times if name != "tutti"]
    if "tutti" not in times or not 1 <= len(libraries) <= len(MPI_STYLES):
        raise Failure(
            f"{folder}/allreduce.csv: expected tutti and 1 to {len(MPI_STYLES)} MPI libraries, but found "
            f"{list(times)}; docs/results.md has the commands that write this file"
        )
    times = {name: times[name] for name in ["tutti", *libraries]}
    sizes = list(times["tutti"])
    lines = [
        [size_text(size), *(f"{own[size]:,.{2 if own[size] < 100 else 0}f}" for own in times.values())]
        + [f"{min(times[name][size] for name in libraries) / times['tutti'][size]:.2f}"]
        for size in sizes
    ]
    print(markdown_table(["size", *times, "fastest MPI ÷ tutti"], lines))

    figure, axes = report.new_plot()
    for (name, own), (color, marker) in zip(times.items(), [(report.TUTTI_COLOR, "o"), *MPI_STYLES]):
        # On two ranks, the bus bandwidth of an allreduce is its size divided by its time.
        bandwidths = [size / own[size] / 1e3 for size in sizes]
        width = 2.5 if name == "tutti" else 1.2
        axes.plot(sizes, bandwidths, color=color, marker=marker, markersize=4, linewidth=width, label=name)
    axes.set_xscale("log", base=2)
    axes.set_xticks(sizes[::2], map(size_text, sizes[::2]))
    axes.set(title="fp32 allreduce, 2 ranks on one node (higher is better)", ylim=0)
    axes.set(xlabel="message size", ylabel="bus bandwidth (GB/s)")
    report.save_plot(figure, axes, figures / "allreduce.svg")


def three_sites(folder, figures):
    """Reads the results file of three_sites.py."""
    scenario, *results = map(json.loads, (folder / "three-sites.jsonl").read_text().splitlines())
    scenario = SimpleNamespace(**scenario)
    report.plot(report.best_settings(results, scenario.target), scenario, figures / "three-sites.svg")


def main():
    parser = Parser(__doc__, usage="python3 benchmarks/figures.py [FOLDER]")
    _, folders = parser.parse()
    if len(folders) > 1:
        parser.error(f"expected at most one folder, but got {len(folders)}")
    data, figures = [Path(folders[0])] * 2 if folders else [ROOT / "docs/data", ROOT / "docs/figures"]
    allreduce(data, figures)
    three_sites(data, figures)


if __name__ == "__main__":
    run_script(main)
