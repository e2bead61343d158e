"""Draws the charts of `content` with matplotlib."""

import io
import math
import warnings
from collections.abc import Callable, Iterable, Sequence

import matplotlib
from matplotlib import ticker
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.axis import Axis
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from . import content
from .content import printable, rounded
from .files import grouped

# The palette of Okabe and Ito, which readers with color blindness can tell apart.
# Markers do the same in print.
COLORS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
MARKERS = "osD^v<>P"
EVENT_MARKERS = {
    content.EXCHANGE: "|",
    content.CHECKPOINT: "v",
    content.MEMBER_CHANGE: "x",
    content.FREEZE: "*",
}
PART_COLORS = {
    content.COMPUTE: "#0072B2",
    content.UPDATE: "#56B4E9",
    content.SLOWER_RANK: "#E69F00",
    content.COMMUNICATION: "#D55E00",
    content.WAITING: "#999999",
    content.IN_FLIGHT: "#222222",
}
LINE_STYLES = {"measured": "-", "baseline": ":", "model": "--", "limit": "-.", "steps": "-"}
WIDTH = 4.8  # inches
HEIGHT = 3.0
ROW_HEIGHT = 0.19  # of a line of the legend
MAX_BLOCKS = 32  # along each side of a heat map
SETTINGS = {
    "font.size": 9.5,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.axisbelow": True,
    "grid.color": "#e4e4e4",
    "legend.frameon": False,
    "legend.fontsize": 8.5,
    "text.parse_math": False,  # names may contain dollar signs
    "svg.fonttype": "none",  # text stays text, which is smaller and can be edited
    "svg.hashsalt": "tutti",  # the same input gives the same file
}


def shortened(text: str, max_length: int) -> str:
    text = printable(text)
    return text if len(text) <= max_length else f"{text[: max_length // 2]}…{text[-(max_length // 2 - 1) :]}"


def add_legend(figure: Figure, entries: Sequence[tuple[Artist, str]]) -> None:
    """Puts the legend below the axes, where it hides no data, and makes the figure taller by its height."""
    # matplotlib leaves out labels that begin with an underscore.
    labels = [(" " if label.startswith("_") else "") + shortened(label, 64) for _, label in entries]
    columns = max(1, min(len(labels), 72 // (max(map(len, labels), default=0) + 8)))
    height = ROW_HEIGHT * math.ceil(len(labels) / columns) + 0.1
    figure.set_figheight(figure.get_figheight() + height)
    share = height / figure.get_figheight()
    figure.get_layout_engine().set(rect=(0, share, 1, 1 - share))
    figure.legend(
        [handle for handle, _ in entries], labels, loc="lower center", ncol=columns, columnspacing=1.2
    )


def set_scale(
    axis: Axis, set_axis_scale: Callable[[str], None], scale: content.Scale, values: Iterable[float]
) -> None:
    positive = [value for value in values if 0 < value < math.inf]
    if scale in ("linear", "from zero") or not positive:
        return
    set_axis_scale("log")
    axis.set_minor_formatter(ticker.NullFormatter())
    text_of = content.size if scale == "bytes" else rounded
    axis.set_major_formatter(lambda value, _: text_of(value) if value >= 1e-4 else f"{value:g}")
    low = min(positive)
    high = max(positive)
    if scale == "log":
        if high > 3 * low:
            axis.set_major_locator(ticker.LogLocator(subs=(1, 2, 5) if high < 300 * low else (1,)))
        else:
            axis.set_major_locator(ticker.MaxNLocator(5))
        return
    axis.set_minor_locator(ticker.NullLocator())
    if len(set(positive)) <= 6 and high <= 64 * low:
        axis.set_ticks(sorted(set(positive)))
    elif scale == "ranks" and high <= 256 * low:
        powers = (2**power for power in range(math.ceil(math.log2(low)), math.ceil(math.log2(high / 1.4))))
        axis.set_ticks([*powers, high])
    else:
        first = math.ceil(math.log2(low))
        last = math.floor(math.log2(high))
        axis.set_ticks([2.0**power for power in range(first, last + 1, (last - first) // 6 + 1)])


def draw_lines(figure: Figure, axes: Axes, chart: content.Lines) -> None:
    entries = []
    points = [point for curve in chart.curves for point in curve.points]
    set_scale(axes.xaxis, axes.set_xscale, chart.x_scale, [x for x, _ in points])
    set_scale(axes.yaxis, axes.set_yscale, chart.y_scale, [y for _, y in points])
    for curve in chart.curves:
        color = "#777777" if curve.color < 0 else COLORS[curve.color % len(COLORS)]
        has_markers = (
            curve.style in ("measured", "baseline") and len(curve.points) <= 30 or len(curve.points) == 1
        )
        (line,) = axes.plot(
            *zip(*curve.points),
            color=color,
            linestyle=LINE_STYLES[curve.style],
            drawstyle="steps-post" if curve.style == "steps" else "default",
            linewidth=curve.width or (0.9 if curve.style == "limit" else 1.5),
            markersize=4,
            marker=MARKERS[curve.color % len(MARKERS)] if has_markers else "",
            markerfacecolor=color if curve.style == "measured" else "white",
        )
        entries.append((line, curve.label))
    if chart.y_scale == "from zero":
        axes.set_ylim(0, 1.08 * max((y for _, y in points), default=0) or 1)
    axes.set_ylim(axes.get_ylim())  # outliers in the bands must not squeeze the curves
    for curve, (line, _) in zip(chart.curves, entries):
        if len(curve.band) == 1:
            axes.vlines(*curve.band[0], color=line.get_color(), linewidth=1)
        elif curve.band:
            axes.fill_between(*zip(*curve.band), color=line.get_color(), alpha=0.13, linewidth=0)
    for row, (name, places) in enumerate(chart.marks.items()):
        (line,) = axes.plot(
            places,
            [1.03 + 0.05 * row] * len(places),
            linestyle="",
            marker=EVENT_MARKERS[name],
            markersize=5,
            color="#444444",
            transform=axes.get_xaxis_transform(),
            clip_on=False,
        )
        entries.append((line, name))
    axes.set(xlabel=chart.x_label, ylabel=chart.y_label)
    axes.grid(True)
    add_legend(figure, entries)


def color_of(part: str) -> str:
    return PART_COLORS.get(part, COLORS[0])


def label_rows(figure: Figure, axes: Axes, rows: Sequence[str], parts: Iterable[str]) -> None:
    figure.set_figheight(max(1.6, 1.0 + 0.32 * len(rows)))
    axes.set_yticks(range(len(rows)), [shortened(row, 26) for row in rows])
    axes.set_ylim(len(rows) - 0.4, -0.6)
    axes.grid(True, axis="x")
    add_legend(figure, [(Patch(color=color_of(part)), part) for part in parts])


def draw_bars(figure: Figure, axes: Axes, chart: content.Bars) -> None:
    ends = [0.0] * len(chart.rows)
    for part, values in chart.parts.items():
        axes.barh(range(len(ends)), values, 0.65, left=ends, color=color_of(part))
        ends = [end + value for end, value in zip(ends, values)]
    for row, (low, high) in enumerate(chart.ranges):
        axes.plot([low, high], [row, row], color="black", linewidth=1, marker="|")
        ends[row] = high
    axes.set(xlabel=chart.x_label, xlim=(0, 1.03 * max(ends, default=0) or 1))
    label_rows(figure, axes, chart.rows, chart.parts)


def draw_timeline(figure: Figure, axes: Axes, chart: content.Timeline) -> None:
    groups = grouped(chart.bars, lambda bar: (bar.row, bar.part))
    for (row, part), bars in groups.items():
        place = (row + 0.2, 0.18) if part == content.IN_FLIGHT else (row - 0.38, 0.52)
        axes.broken_barh(
            [(bar.start_ms, bar.length_ms) for bar in bars],
            place,
            facecolor=PART_COLORS[part],
            edgecolor="white",
            linewidth=0.4,
        )
    axes.set_xlabel("ms")
    label_rows(figure, axes, chart.rows, dict.fromkeys(part for _, part in groups))


def cells_of(chart: content.Matrix) -> tuple[list[str], list[list[float]]]:
    """Returns the first name of each row, and the cells; NaN where there is no value.

    A sample of many hosts would be a few scattered pixels, so neighbors share a cell with their worst value.
    """
    block = math.ceil(len(chart.names) / MAX_BLOCKS)
    marked = chart.marked[: MAX_BLOCKS // 4]
    blocks = grouped(enumerate(chart.names), lambda item: item[1] if item[1] in marked else item[0] // block)
    row_of = {name: row for row, items in enumerate(blocks.values()) for _, name in items}
    cells = [[math.nan] * len(blocks) for _ in blocks]
    worst = max if chart.is_high_bad else min
    for (row, column), pairs in grouped(
        chart.values, lambda pair: (row_of[pair[0]], row_of[pair[1]])
    ).items():
        cells[row][column] = worst(chart.values[pair] for pair in pairs)
    return [items[0][1] for items in blocks.values()], cells


def draw_matrix(figure: Figure, axes: Axes, chart: content.Matrix) -> None:
    names, cells = cells_of(chart)
    highest = max(chart.values.values())
    if chart.is_high_bad:  # equal values must not all look bad
        highest = max(highest, 4 * min(chart.values.values()))
    colors = "viridis_r" if chart.is_high_bad else "viridis"
    image = axes.imshow(cells, cmap=colors, vmin=0, vmax=highest, aspect="auto", interpolation="none")
    is_merged = len(names) < len(chart.names)
    figure.colorbar(image, label=chart.unit + (", worst pair in each cell" if is_merged else ""))
    if len(names) > 8:
        figure.set_figheight(4.2)
    gap = math.ceil(len(names) / 20)
    places: list[int] = []
    for place in sorted(range(len(names)), key=lambda place: names[place] not in chart.marked):
        if all(abs(place - other) >= gap for other in places):
            places.append(place)
    labels = [shortened(names[place], 14) for place in places]
    axes.set_xticks(places, labels, rotation=90 if sum(map(len, labels)) > 32 else 0)
    axes.set_yticks(places, labels)
    for place, label in zip(2 * places, axes.get_xticklabels() + axes.get_yticklabels()):
        if names[place] in chart.marked:
            label.set(color=COLORS[1], fontweight="bold")
    axes.set(xlabel="to", ylabel="from")
    if len(names) <= 8:
        for (sender, receiver), value in chart.values.items():
            brightness = highest - value if chart.is_high_bad else value
            axes.text(
                names.index(receiver),
                names.index(sender),
                rounded(value),
                ha="center",
                va="center",
                fontsize=8,
                color="black" if brightness > 0.6 * highest else "white",
            )


def draw(chart: content.Chart, file_format: str) -> bytes:
    """Returns the bytes of an "svg" or "png" file."""
    with matplotlib.rc_context(SETTINGS), warnings.catch_warnings():
        # The viewer of an SVG file has fonts of its own.
        warnings.filterwarnings("ignore", "Glyph .* missing")
        figure = Figure(figsize=(WIDTH, HEIGHT), layout="constrained")
        figure.suptitle(chart.title, fontsize=11, fontweight="bold")
        axes = figure.add_subplot()
        match chart:
            case content.Lines():
                draw_lines(figure, axes, chart)
            case content.Bars():
                draw_bars(figure, axes, chart)
            case content.Timeline():
                draw_timeline(figure, axes, chart)
            case content.Matrix():
                draw_matrix(figure, axes, chart)
        file = io.BytesIO()
        figure.savefig(
            file, format=file_format, dpi=300, metadata={"Date": None} if file_format == "svg" else None
        )
        return file.getvalue()
