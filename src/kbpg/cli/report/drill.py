"""Summarize drill results and render them as Markdown and self-contained HTML."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

from kbpg.cli.report.acceptance import Document, cell, render_template
from kbpg.cli.report.drill_chart import (
    NO_VALUE,
    build_charts,
    describe_run,
    describe_uncertain_writes,
    errors,
    format_wait,
    label_events,
    number,
    timelines,
    without_none,
)

WRITE_PATHS = ("pooled", "direct")
CONNECTION_PATHS = (*WRITE_PATHS, "reads")


@dataclass(frozen=True)
class MedianAndWorst:
    """The median and the worst value over `of` runs; None if no run has a value."""

    middle: float | None
    worst: float | None
    of: int

    @property
    def formatted(self) -> str:
        """Return "median / worst", or one value for a single run."""
        if self.of < 2:
            return format_wait(self.worst)
        return f"{format_wait(self.middle)} / {format_wait(self.worst)}"


@dataclass(frozen=True)
class DrillRuns:
    name: str
    title: str
    summary: str
    runs: tuple[Document, ...]

    @property
    def passed_count(self) -> int:
        return sum(bool(run["passed"]) for run in self.runs)

    @property
    def longest_waits(self) -> dict[str, MedianAndWorst]:
        return {
            path: _median_and_worst(run["figures"][path]["rto"] for run in self.runs)
            for path in CONNECTION_PATHS
        }

    @property
    def time_until_redundant(self) -> MedianAndWorst:
        return _median_and_worst(run["figures"]["redundant_after"] for run in self.runs)

    @property
    def error_counts(self) -> dict[str, int]:
        return {path: sum(run["figures"][path]["errors"] for run in self.runs) for path in CONNECTION_PATHS}

    @property
    def lost_rows(self) -> int | None:
        return sum_ignoring_none(run["figures"]["lost"] for run in self.runs)

    @property
    def duplicated_rows(self) -> int | None:
        return sum_ignoring_none(run["figures"]["duplicated"] for run in self.runs)

    @property
    def predicted_downtime(self) -> str:
        predicted = self.runs[0]["predicted"]
        return f"{predicted['low']:.1f}–{predicted['high']:.1f} s" if predicted else NO_VALUE

    @property
    def rto_goal_label(self) -> tuple[str, str]:
        """Return the RTO goal as text, and its CSS class: `good` if every run met it, otherwise `bad`."""
        goals = [run["goal"] for run in self.runs if run["goal"]]
        if not goals:
            return NO_VALUE, ""
        met = sum(bool(each["met"]) for each in goals)
        text = f"≤ {goals[0]['rto']:g} s"
        if met == len(goals):
            return f"{text} ✓", "good"
        return f"{text} ✗{f' {met} of {len(goals)}' if len(goals) > 1 else ''}", "bad"


def group_runs_by_drill(document: Document) -> tuple[DrillRuns, ...]:
    found: dict[str, list[Document]] = {}
    for drill in document["drills"]:
        found.setdefault(drill["name"], []).append(drill)
    return tuple(
        DrillRuns(name, runs[0]["title"], runs[0]["summary"], tuple(runs)) for name, runs in found.items()
    )


def summarize_drills(document: Document) -> str:
    drills = document["drills"]
    if not drills:
        return "no drill was run"
    failed = sum(not drill["passed"] for drill in drills)
    runs = f"{len(drills)} drill{'s' if len(drills) > 1 else ''}"
    parts = [f"{failed} of {runs} failed" if failed else runs]
    parts += [_describe_row_count(drills, "lost", "no acknowledged row lost", "{} acknowledged {} lost")]
    if sum_ignoring_none(drill["figures"]["duplicated"] for drill in drills):
        parts.append(_describe_row_count(drills, "duplicated", "", "{} {} duplicated"))
    longest = max(drill["figures"][path]["rto"] for drill in drills for path in WRITE_PATHS)
    parts.append(f"longest wait {format_wait(longest)}")
    return ", ".join(parts)


def _describe_row_count(drills: Sequence[Document], key: str, none: str, some: str) -> str:
    """Describe the number of lost or duplicated rows, and in how many drills they were not counted."""
    values = [drill["figures"][key] for drill in drills]
    count = sum_ignoring_none(values)
    if count is None:
        return f"{key} rows not counted"
    text = some.format(number(count), "row" if count == 1 else "rows") if count else none
    missing = values.count(None)
    return f"{text} (not counted in {missing})" if missing else text


def sum_ignoring_none(values: Iterable[int | None]) -> int | None:
    """Return the sum of the values that are not None, or None if there are none."""
    found = without_none(values)
    return sum(found) if found else None


def _median_and_worst(values: Iterable[float | None]) -> MedianAndWorst:
    found = list(values)
    known = without_none(found)
    return MedianAndWorst(median(known) if known else None, max(known, default=None), len(found))


# --- HTML and Markdown, rendered from the document described in docs/json.md ---


FILTERS = (
    cell,
    errors,
    label_events,
    number,
    describe_run,
    timelines,
    format_wait,
    describe_uncertain_writes,
)


def render_html(document: Document) -> str:
    return render_template("drill.html.j2", FILTERS, **_template_variables(document), charts=build_charts)


def render_markdown(document: Document) -> str:
    return render_template("drill.md.j2", FILTERS, **_template_variables(document))


def _template_variables(document: Document) -> dict[str, Any]:
    drills = document["drills"]
    return {
        "report": document,
        "verdict": summarize_drills(document),
        "good": bool(document["passed"] and drills),
        "kinds": group_runs_by_drill(document),
        "failed": sum(not drill["passed"] for drill in drills),
        "ports": document["ports"],
        "sessions": describe_clients(document),
        "written": sum_ignoring_none(
            drill["figures"][path]["acknowledged"] for drill in drills for path in WRITE_PATHS
        ),
    }


def describe_clients(document: Document) -> str:
    load = document["workload"]
    return (
        f"Clients: {load['pooled']} writing through PgBouncer, {load['direct']} writing directly, "
        f"{load['reads']} reading, each pausing {load['row_pause_ms']:g} ms between rows."
    )
