"""What a report consists of, and how it writes quantities.

All strings are plain text; `page` escapes them.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Literal

# Shares of the time from which something is a finding.
# Every job communicates and jitters a little, so these need a larger one.
NOTABLE_CAUSE = 0.10
NOTABLE_OVERHEAD = 0.25
TOLERATED_LOSS = 0.01  # of test accuracy, for a method or a run that is recommended
# The cost of a failure or a wrong result, which comes before any loss of time.
FAILURE = math.inf

Point = tuple[float, float]
# "baseline" is for another library. With "steps", a value holds until the next point.
Style = Literal["measured", "baseline", "model", "limit", "steps"]
RowStyle = Literal["", "advised", "uncertain", "worse"]
Scale = Literal["linear", "from zero", "log", "ranks", "bytes"]  # the last three are logarithmic


@dataclass
class Finding:
    source: str  # the name of the input
    title: str
    cost: float  # the share of the time that it costs, from 0 to 1, or FAILURE
    evidence: str
    advice: str
    seconds: float = 0  # time lost to this cause; 0 if unknown
    cost_text: str = ""  # replaces the page's own words for `cost`
    other_sources: Sequence[str] = ()  # further inputs that have this finding

    @property
    def sources(self) -> list[str]:
        return [self.source, *self.other_sources]


@dataclass
class Verdict:
    source: str
    text: str  # one sentence


@dataclass
class Setting:
    source: str
    reason: str
    lines: Sequence[str] = ()  # to be pasted
    reference: str = ""  # a section of the documentation, such as "results.md#codecs"


@dataclass
class Curve:
    label: str
    points: Sequence[Point]
    color: int = 0  # curves of the same subject have the same number
    style: Style = "measured"
    band: Sequence[tuple[float, float, float]] = ()  # (x, lowest y, highest y)
    width: float | None = None  # of the line, in points; by default that of the style


@dataclass(eq=False)
class Lines:
    title: str
    x_label: str
    y_label: str
    curves: list[Curve]
    x_scale: Scale = "linear"
    y_scale: Scale = "linear"
    caption: str = ""
    marks: dict[str, list[float]] = field(default_factory=dict)  # x positions of events, such as CHECKPOINT


@dataclass(eq=False)
class Bars:
    """Horizontal stacked bars."""

    title: str
    x_label: str
    rows: list[str]  # their labels
    parts: dict[str, list[float]]  # name: a value for each row
    caption: str = ""
    ranges: Sequence[tuple[float, float]] = ()  # error bars: the lowest and highest total of each row


@dataclass
class TimelineBar:
    row: int
    part: str  # such as COMPUTE
    start_ms: float
    length_ms: float


@dataclass(eq=False)
class Timeline:
    title: str
    rows: list[str]
    bars: list[TimelineBar]
    caption: str = ""


@dataclass(eq=False)
class Matrix:
    title: str
    unit: str
    names: list[str]  # of the senders, which are the rows, and of the receivers
    values: dict[tuple[str, str], float]  # (sender, receiver): value
    caption: str = ""
    marked: Sequence[str] = ()  # names that keep a row and a label where others are merged
    is_high_bad: bool = False  # bad values are dark


Chart = Lines | Bars | Timeline | Matrix


@dataclass
class Table:
    title: str
    header: list[str]
    rows: list[list[str]]
    styles: Sequence[RowStyle] = ()  # one for each row, or none


@dataclass
class Answer:
    """What the reader has come for. The report opens with it."""

    source: str
    text: str
    table: Table
    note: str  # how to read the table


@dataclass
class Section:
    title: str
    notes: list[str] = field(default_factory=list)
    charts: list[Chart] = field(default_factory=list)
    tables: list[Table] = field(default_factory=list)
    has_small_charts: bool = False
    precedes_settings: bool = False  # whether the page shows it right after the findings


@dataclass
class Report:
    names: list[str]
    answers: list[Answer] = field(default_factory=list)
    verdicts: list[Verdict] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)
    settings: list[Setting] = field(default_factory=list)
    sections: list[Section] = field(default_factory=list)
    traced_runs: set[str] = field(default_factory=set)  # names of runs whose time is judged by their trace
    is_worse: bool = False  # than the baseline

    def with_source(self, source: str, text: str) -> str:
        """Says which run an answer, a verdict or a setting is about, if there are several."""
        return f"{source}: {text}" if source and len(self.verdicts) > 1 else text


# The parts of a step, which have the same color in all plots.
COMPUTE = "compute"
UPDATE = "optimizer"
SLOWER_RANK = "waiting for a slower rank"
COMMUNICATION = "exposed communication"
WAITING = "communication and waiting"
IN_FLIGHT = "bucket in flight"
# The events of a run, which have the same marker in all plots.
EXCHANGE = "exchange"
CHECKPOINT = "checkpoint"
MEMBER_CHANGE = "change of workers"
FREEZE = "a process freezes"


def printable(text: str) -> str:
    """Replaces control characters, which XML forbids and terminals interpret."""
    return "".join(character if character.isprintable() else "?" for character in text)


def printable_lines(text: object) -> str:
    """Like `printable`, but keeps the lines of a message apart."""
    return "\n".join(map(printable, str(text).expandtabs().replace("\r\n", "\n").split("\n")))


def rounded(value: float) -> str:
    """Three significant digits, without an exponent."""
    if abs(value) >= 100:
        return f"{value:,.0f}"
    if abs(value) >= 1e-3:
        return f"{value:.3g}"
    return f"{value:.6f}".rstrip("0").rstrip(".")


def scaled(value: float, base: int, units: Sequence[str]) -> str:
    for unit in units[:-1]:
        if abs(value) < base:
            return f"{rounded(value)} {unit}"
        value /= base
    return f"{rounded(value)} {units[-1]}"


def duration(microseconds: float) -> str:
    return scaled(microseconds, 1000, ("µs", "ms", "s"))


def size(count: float) -> str:
    return scaled(count, 1024, ("B", "KiB", "MiB", "GiB", "TiB"))


def bit_rate(bytes_per_microsecond: float) -> str:
    return scaled(8 * bytes_per_microsecond, 1000, ("Mbit/s", "Gbit/s"))


def bandwidth_unit(bytes_per_microsecond: float) -> tuple[str, float]:
    """Returns the unit in which `bit_rate` writes this rate, and the factor that converts rates to it."""
    return ("Gbit/s", 0.008) if bytes_per_microsecond >= 125 else ("Mbit/s", 8)


def percent(share: float) -> str:
    return f"{100 * share:.0f} %"


def counted(count: float, noun: str) -> str:
    return f"{count:,.0f} {noun}{'' if count == 1 else 's'}"


def listed(items: Iterable[object], max_items: int = 6) -> str:
    """Returns "a, b and c", or "a, b and 7 more"."""
    words = [str(item) for item in items]
    if len(words) > max_items:
        words[max_items - 1 :] = [f"{len(words) - max_items + 1} more"]
    return " and ".join(filter(None, (", ".join(words[:-1]), words[-1])))
