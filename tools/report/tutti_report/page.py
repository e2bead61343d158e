"""Writes a report as one HTML page. It has no scripts, and its pictures are part of it."""

import base64
import html
import re
from collections.abc import Iterable, Mapping
from itertools import zip_longest

from .command_line import ROOT
from .content import (
    FAILURE,
    NOTABLE_CAUSE,
    NOTABLE_OVERHEAD,
    Answer,
    Chart,
    Finding,
    Report,
    Section,
    Table,
    duration,
    listed,
    percent,
    printable,
)

NOTHING_FOUND = "Nothing stands out."
SETTINGS = "Settings to use"
LONG_TABLE = 12  # rows from which a table is folded
SECURITY_POLICY = "default-src 'none'; img-src data:; style-src 'unsafe-inline'"
STYLE = """
body { font: 16px/1.5 system-ui, sans-serif; color: #1c1c1c; background: white; max-width: 76rem;
       margin: 0 auto; padding: 1rem 1rem 3rem; overflow-wrap: anywhere; }
h1 { font-size: 1.6rem; margin: .5rem 0 0; }
h2 { font-size: 1.25rem; margin: 2rem 0 .75rem; border-bottom: 1px solid #ddd; }
h3 { font-size: 1.1rem; line-height: 1.3; margin: 0; }
p { margin: .4rem 0; max-width: 52rem; }
code { font-size: .9em; background: #ececec; padding: 0 .25em; border-radius: 3px; }
.word { display: inline-block; }
ol { list-style: none; padding: 0; }
.finding, .healthy, .verdict { border-left: 5px solid #D55E00; background: #faf7f4; padding: .75rem 1rem;
                               margin: .75rem 0; }
.healthy { border-color: #009E73; background: #f3faf7; }
.verdict { border-color: #0072B2; background: #f2f7fb; font-size: 1.1rem; max-width: none; }
pre { font-size: .875rem; background: #f4f4f4; padding: .6rem 1rem; margin: .4rem 0 1rem;
      white-space: pre-wrap; }
.detail, figcaption { color: #555; font-size: .875rem; }
.figures { display: grid; grid-template-columns: repeat(auto-fill, minmax(min(100%, 26rem), 1fr));
           gap: 1.5rem 2rem; margin-top: 1rem; }
.small { grid-template-columns: repeat(auto-fill, minmax(min(100%, 22rem), 1fr)); gap: 1rem; }
figure { margin: 0; max-width: 38rem; }
img { width: 100%; }
.table { overflow-x: auto; margin: .75rem 0; }
table { border-collapse: collapse; font-size: .875rem; white-space: nowrap;
        font-variant-numeric: tabular-nums; }
th, td { padding: .2rem .7rem; text-align: right; border-bottom: 1px solid #e4e4e4; }
th { white-space: normal; overflow-wrap: normal; vertical-align: bottom; }
th:first-child, td:first-child { text-align: left; padding-left: 0; }
.answers { display: grid; grid-template-columns: repeat(auto-fit, minmax(min(100%, 34rem), 1fr));
           gap: 0 2.5rem; }
.answers h2 { margin: .5rem 0; }
.answers .table { margin: .4rem 0; }
.answers td { padding-block: .1rem; }
.advised { font-weight: bold; background: #e3f4ee; }
.uncertain { font-style: italic; color: #555; }
.worse { background: #fbe9de; }
summary { cursor: pointer; margin-top: 1rem; font-weight: bold; }
"""


def escaped(text: str) -> str:
    return html.escape(printable(text))


def prose(text: str) -> str:
    """Escapes a sentence, shows `words` as code, and keeps a number with its unit."""
    text = re.sub(r"(?<=\d) (?=%|([mµ]?s|([KMG]i)?B|[MG]bit)\b)", "&nbsp;", escaped(text))
    return re.sub("`([^`]+)`([.,;)]*)", r'<span class="word"><code>\1</code>\2</span>', text)


def finding_html(number: int, finding: Finding) -> str:
    seconds = f"{duration(1e6 * finding.seconds)}, which is " if finding.seconds else ""
    cost = finding.cost_text or (
        "a failure"
        if finding.cost == FAILURE
        else f"costs about {seconds}{percent(finding.cost)} of the time"
    )
    return (
        f'<li class="finding"><h3>{number}. {prose(finding.title)}</h3>\n'
        f'<p class="detail">{escaped(listed(finding.sources))} · {prose(cost)}</p>\n'
        f"<p><b>Evidence.</b> {prose(finding.evidence)}</p>\n"
        f"<p><b>What to try.</b> {prose(finding.advice)}</p></li>"
    )


def findings_html(report: Report) -> str:
    items = [finding_html(number, finding) for number, finding in enumerate(report.findings, 1)]
    parts = ["<ol>", *items, "</ol>"] if items else []
    sources = {name for finding in report.findings for name in finding.sources} | report.traced_runs
    sources |= {verdict.source for verdict in report.verdicts}
    if healthy := [name for name in report.names if name not in sources]:
        title = f"Nothing stands out in {listed(healthy)}." if items else NOTHING_FOUND
        text = (
            f"No single cause was found that costs {percent(NOTABLE_CAUSE)} of the time, and no general "
            f"overhead, such as communication, that costs {percent(NOTABLE_OVERHEAD)}."
        )
        parts.append(f'<div class="healthy"><h3>{escaped(title)}</h3><p>{prose(text)}</p></div>')
    if not parts:
        parts.append(f'<div class="healthy"><h3>{NOTHING_FOUND}</h3></div>')
    return "\n".join(parts)


def verdicts_html(report: Report) -> str:
    texts = [report.with_source(verdict.source, verdict.text) for verdict in report.verdicts]
    return "\n".join(f'<p class="verdict">{prose(text)}</p>' for text in texts)


def reference_html(reference: str) -> str:
    """Links to the documentation of the source tree or of the installation, if there is any."""
    name, _, section = reference.partition("#")
    for folder in (ROOT / "docs", ROOT.parent / "doc/tutti/docs"):
        if (folder / name).exists():
            return f'<a href="{(folder / name).as_uri()}#{section}">docs/{escaped(reference)}</a>'
    return f"docs/{escaped(reference)}"


def settings_html(report: Report) -> str:
    parts = [f"<h2>{SETTINGS}</h2>"] if report.settings else []
    for setting in report.settings:
        link = f" See {reference_html(setting.reference)}." if setting.reference else ""
        parts.append(f"<p>{prose(report.with_source(setting.source, setting.reason))}{link}</p>")
        if setting.lines:
            parts.append("<pre>" + "\n".join(map(escaped, setting.lines)) + "</pre>")
    return "\n".join(parts)


def cells_html(table: Table) -> str:
    def row_html(tag: str, cells: Iterable[str], style: str | None = None) -> str:
        start = f'<tr class="{style}">' if style else "<tr>"
        return start + "".join(f"<{tag}>{escaped(cell)}</{tag}>" for cell in cells) + "</tr>"

    body = (row_html("td", row or (), style) for row, style in zip_longest(table.rows, table.styles))
    rows = "\n".join([row_html("th", table.header), *body])
    return f'<div class="table"><table>\n{rows}\n</table></div>'


def answer_html(report: Report, answer: Answer) -> str:
    return (
        f"<section><h2>{escaped(report.with_source(answer.source, answer.table.title))}</h2>\n"
        f"<p>{prose(answer.text)}</p>\n{cells_html(answer.table)}\n"
        f'<p class="detail">{prose(answer.note)}</p></section>'
    )


def table_html(table: Table) -> str:
    attributes = " open" if len(table.rows) < LONG_TABLE else ""
    return f"<details{attributes}><summary>{escaped(table.title)}</summary>{cells_html(table)}</details>"


def figure_html(chart: Chart, svg: bytes) -> str:
    # As an image, each drawing keeps its own element names and styles.
    source = f"data:image/svg+xml;base64,{base64.b64encode(svg).decode()}"
    return (
        f'<figure><img alt="{escaped(chart.title)}" src="{source}">'
        f"<figcaption>{prose(chart.caption)}</figcaption></figure>"
    )


def section_html(section: Section, pictures: Mapping[Chart, bytes]) -> str:
    return "\n".join(
        [
            f"<h2>{escaped(section.title)}</h2>",
            *(f"<p>{prose(note)}</p>" for note in section.notes),
            '<div class="figures small">' if section.has_small_charts else '<div class="figures">',
            *(figure_html(chart, pictures[chart]) for chart in section.charts),
            "</div>",
            *map(table_html, section.tables),
        ]
    )


def html_of(report: Report, pictures: Mapping[Chart, bytes]) -> str:
    """`pictures` maps each chart to the bytes of its SVG file."""
    names = escaped(listed(report.names))
    before, after = (
        "\n".join(
            section_html(each, pictures) for each in report.sections if each.precedes_settings == is_first
        )
        for is_first in (True, False)
    )
    return f"""<!DOCTYPE html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy" content="{SECURITY_POLICY}">
<title>tutti report: {names}</title>
<style>{STYLE}</style>
</head>
<body>
<h1>tutti report</h1>
<p class="detail">{names}</p>
<div class="answers">{"".join(answer_html(report, answer) for answer in report.answers)}</div>
{verdicts_html(report)}
<h2>Findings</h2>
{findings_html(report)}
{before}
{settings_html(report)}
{after}
</body>
</html>
"""
