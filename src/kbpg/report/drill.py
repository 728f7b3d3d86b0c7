"""Summarize drill results and render them as Markdown and self-contained HTML."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import median
from typing import TYPE_CHECKING, Any

from kbpg.report.acceptance import cell, environment
from kbpg.report.drill_chart import (
    NOT_SEEN,
    charts,
    errors,
    happened,
    number,
    run_of,
    timelines,
    wait,
    whereabouts,
    without_none,
)

if TYPE_CHECKING:
    from kbpg.report.acceptance import Document

WRITES = ("pooled", "direct")
PATHS = (*WRITES, "reads")


@dataclass(frozen=True)
class Spread:
    """The median and the worst value over `of` runs; None if no run has a value."""

    middle: float | None
    worst: float | None
    of: int

    @property
    def text(self) -> str:
        """Return "median / worst", or one value for a single run."""
        if self.of < 2:
            return wait(self.worst)
        return f"{wait(self.middle)} / {wait(self.worst)}"


@dataclass(frozen=True)
class DrillRuns:
    """A drill and all its runs."""

    name: str
    title: str
    summary: str
    runs: tuple[Document, ...]

    @property
    def passed(self) -> int:
        return sum(bool(run["passed"]) for run in self.runs)

    @property
    def waits(self) -> dict[str, Spread]:
        """Return the longest client waits by connection path."""
        return {path: _spread(run["figures"][path]["rto"] for run in self.runs) for path in PATHS}

    @property
    def redundant(self) -> Spread:
        """Return the time until the cluster was redundant again."""
        return _spread(run["figures"]["redundant_after"] for run in self.runs)

    @property
    def errors(self) -> dict[str, int | None]:
        """Return the total number of errors by connection path."""
        return {path: total(run["figures"][path]["errors"] for run in self.runs) for path in PATHS}

    @property
    def lost(self) -> int | None:
        """Return the acknowledged rows lost in all runs."""
        return total(run["figures"]["lost"] for run in self.runs)

    @property
    def duplicated(self) -> int | None:
        """Return the duplicated rows in all runs."""
        return total(run["figures"]["duplicated"] for run in self.runs)

    @property
    def predicted(self) -> str:
        """Return the range of predicted downtime over all runs."""
        found = [run["predicted"] for run in self.runs if run["predicted"]]
        lows, highs = (without_none(each[key] for each in found) for key in ("low", "high"))
        return f"{min(lows):.1f}–{max(highs):.1f} s" if lows and highs else NOT_SEEN

    @property
    def goal(self) -> tuple[str, str]:
        """Return the RTO goal as text, and its CSS class: `good` if every run met it, otherwise `bad`."""
        goals = [run["goal"] for run in self.runs if run["goal"] and run["goal"]["rto"] is not None]
        if not goals:
            return NOT_SEEN, ""
        met, judged = sum(bool(each["met"]) for each in goals), [g for g in goals if g["met"] is not None]
        text = f"≤ {goals[0]['rto']:g} s"
        if not judged:
            return text, ""
        if met == len(judged):
            return f"{text} ✓", "good"
        return f"{text} ✗{f' {met} of {len(judged)}' if len(judged) > 1 else ''}", "bad"


def whole(document: Document) -> Document:
    """Return the document with every missing measurement set to None."""
    return {
        **document,
        "drills": [{**drill, "figures": _figures(drill["figures"])} for drill in document["drills"]],
    }


def _figures(found: Document | None) -> Document:
    counted = ("lost", "duplicated", "unknown_kept", "unknown_gone", "timelines", "redundant_after")
    of_path = dict.fromkeys(("rto", "errors", "acknowledged", "refused", "unknown"))
    figures = {**dict.fromkeys((*counted, *PATHS)), **(found or {})}
    return {**figures, **{path: {**of_path, **(figures[path] or {})} for path in PATHS}}


def kinds(document: Document) -> tuple[DrillRuns, ...]:
    """Group the runs by drill, in order of first run."""
    found: dict[str, list[Document]] = {}
    for drill in whole(document)["drills"]:
        found.setdefault(drill["name"], []).append(drill)
    return tuple(
        DrillRuns(name, runs[0]["title"], runs[0]["summary"], tuple(runs)) for name, runs in found.items()
    )


def verdict(document: Document) -> str:
    """Return a one-line summary of all drills."""
    drills = whole(document)["drills"]
    if not drills:
        return "no drill was run"
    failed = sum(not drill["passed"] for drill in drills)
    runs = f"{len(drills)} drill{'s' if len(drills) > 1 else ''}"
    parts = [f"{failed} of {runs} failed" if failed else runs]
    parts += [_rows(drills, "lost", "no acknowledged row lost", "{} acknowledged {} lost")]
    if total(drill["figures"]["duplicated"] for drill in drills):
        parts.append(_rows(drills, "duplicated", "", "{} {} duplicated"))
    waits = [without_none(drill["figures"][path]["rto"] for drill in drills) for path in WRITES]
    longest = max((value for each in waits for value in each), default=None)
    parts.append("longest wait not measured" if longest is None else f"longest wait {wait(longest)}")
    return ", ".join(parts)


def _rows(drills: Sequence[Document], key: str, none: str, some: str) -> str:
    """Describe the number of lost or duplicated rows, and in how many drills they were not counted."""
    values = [drill["figures"][key] for drill in drills]
    count = total(values)
    if count is None:
        return f"{key} rows not counted"
    text = some.format(number(count), "row" if count == 1 else "rows") if count else none
    away = values.count(None)
    return f"{text} (not counted in {away})" if away else text


def total(values: Iterable[int | None]) -> int | None:
    """Return the sum of the values that are not None, or None if there are none."""
    found = without_none(values)
    return sum(found) if found else None


def _spread(values: Iterable[float | None]) -> Spread:
    found = list(values)
    known = without_none(found)
    return Spread(median(known) if known else None, max(known, default=None), len(found))


# --- HTML and Markdown, rendered from the document described in docs/json.md ---


PORTS = {"pooled": 6432, "direct": 5432, "reads": 5433}
"""Defaults for a document without `ports`."""
FILTERS = (cell, errors, happened, number, run_of, timelines, wait, whereabouts)


def html(document: Document) -> str:
    template = environment(True, *FILTERS).get_template("drill.html.j2")
    return template.render(**_words(document), charts=charts)


def markdown(document: Document) -> str:
    return environment(False, *FILTERS).get_template("drill.md.j2").render(**_words(document))


def _words(document: Document) -> dict[str, Any]:
    document = whole(document)
    drills = document["drills"]
    return {
        "report": document,
        "verdict": verdict(document),
        "good": bool(document["passed"] and drills),
        "kinds": kinds(document),
        "failed": sum(not drill["passed"] for drill in drills),
        "ports": {**PORTS, **(document.get("ports") or {})},
        "sessions": sessions(document),
        "written": total(
            drill["figures"][path]["acknowledged"] for drill in drills for path in ("pooled", "direct")
        ),
    }


def sessions(document: Document) -> str:
    """Describe the drill's clients in one sentence."""
    load = document["workload"] or {}
    said = (("pooled", "writing through PgBouncer"), ("direct", "writing directly"), ("reads", "reading"))
    parts = [f"{load[key]} {what}" for key, what in said if load.get(key)]
    if not parts:
        return "Clients: none."
    pause = load.get("row_pause_ms")
    return f"Clients: {', '.join(parts)}{f', each pausing {pause:g} ms between rows' if pause else ''}."
