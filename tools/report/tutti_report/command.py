"""The command line."""

import argparse
import contextlib
import importlib.util
import math
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from . import page
from .content import Report, Table, listed, printable, printable_lines
from .files import InputError
from .inputs import analyze

WORSE = 3  # the exit status if a run is worse than its baseline


def percentage(text: str) -> float:
    if not 0 <= (value := float(text)) < math.inf:
        raise argparse.ArgumentTypeError(f"expected a number of at least 0, not {text}")
    return value


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="tutti report",
        epilog="Example: tutti report tutti-runs/latest trace.json",
        description="Create an HTML report from training runs, traces and benchmark results.",
    )
    parser.add_argument(
        "inputs",
        metavar="INPUT",
        nargs="+",
        type=Path,
        help="read these inputs: directories of training runs, traces, output of tutti bench --format "
        "json or csv, nccl-tests logs, and the CSV files of the scaling and comparison scripts",
    )
    parser.add_argument(
        "--output",
        metavar="FILE",
        type=Path,
        default="report.html",
        help="write the HTML report to this file [report.html]",
    )
    parser.add_argument(
        "--figures", metavar="DIR", type=Path, help="also save each plot as an image file in this directory"
    )
    parser.add_argument(
        "--format", choices=("svg", "png"), default="svg", help="choose the image format for --figures [svg]"
    )
    parser.add_argument(
        "--baseline",
        metavar="FILE",
        type=Path,
        help=f"compare a scaling run with this CSV file of an earlier run, and exit with status {WORSE} if "
        "the new run is worse",
    )
    parser.add_argument(
        "--tolerance",
        metavar="PERCENT",
        type=percentage,
        default=10,
        help="with --baseline, accept times that are up to this many percent longer [10]",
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
    print(f"tutti report: error: {printable_lines(text)}", file=sys.stderr)
    return status


def table_lines(table: Table) -> Iterator[str]:
    rows = [table.header, *table.rows]
    widths = [max(map(len, column)) for column in zip(*rows)]
    for first, *others in rows:
        yield "  ".join(["", first.ljust(widths[0]), *map(str.rjust, others, widths[1:])])


def lines_of(report: Report) -> Iterator[str]:
    for answer in report.answers:
        yield f"{report.with_source(answer.source, answer.table.title)}. {answer.text}"
        yield from table_lines(answer.table)
        yield ""
    for verdict in report.verdicts:
        yield report.with_source(verdict.source, verdict.text)
    for number, finding in enumerate(report.findings, 1):
        yield f"{number}. {listed(finding.sources)}: {finding.title}"
    if not report.findings:
        yield page.NOTHING_FOUND
    if report.settings:
        yield f"{page.SETTINGS}:"
    for setting in report.settings:
        reference = f" See docs/{setting.reference}." if setting.reference else ""
        yield f"- {report.with_source(setting.source, setting.reason)}{reference}"
        yield from (f"    {line}" for line in setting.lines)


def try_to_write(report: Report, options: argparse.Namespace) -> int:
    if importlib.util.find_spec("matplotlib") is None:
        return fail(
            1,
            f"cannot draw the page: {sys.executable} has no matplotlib; install it with "
            "`pip install matplotlib`, or on Debian and Ubuntu with `apt-get install python3-matplotlib`",
        )
    try:
        write(report, options)
    except OSError as error:
        return fail(1, f"cannot write '{error.filename or options.output}': {error.strerror}")
    figures = f" and the figures in {options.figures}" if options.figures else ""
    print(printable(f"wrote {options.output}{figures}"))
    return 0


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the exit status: 2 for bad input, WORSE, or 1 for other errors. Findings do not change it."""
    options = parse(sys.argv[1:] if arguments is None else arguments)
    if any(
        path and options.output.resolve() == path.resolve() for path in [*options.inputs, options.baseline]
    ):
        return fail(2, f"'{options.output}' is an input; choose another --output")
    try:
        report = analyze(options.inputs, options.baseline, options.tolerance / 100)
    except InputError as error:
        return fail(2, str(error))
    try:
        print("\n".join(map(printable, lines_of(report))), flush=True)
        status = try_to_write(report, options)
        sys.stdout.flush()
    except OSError as error:
        with contextlib.suppress(OSError):  # or else Python would fail again when it exits
            sys.stdout.close()
        return fail(1, f"cannot write to the standard output: {error.strerror}")
    return WORSE if report.is_worse else status
