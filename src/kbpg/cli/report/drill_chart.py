"""Lay out the SVG chart of a drill: client throughput over time, and the drill's events.

From top to bottom: event labels, writes through PgBouncer with the outage, the predicted recovery time, write
latency, direct writes, reads, and a shared axis in seconds since the fault.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from statistics import median
from typing import Any

from kbpg.cli.report.acceptance import seconds

# --- Event labels: in rows above the chart, so that no label overlaps another label or an event line ---


LABEL_CHAR_WIDTH = 6.9
"""Width of a label character in SVG units, assuming a wide font so that others fit too."""
LABEL_GAP = 4
"""Gap between a line and its label."""
MAX_LABEL_ROWS = 6
MAX_LABELS = 7
"""Maximum of labels per chart; further events get only a line."""
MAX_PLACEMENT_ATTEMPTS = 1_500
"""Positions to try before a label is dropped."""


@dataclass(frozen=True)
class EventMark:
    """An event line at `x` and its label text; labels with a low rank are the last to be dropped."""

    x: float
    text: str
    kind: str
    rank: int = 0


@dataclass(frozen=True)
class Label:
    """A placed label: its row, 0 at the top, and its side of the line, 1 for right and -1 for left."""

    mark: EventMark
    row: int
    side: int

    @property
    def x_extent(self) -> tuple[float, float]:
        width = len(self.mark.text) * LABEL_CHAR_WIDTH + LABEL_GAP
        return (self.mark.x, self.mark.x + width) if self.side > 0 else (self.mark.x - width, self.mark.x)


def place_labels(marks: Sequence[EventMark], left: float, right: float) -> tuple[Label, ...]:
    """Place labels between `left` and `right` in as few rows as possible; return them from left to right."""
    kept = sorted(marks, key=lambda mark: mark.rank)[:MAX_LABELS]
    while kept:
        ordered = sorted(kept, key=lambda mark: mark.x)
        for rows in range(1, MAX_LABEL_ROWS + 1):
            found = _search_label_placement(
                ordered, (), rows, (left, right), iter(range(MAX_PLACEMENT_ATTEMPTS))
            )
            if found is not None:
                return found
        kept.pop()
    return ()


def _search_label_placement(
    marks: Sequence[EventMark],
    taken: tuple[Label, ...],
    rows: int,
    edges: tuple[float, float],
    tries: Iterator[int],
) -> tuple[Label, ...] | None:
    if not marks:
        return taken
    for row in range(rows):
        for side in (1, -1):
            label = Label(marks[0], row, side)
            inside = edges[0] <= label.x_extent[0] and label.x_extent[1] <= edges[1]
            if (
                next(tries, None) is None
                or not inside
                or any(_labels_overlap(label, other) for other in taken)
            ):
                continue
            found = _search_label_placement(marks[1:], (*taken, label), rows, edges, tries)
            if found is not None:
                return found
    return None


def _labels_overlap(one: Label, other: Label) -> bool:
    (low, high) = one.x_extent
    (begin, end) = other.x_extent
    if one.row == other.row:
        return low < end + LABEL_GAP and begin < high + LABEL_GAP
    upper, (begin, end) = (one, other.x_extent) if one.row < other.row else (other, one.x_extent)
    return begin < upper.mark.x < end


# --- Time series ---


Span = tuple[float, float]


@dataclass(frozen=True)
class TimeBin:
    """The operations from `begin` to `end` seconds: their counts, and their latency in milliseconds."""

    begin: float
    end: float
    acknowledged: int
    failed: int
    median: float | None
    worst: float | None

    @property
    def middle(self) -> float:
        return (self.begin + self.end) / 2

    @property
    def acknowledged_per_second(self) -> float:
        return self.acknowledged / (self.end - self.begin)


def parse_time_bins(series: dict[str, Any], name: str) -> tuple[TimeBin, ...]:
    """Return the bins of the path `pooled`, `direct` or `reads`."""
    keys = ("acknowledged", "failed", "latency_ms", "worst_ms")
    rows = zip(*(series[name][key] for key in keys), strict=True)
    begin, width = series["begin"], series["bin"]
    return tuple(
        TimeBin(begin + index * width, begin + (index + 1) * width, count, failed, middle, worst)
        for index, (count, failed, middle, worst) in enumerate(rows)
    )


def downsample_bins(fine: Sequence[TimeBin], most: int) -> tuple[TimeBin, ...]:
    """Merge adjacent bins into at most `most` bins of equal width; the last may be narrower."""
    step = max(1, -(-len(fine) // max(1, most)))
    return tuple(_merge_bins(fine[at : at + step]) for at in range(0, len(fine), step))


def _merge_bins(group: Sequence[TimeBin]) -> TimeBin:
    middles = without_none(each.median for each in group)
    return TimeBin(
        group[0].begin,
        group[-1].end,
        sum(each.acknowledged for each in group),
        sum(each.failed for each in group),
        median(middles) if middles else None,
        max(without_none(each.worst for each in group), default=None),
    )


def without_none[T](values: Iterable[T | None]) -> list[T]:
    return [value for value in values if value is not None]


def longest_gap(fine: Sequence[TimeBin], since: float) -> Span | None:
    """Return the longest span after `since` with no acknowledged operation, or None if there is none."""
    later = (each for each in fine if each.end > since)
    runs = (list(run) for is_idle, run in groupby(later, lambda each: each.acknowledged == 0) if is_idle)
    return max(((run[0].begin, run[-1].end) for run in runs), key=lambda gap: gap[1] - gap[0], default=None)


def affected_all_clients(fine: Sequence[TimeBin], since: float, waited: float) -> bool:
    """Return whether no write was acknowledged for about as long as the longest wait of any one client."""
    gap = longest_gap(fine, since)
    if gap is None or not any(each.acknowledged for each in fine):
        return False
    bin_width = fine[0].end - fine[0].begin
    return abs(waited - (gap[1] - gap[0])) <= max(2.5 * bin_width, 0.1 * waited)


# --- Panels: areas for throughput, bars for failures, a line for latency ---


OUTAGE_LABEL_HEIGHT = 22
"""Space above the peak throughput in the main panel, for the outage label."""
LATENCY_AXIS_MIN_MS = 1.0
"""Milliseconds at the bottom of the latency panel."""


@dataclass(frozen=True)
class Shape:
    path: str
    kind: str


@dataclass(frozen=True)
class Text:
    """Text at a position; each part may have its own CSS class."""

    x: float
    y: float
    words: str | list[tuple[str, str]]
    kind: str

    @property
    def parts(self) -> list[tuple[str, str]]:
        """Return the parts as (text, CSS class)."""
        return [(self.words, "")] if isinstance(self.words, str) else self.words


@dataclass(frozen=True)
class TimeAxis:
    """Seconds from `begin` to `end`, drawn from `left` to `right`."""

    begin: float
    end: float
    left: float
    right: float

    def x_for_time(self, at: float) -> float:
        """Return the x coordinate of a time, clamped to the axis."""
        share = (at - self.begin) / (self.end - self.begin)
        return self.left + min(max(share, 0.0), 1.0) * (self.right - self.left)


@dataclass
class Panel:
    axis: TimeAxis
    top: float
    height: float
    shapes: list[Shape] = field(default_factory=list)
    texts: list[Text] = field(default_factory=list)

    @property
    def bottom(self) -> float:
        return self.top + self.height


def round_up_to_nice_number(value: float) -> float:
    """Return the smallest of 1, 2, 5, 10, 20, … (or 0.1, …) that is not below a value."""
    if value <= 0:
        return 1.0
    power = 10.0 ** math.floor(math.log10(value))
    return next(step * power for step in (1, 2, 5, 10) if step * power >= value * (1 - 1e-9))


def draw_throughput(panel: Panel, found: Sequence[TimeBin], main: bool, gutter: bool) -> None:
    """Draw operations per second as an area, failures as bars, and the scale."""
    most = max(each.acknowledged_per_second for each in found)
    height = panel.height - (OUTAGE_LABEL_HEIGHT if main else 2)

    def y_for_rate(rate: float) -> float:
        return panel.bottom - (height * rate / most if most else 0)

    top = _step_svg_path(panel.axis, found, lambda each: y_for_rate(each.acknowledged_per_second))
    left, right = panel.axis.x_for_time(found[0].begin), panel.axis.x_for_time(found[-1].end)
    panel.shapes.append(Shape(f"{top}L{right:.1f} {panel.bottom:g}H{left:.1f}z", "area"))
    panel.shapes.append(Shape(top, "edge"))
    panel.shapes.append(Shape(f"M{panel.axis.left:g} {panel.bottom:g}H{panel.axis.right:g}", "foot"))
    _draw_failure_bars(panel, found, 26 if main else 9)
    if not most:
        panel.texts.append(Text(panel.axis.left + 4, panel.bottom - 7, "none acknowledged", "quiet"))
    usual = sorted(each.acknowledged_per_second for each in found)[int(len(found) * 0.75)]
    if main and usual >= 1:
        mark = round_up_to_nice_number(usual / 2)
        panel.shapes.append(
            Shape(f"M{panel.axis.left:g} {y_for_rate(mark):.1f}H{panel.axis.right:g}", "grid")
        )
        _draw_scale_label(panel, y_for_rate(mark), f"{mark:,.0f} per s", gutter)


def _draw_failure_bars(panel: Panel, found: Sequence[TimeBin], most: float) -> None:
    """Draw a bar for every bin with failures, on a square root scale so that a single failure is visible."""
    worst = max(each.failed for each in found)
    path = ""
    for each in found:
        if each.failed > 0:
            tall = max(6.0, most * math.sqrt(each.failed / worst))
            path += f"M{panel.axis.x_for_time(each.middle):.1f} {panel.bottom:g}v{-tall:.1f}"
    if path:
        panel.shapes.append(Shape(path, "failed"))


def draw_latency(panel: Panel, found: Sequence[TimeBin], gutter: bool) -> None:
    """Draw write latency on a logarithmic scale."""
    slowest = max((each.worst or each.median or 0.0 for each in found), default=0.0)
    if not slowest:
        panel.texts.append(Text(panel.axis.left + 4, panel.bottom - 7, "not measured", "quiet"))
        return
    decades = max(2, math.ceil(math.log10(max(slowest, 100.0) / LATENCY_AXIS_MIN_MS) - 1e-9))

    def y_for_latency(milliseconds: float) -> float:
        power = math.log10(max(milliseconds, LATENCY_AXIS_MIN_MS) / LATENCY_AXIS_MIN_MS)
        return panel.bottom - panel.height * power / decades

    axis = panel.axis
    for power, text in ((1, "10 ms"), (3, "1 s"), (5, "100 s")):
        if power <= decades:
            at = y_for_latency(LATENCY_AXIS_MIN_MS * 10**power)
            panel.shapes.append(Shape(f"M{axis.left:g} {at:.1f}H{axis.right:g}", "grid"))
            if gutter or power < decades or decades < 4:
                _draw_scale_label(panel, at, text, gutter)
    panel.shapes.append(Shape(f"M{axis.left:g} {panel.bottom:g}H{axis.right:g}", "foot"))
    reach = [
        f"M{axis.x_for_time(each.middle):.1f} "
        f"{y_for_latency(each.median):.1f}V{y_for_latency(each.worst):.1f}"
        for each in found
        if each.median is not None and each.worst is not None
    ]
    panel.shapes.append(Shape("".join(reach), "reach"))
    peak = max(found, key=lambda each: each.worst or each.median or 0.0)
    panel.shapes.append(
        Shape(f"M{axis.x_for_time(peak.middle):.1f} {y_for_latency(slowest):.1f}h0", "slowest")
    )
    panel.shapes.append(Shape(_median_line_svg_path(axis, found, y_for_latency), "median"))


def _median_line_svg_path(axis: TimeAxis, found: Sequence[TimeBin], y: Callable[[float], float]) -> str:
    """Return the path through all medians, with gaps where a bin has none."""
    runs = (list(run) for missing, run in groupby(found, lambda each: each.median is None) if not missing)
    return "".join(_step_svg_path(axis, run, lambda each: y(each.median or 0.0)) for run in runs)


def describe_write_latency(found: Sequence[TimeBin]) -> list[tuple[str, str]]:
    medians = [each.median for each in found if each.median is not None]
    slowest = max((each.worst for each in found if each.worst is not None), default=None)
    labels = [] if not medians else [(f"median {seconds(median(medians) / 1000)}", "quiet")]
    return labels if slowest is None else [*labels, (f"slowest {seconds(slowest / 1000)}", "quiet")]


def _step_svg_path(axis: TimeAxis, found: Sequence[TimeBin], y: Callable[[TimeBin], float]) -> str:
    steps = "".join(f"V{y(each):.1f}H{axis.x_for_time(each.end):.1f}" for each in found)
    return f"M{axis.x_for_time(found[0].begin):.1f} {y(found[0]):.1f}{steps}"


def _draw_scale_label(panel: Panel, y: float, text: str, gutter: bool) -> None:
    """Label a grid line: in the gutter, or inside the panel."""
    if gutter:
        panel.texts.append(Text(panel.axis.left - 5, y + 4, text, "tick end"))
    else:
        # There is no space above the top line; for the others, the space below belongs to the next line's label
        below = y < panel.top + 10
        panel.texts.append(Text(panel.axis.right - 2, y + (10 if below else -2), text, "tick end halo"))


# --- Formatting; a missing measurement is shown as a dash ---


NO_VALUE = "–"
EVENT_LABELS = {
    "fault": "fault",
    "recovered": "writes resume",
    "redundant": "redundant",
    "promoted": "new primary",
    "mended": "repaired",
    "detected": "detected",
}
"""Event labels by kind; if not all fit on a chart, the first ones are kept."""


def event_label(kind: str) -> str:
    return EVENT_LABELS.get(kind, kind if len(kind) <= 16 else f"{kind[:15]}…")


def format_wait(seconds: float | None) -> str:
    """Format a client's wait, always in seconds so that waits are comparable: `21.2 s`, `0.42 s`."""
    if seconds is None:
        return NO_VALUE
    return f"{seconds:.1f} s" if seconds >= 0.95 else f"{seconds:.2f} s"


def number(value: int | None) -> str:
    return NO_VALUE if value is None else f"{value:,}"


def errors(value: int) -> str:
    return {0: "no errors", 1: "1 error"}.get(value, f"{value:,} errors")


def format_axis_tick(seconds: float) -> str:
    """Format an axis tick: `−5 s`, `0 s`, `+10 s`."""
    seconds = round(seconds, 6)
    sign = "−" if seconds < 0 else "+" if seconds > 0 else ""
    return f"{sign}{abs(seconds):g} s"


def format_event_time(drill: dict[str, Any], at: float) -> str:
    """Format an event's time as seconds since the fault."""
    zero = drill["fault_at"]
    return f"{'−' if at < zero else '+'}{abs(at - zero):.1f} s"


def label_events(drill: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the events with a formatted time (`when`) and label (`what`)."""
    return [
        {**event, "when": format_event_time(drill, event["at"]), "what": event_label(event["kind"])}
        for event in drill["events"]
    ]


def describe_outage(longest: float, everybody: bool, cut: bool) -> str:
    """Return the outage label. `everybody`: it affected all clients; `cut`: it lasted until the drill ended."""
    if everybody:
        return f"{format_wait(longest)} without writes{' until the end' if cut else ''}"
    return f"longest wait {format_wait(longest)}"


def describe_run(drill: dict[str, Any]) -> str:
    """Format the run's number and target: `run 1 of 5 on db-master-01`."""
    parts = [f"run {drill['run']} of {drill['of']}"] if drill["of"] > 1 else []
    parts += [f"on {drill['target']}"] if drill["target"] else []
    return " ".join(parts) or "one run"


def chart_title(drill: dict[str, Any]) -> str:
    longest = format_wait(drill["figures"]["pooled"]["rto"])
    return f"{drill['title']}, {describe_run(drill)}: longest wait for a write {longest}"


def timelines(values: list[int]) -> str:
    return NO_VALUE if not values else " → ".join(str(value) for value in values)


def describe_uncertain_writes(figures: dict[str, Any]) -> str:
    """Describe how many writes with an unknown outcome were found in the table afterwards, and how many not."""
    kept, gone = figures["unknown_kept"], figures["unknown_gone"]
    if kept is None and gone is None:
        return NO_VALUE
    return f"{number(kept)} stored, {number(gone)} not stored"


# --- The outage and its predicted end ---


OUTAGE_CHAR_WIDTH, PREDICTION_CHAR_WIDTH = 7.8, 6.4
"""Character widths of the outage label and of the prediction label."""


def draw_outage(panel: Panel, drill: dict[str, Any], fine: tuple[TimeBin, ...]) -> None:
    """Shade the time without writes, and label it with its length: inside, or beside it if it is too narrow."""
    figures = drill["figures"]["pooled"]
    axis = panel.axis
    longest = figures["rto"]
    span = figures["rto_at"], figures["rto_at"] + longest
    everybody = affected_all_clients(fine, drill["fault_at"], longest)
    text = describe_outage(longest, everybody, cut=span[1] >= fine[-1].end)
    begin, end = (axis.x_for_time(at) for at in span)
    path = f"M{begin:.1f} {panel.top:g}H{end:.1f}V{panel.bottom:g}H{begin:.1f}z"
    panel.shapes.append(Shape(path, "away"))
    width, y = len(text) * OUTAGE_CHAR_WIDTH, panel.top + 16
    if end - begin > width + 8:
        panel.texts.append(Text((begin + end) / 2, y, text, "outage middle"))
    elif end + width + 6 < axis.right:
        panel.texts.append(Text(end + 6, y, text, "outage"))
    else:
        panel.texts.append(Text(max(begin - 6, axis.left + width), y, text, "outage end"))


def draw_prediction_and_goal(panel: Panel, drill: dict[str, Any], beside: bool) -> list[tuple[str, str]]:
    """Draw the predicted recovery time and the RTO goal. Their label is drawn if `beside`, otherwise returned."""
    axis = panel.axis
    zero = drill["fault_at"]
    words, places = [], []
    if predicted := drill["predicted"]:
        low, high = predicted["low"], predicted["high"]
        begin, end = axis.x_for_time(zero + low), axis.x_for_time(zero + high)
        panel.shapes.append(Shape(f"M{begin:.1f} {panel.top + 3:g}H{end:.1f}v6H{begin:.1f}z", "predicted"))
        words.append(f"predicted {low:.1f}–{high:.1f} s")
        places += [begin, end]
    if goal := drill["goal"]:
        limit = goal["rto"]
        words.append(f"goal {limit:g} s")
        places.append(axis.x_for_time(zero + limit))
        if zero + limit <= axis.end:
            panel.shapes.append(Shape(f"M{places[-1]:.1f} {panel.top:g}v12", "goal"))
    if not beside:
        return [(", ".join(words), "")]
    _draw_text_beside_span(panel, ", ".join(words), min(places), max(places))
    return []


def _draw_text_beside_span(panel: Panel, text: str, begin: float, end: float) -> None:
    """Place text in the first position that fits: right of the span, left of it, or at the end of the panel."""
    axis = panel.axis
    width = len(text) * PREDICTION_CHAR_WIDTH
    y = panel.top + 10
    if end + width + 8 < axis.right:
        panel.texts.append(Text(end + 8, y, text, "small note"))
    else:
        x = begin - 8 if begin - 8 - width > axis.left else axis.right
        panel.texts.append(Text(x, y, text, "small note end"))


# --- The complete chart ---


LABEL_ROW_HEIGHT, PANEL_GAP, TEXT_LINE_HEIGHT = 15, 8, 13
"""Height of a row of labels, of the gap between panels, and of a line of text."""
MAIN_PANEL_HEIGHT, LATENCY_PANEL_HEIGHT, SMALL_PANEL_HEIGHT = 92, 42, 24
TOP_MARGIN, RIGHT_MARGIN = 4, 6
"""Margins above the first row of labels and right of the panels."""
CONNECTION_PATH_TITLES = {"pooled": "Writes, pooled", "direct": "Writes, direct", "reads": "Reads"}


@dataclass(frozen=True)
class ChartLayout:
    """A chart's width and the width of its gutter for panel titles; without a gutter, titles go above the panels."""

    name: str
    width: float
    gutter: float

    @property
    def panel_title_height(self) -> float:
        return 0 if self.gutter else TEXT_LINE_HEIGHT + 3


WIDE_LAYOUT, NARROW_LAYOUT = ChartLayout("wide", 900, 170), ChartLayout("tall", 336, 0)


@dataclass
class Chart:
    """One SVG chart, with its contents in drawing order."""

    name: str
    width: float
    height: float
    title: str
    description: str
    shapes: list[Shape] = field(default_factory=list)
    texts: list[Text] = field(default_factory=list)


def build_charts(drill: dict[str, Any]) -> tuple[Chart, ...]:
    """Return the drill's charts for a wide and a narrow screen."""
    return build_chart(drill, WIDE_LAYOUT), build_chart(drill, NARROW_LAYOUT)


def build_chart(drill: dict[str, Any], frame: ChartLayout) -> Chart:
    found = {name: parse_time_bins(drill["series"], name) for name in CONNECTION_PATH_TITLES}
    axis = TimeAxis(
        *_time_range(drill, found), frame.gutter + 4 if frame.gutter else 1, frame.width - RIGHT_MARGIN
    )
    labels = _place_event_labels(drill, axis, frame.width)
    drawn = Chart(frame.name, frame.width, 0, chart_title(drill), describe_chart(drill))
    top = TOP_MARGIN + LABEL_ROW_HEIGHT * (1 + max((label.row for label in labels), default=-1)) + 2
    plots, bottom = _build_panels(drill, frame, axis, found, top)
    for panel in plots:
        drawn.shapes += panel.shapes
        drawn.texts += panel.texts
    _draw_events(drawn, drill, axis, labels, (top, bottom))
    _draw_time_axis(drawn, axis, drill, bottom)
    drawn.height = bottom + 18
    return drawn


def _time_range(drill: dict[str, Any], found: dict[str, tuple[TimeBin, ...]]) -> Span:
    edges = [0.0, drill["fault_at"], *(event["at"] for event in drill["events"])]
    edges += [edge for each in found.values() for edge in (each[0].begin, each[-1].end)]
    return min(edges), max(edges)


def _build_panels(
    drill: dict[str, Any],
    frame: ChartLayout,
    axis: TimeAxis,
    found: dict[str, tuple[TimeBin, ...]],
    top: float,
) -> tuple[list[Panel], float]:
    """Return the panels from top to bottom, and the y coordinate at which the last one ends."""
    drawn: list[Panel] = []
    most = int(axis.right - axis.left) // 2
    heights = [
        ("pooled", MAIN_PANEL_HEIGHT),
        ("predicted", 12),
        ("latency", LATENCY_PANEL_HEIGHT),
        ("direct", SMALL_PANEL_HEIGHT),
        ("reads", SMALL_PANEL_HEIGHT),
    ]
    for name, height in heights:
        if name == "predicted" and not (drill["predicted"] or drill["goal"]):
            continue
        top += frame.panel_title_height
        panel = Panel(axis, top, height)
        drawn.append(panel)
        if name == "predicted":
            _draw_panel_title(
                panel, frame, "Expected recovery", draw_prediction_and_goal(panel, drill, bool(frame.gutter))
            )
        elif name == "latency":
            _draw_panel_title(panel, frame, "Write latency", describe_write_latency(found["pooled"]))
            draw_latency(panel, downsample_bins(found["pooled"], most), bool(frame.gutter))
        else:
            _draw_connection_panel(panel, drill, frame, name, found[name], most)
        top += height + PANEL_GAP
    return drawn, top - PANEL_GAP


def _draw_connection_panel(
    panel: Panel, drill: dict[str, Any], frame: ChartLayout, name: str, fine: tuple[TimeBin, ...], most: int
) -> None:
    figures = drill["figures"][name]
    broke = figures["errors"]
    main = name == "pooled"
    description = f"{'longest wait' if main else 'waited'} {format_wait(figures['rto'])}"
    about = [(description, "quiet"), (errors(broke), "bad" if broke else "quiet")]
    _draw_panel_title(panel, frame, CONNECTION_PATH_TITLES[name], about, aside=not main)
    if main:
        draw_outage(panel, drill, fine)
    draw_throughput(panel, downsample_bins(fine, most), main, bool(frame.gutter))


def _draw_panel_title(
    panel: Panel, frame: ChartLayout, name: str, about: list[tuple[str, str]], aside: bool = False
) -> None:
    """Draw a panel's title and notes: in the gutter, or on one line above the panel."""
    if frame.gutter:
        panel.texts.append(Text(0, panel.top + 10, name, "name"))
        lines = [[words] for words in about] if not aside else [about]
        for index, words in enumerate(lines):
            panel.texts.append(Text(0, panel.top + 10 + TEXT_LINE_HEIGHT * (index + 1), words, "small"))
    else:
        panel.texts.append(Text(panel.axis.left, panel.top - 4, name, "name"))
        panel.texts.append(Text(panel.axis.right, panel.top - 4, about, "small end"))


def _place_event_labels(drill: dict[str, Any], axis: TimeAxis, right: float) -> tuple[Label, ...]:
    """Return the event labels, omitting their times if more labels fit that way."""
    long = place_labels(_build_event_marks(drill, axis), axis.left, right)
    if len(long) == len(drill["events"]):
        return long
    short = place_labels(_build_event_marks(drill, axis, timed=False), axis.left, right)
    return short if len(short) > len(long) else long


def _build_event_marks(drill: dict[str, Any], axis: TimeAxis, timed: bool = True) -> list[EventMark]:
    return [
        EventMark(
            axis.x_for_time(event["at"]),
            f"{event['what']} {event['when']}" if timed and event["kind"] != "fault" else event["what"],
            event["kind"] if event["kind"] in EVENT_LABELS else "other",
            list(EVENT_LABELS).index(event["kind"]) if event["kind"] in EVENT_LABELS else len(EVENT_LABELS),
        )
        for event in label_events(drill)
    ]


def _draw_events(
    drawn: Chart, drill: dict[str, Any], axis: TimeAxis, labels: tuple[Label, ...], edges: Span
) -> None:
    """Draw a line through all panels for every event, from its label down."""
    tops = {(label.mark.x, label.mark.kind): TOP_MARGIN + LABEL_ROW_HEIGHT * label.row for label in labels}
    for mark in _build_event_marks(drill, axis):
        top = tops.get((mark.x, mark.kind))
        path = f"M{mark.x:.1f} {edges[0] if top is None else top:g}V{edges[1]:g}"
        drawn.shapes.append(Shape(path, f"event {mark.kind}{' aside' if top is None else ''}"))
    for label in labels:
        kind = f"label {label.mark.kind}{' end' if label.side < 0 else ''}"
        x, y = label.mark.x + 4 * label.side, TOP_MARGIN + LABEL_ROW_HEIGHT * label.row + 11
        drawn.texts.append(Text(x, y, label.mark.text, kind))


def _draw_time_axis(drawn: Chart, axis: TimeAxis, drill: dict[str, Any], bottom: float) -> None:
    """Draw the axis, in seconds since the fault."""
    zero = drill["fault_at"]
    step = round_up_to_nice_number((axis.end - axis.begin) / max(2, (axis.right - axis.left) / 70))
    first = math.ceil((axis.begin - zero) / step)
    last = math.floor((axis.end - zero) / step)
    drawn.shapes.append(Shape(f"M{axis.left:g} {bottom:g}H{axis.right:g}", "axis"))
    for index in range(first, last + 1):
        x = axis.x_for_time(zero + index * step)
        place_of = " end" if x > axis.right - 12 else " middle" if x > axis.left + 12 else ""
        drawn.shapes.append(Shape(f"M{x:.1f} {bottom:g}v4", "axis"))
        text = format_axis_tick(index * step)
        drawn.texts.append(Text(x, bottom + 15, text, f"tick{place_of}"))


def describe_chart(drill: dict[str, Any]) -> str:
    """Return a text description of the chart, for screen readers."""
    parts = []
    for name, title in CONNECTION_PATH_TITLES.items():
        figures = drill["figures"][name]
        parts.append(f"{title}: longest wait {format_wait(figures['rto'])}, {errors(figures['errors'])}.")
    parts += [f"{event['when']} {event['what']}: {event['text']}." for event in label_events(drill)]
    return " ".join(parts)
