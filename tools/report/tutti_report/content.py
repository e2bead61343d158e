"""What a report consists of, and how it writes quantities. All strings are plain text; `page` escapes them."""

import math
from dataclasses import dataclass, field

# Shares of the time from which something is a finding. Every job communicates and jitters a little, so these need a larger one.
NOTABLE_CAUSE = 0.10
NOTABLE_OVERHEAD = 0.25
# The cost of a failure or a wrong result, which comes before any loss of time.
FAILURE = math.inf


@dataclass
class Finding:
    source: str  # the name of the input
    title: str
    cost: float  # the share of the time that it costs, from 0 to 1, or FAILURE
    evidence: str
    advice: str
    seconds: float = 0  # time lost to this cause; 0 if unknown


@dataclass
class Curve:
    label: str
    points: list  # (x, y)
    color: int = 0  # curves of the same subject have the same number
    style: str = "measured"  # or "baseline" (another library), "model", "limit", "steps" (a value holds until the next point)
    band: list = field(default_factory=list)  # (x, lowest y, highest y)
    width: float | None = None  # of the line, in points; by default that of the style


@dataclass(eq=False)
class Lines:
    title: str
    x_label: str
    y_label: str
    curves: list
    x_scale: str = "linear"  # or "log", "ranks", "bytes"; the last two are logarithmic, too
    y_scale: str = "linear"  # or "log", or "from zero"
    caption: str = ""
    marks: dict = field(default_factory=dict)  # maps an event, such as CHECKPOINT, to its x positions


@dataclass(eq=False)
class Bars:
    """Horizontal stacked bars."""

    title: str
    x_label: str
    rows: list  # their labels
    parts: dict  # name: a value for each row
    caption: str = ""
    ranges: tuple = ()  # the lowest and highest total of each row, drawn as error bars


@dataclass(eq=False)
class Timeline:
    title: str
    rows: list
    spans: list  # (row, part, start in ms, duration in ms)
    caption: str = ""


@dataclass(eq=False)
class Matrix:
    title: str
    unit: str
    names: list  # of the senders, which are the rows, and of the receivers
    values: dict  # (sender, receiver): value
    caption: str = ""


@dataclass
class Table:
    title: str
    header: list
    rows: list


@dataclass
class Section:
    title: str
    notes: list = field(default_factory=list)
    charts: list = field(default_factory=list)
    tables: list = field(default_factory=list)


@dataclass
class Report:
    names: list
    findings: list = field(default_factory=list)
    sections: list = field(default_factory=list)
    warnings: list = field(default_factory=list)  # about the report itself
    traced_runs: set = field(default_factory=set)  # names of runs whose time is judged by their trace


# The parts of a step, which have the same color in all plots.
COMPUTE, UPDATE, SLOWER_RANK, COMMUNICATION, WAITING, IN_FLIGHT = (
    "compute",
    "optimizer",
    "waiting for a slower rank",
    "exposed communication",
    "communication and waiting",
    "bucket in flight",
)
# The events of a run, which have the same marker in all plots.
EXCHANGE, CHECKPOINT, MEMBER_CHANGE, FREEZE = (
    "exchange",
    "checkpoint",
    "change of members",
    "a process freezes",
)


def printable(text):
    """Replaces control characters, which XML forbids and terminals interpret."""
    return "".join(character if character.isprintable() else "?" for character in text)


def rounded(value):
    """Three significant digits, without an exponent."""
    return (
        f"{value:,.0f}"
        if abs(value) >= 100
        else f"{value:.3g}"
        if abs(value) >= 1e-3
        else f"{value:.6f}".rstrip("0").rstrip(".")
    )


def scaled(value, base, units):
    for unit in units[:-1]:
        if abs(value) < base:
            return f"{rounded(value)} {unit}"
        value /= base
    return f"{rounded(value)} {units[-1]}"


def duration(microseconds):
    return scaled(microseconds, 1000, ("µs", "ms", "s"))


def size(count):
    return scaled(count, 1024, ("B", "KiB", "MiB", "GiB", "TiB"))


def bit_rate(bytes_per_microsecond):
    return scaled(8 * bytes_per_microsecond, 1000, ("Mbit/s", "Gbit/s"))


def percent(share):
    return f"{100 * share:.0f} %"


def counted(count, noun):
    return f"{count:,.0f} {noun}{'' if count == 1 else 's'}"


def listed(items, max_items=6):
    """Returns "a, b and c", or "a, b and 7 more"."""
    words = [str(item) for item in items]
    if len(words) > max_items:
        words[max_items - 1 :] = [f"{len(words) - max_items + 1} more"]
    return " and ".join(filter(None, (", ".join(words[:-1]), words[-1])))
