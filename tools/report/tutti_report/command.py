"""The command line."""

import argparse
import importlib.util
import re
import sys
from collections.abc import Sequence
from pathlib import Path

from . import page
from .content import Report, printable
from .files import InputError
from .inputs import analyze


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="tutti report",
        epilog="Example: tutti report tutti-runs/latest trace.json",
        description="Turn runs, traces and measurements into a page with findings and plots.",
    )
    parser.add_argument(
        "inputs",
        metavar="INPUT",
        nargs="+",
        type=Path,
        help="read these folders of runs, traces, results of tutti bench --format json or csv, and CSV files "
        "of the scripts for scaling and comparison",
    )
    parser.add_argument(
        "--output",
        metavar="FILE",
        type=Path,
        default="report.html",
        help="write the page to this file [report.html]",
    )
    parser.add_argument(
        "--figures", metavar="FOLDER", type=Path, help="also write each plot to a file in this folder"
    )
    parser.add_argument(
        "--format", choices=("svg", "png"), default="svg", help="choose the format of these files [svg]"
    )
    return parser.parse_intermixed_args(arguments) if "--" not in arguments else parser.parse_args(arguments)


def write(report: Report, options: argparse.Namespace) -> None:
    from .drawing import draw  # takes a second, so it comes after the input has been accepted

    charts = [chart for section in report.sections for chart in section.charts]
    pictures = {chart: draw(chart, "svg") for chart in charts}
    options.output.write_text(page.html_of(report, pictures), encoding="utf-8")
    if options.figures:
        options.figures.mkdir(parents=True, exist_ok=True)
        for number, chart in enumerate(charts, 1):
            name = re.sub("[^a-z0-9]+", "-", chart.title.lower())[:60].strip("-")
            picture = pictures[chart] if options.format == "svg" else draw(chart, options.format)
            (options.figures / f"{number:02}-{name}.{options.format}").write_bytes(picture)


def fail(status: int, text: str) -> int:
    print(f"tutti report: error: {text}", file=sys.stderr)
    return status


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the exit status: 2 for bad input, 1 for other errors. Findings do not change it."""
    options = parse(sys.argv[1:] if arguments is None else arguments)
    if importlib.util.find_spec("matplotlib") is None:
        return fail(
            1,
            f"{sys.executable} has no matplotlib; install it with `pip install matplotlib`, or on Debian and "
            "Ubuntu with `apt-get install python3-matplotlib`",
        )
    if any(options.output.resolve() == path.resolve() for path in options.inputs):
        return fail(2, f"'{options.output}' is an input; choose another --output")
    try:
        report = analyze(options.inputs)
        write(report, options)
    except InputError as error:
        return fail(2, str(error))
    except OSError as error:
        return fail(1, f"cannot write '{error.filename or options.output}': {error.strerror}")
    for number, finding in enumerate(report.findings, 1):
        print(printable(f"{number}. {finding.source}: {finding.title}"))
    if not report.findings:
        print(page.NOTHING_FOUND)
    for warning in report.warnings:
        print(printable(f"warning: {warning}"))
    print(f"wrote {options.output}" + (f" and the figures in {options.figures}" if options.figures else ""))
    return 0
