"""From attempts to figures: the longest time without a success, counts, and the curves of the chart. Pure."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime
from itertools import groupby, pairwise
from pathlib import Path
from statistics import median
from typing import Any

from kbpg import __version__
from kbpg.drills.catalogue import ALL
from kbpg.drills.observer import LOOK_EVERY
from kbpg.drills.run import Drilled, Event
from kbpg.drills.workload import Access, Attempt, AttemptOutcome, Crowd, Term
from kbpg.inventory.model import Inventory
from kbpg.inventory.prediction import Recovery, recovery_time
from kbpg.local import replace_file

BIN = 0.25
"""Seconds of a point of the chart."""


def longest_gap(attempts: Iterable[Attempt], begin: float, end: float) -> tuple[float, float]:
    """Return the longest time that a single client was without a success, and when it began, in seconds.

    Looked at from `begin` to `end`; a client's time before its first success and after its last counts too. This is
    what one application notices: that others went on meanwhile does not help it.
    """
    successes: dict[int, list[float]] = {}
    for attempt in attempts:
        times = successes.setdefault(attempt.client, [])
        if attempt.outcome is AttemptOutcome.ACKNOWLEDGED and begin <= attempt.ended <= end:
            times.append(attempt.ended)
    worst = (0.0, begin)
    for times in successes.values():
        edges = [begin, *sorted(times), end]
        for before, after in pairwise(edges):
            worst = max(worst, (after - before, before))
    return worst


def counts(attempts: Iterable[Attempt]) -> dict[str, int]:
    """Return the rows acknowledged, refused and unknown, and the errors: attempts that failed, to connect too."""
    found = list(attempts)
    return {
        "acknowledged": sum(a.rows or 1 for a in found if a.outcome is AttemptOutcome.ACKNOWLEDGED),
        "refused": sum(a.rows for a in found if a.outcome is AttemptOutcome.REFUSED),
        "unknown": sum(a.rows for a in found if a.outcome is AttemptOutcome.UNKNOWN),
        "errors": sum(a.outcome is not AttemptOutcome.ACKNOWLEDGED for a in found),
        "failed_connects": sum(a.outcome is AttemptOutcome.NO_CONNECTION for a in found),
    }


def errors(attempts: Iterable[Attempt], most: int = 8) -> list[dict[str, Any]]:
    """Return the errors' texts with how often and when first, the most frequent first."""
    seen: dict[tuple[str, str], list[float]] = {}
    for attempt in attempts:
        if attempt.outcome is not AttemptOutcome.ACKNOWLEDGED:
            seen.setdefault((attempt.outcome.value, attempt.error), []).append(attempt.ended)
    ordered = sorted(seen.items(), key=lambda item: -len(item[1]))
    return [
        {"outcome": outcome, "text": text, "count": len(times), "first": round(min(times), 3)}
        for (outcome, text), times in ordered[:most]
    ]


def series(ways: Mapping[str, Sequence[Attempt]], end: float) -> dict[str, Any]:
    """Return the curves from 0 to `end` seconds: successes, failures and milliseconds of each point, by way."""
    points = max(1, int(end / BIN) + 1)
    return {"bin": BIN, "begin": 0.0, **{way: _curves(found, points) for way, found in ways.items()}}


def _curves(attempts: Iterable[Attempt], points: int) -> dict[str, list[Any]]:
    good: list[list[float]] = [[] for _ in range(points)]
    failed = [0] * points
    for attempt in attempts:
        point = min(max(int(attempt.ended / BIN), 0), points - 1)
        if attempt.outcome is AttemptOutcome.ACKNOWLEDGED:
            good[point].append((attempt.ended - attempt.begun) * 1000)
        else:
            failed[point] += 1
    return {
        "acknowledged": [len(each) for each in good],
        "failed": failed,
        "latency_ms": [round(median(each), 2) if each else None for each in good],
        "worst_ms": [round(max(each), 2) if each else None for each in good],
    }


# --- When a fault was noticed, who took over, when clients went on, and how that compares with the prediction ---


LEAD = 0.5
"""Seconds before the fault from which a gap is looked for: the last success lies shortly before it."""
TELLING = 3.0
"""Seconds by which a measurement may be outside of what was predicted before the reason is told."""


@dataclass(frozen=True)
class Gap:
    """The longest time that a single client was without a success, and when it began, in the drill's seconds."""

    seconds: float
    begin: float

    @property
    def end(self) -> float:
        """Return when it ended."""
        return self.begin + self.seconds


def gap(found: Drilled, access: Access) -> Gap:
    """Return the longest gap of the clients that came this way, from the fault to the drill's end."""
    return Gap(*longest_gap(found.attempts.get(access, ()), found.fault_at - LEAD, found.seconds))


def timelines(found: Drilled) -> list[int]:
    """Return the timelines that leaders were on, in order."""
    return list(dict.fromkeys(look.node.timeline for look in found.looks if look.node and look.leads))


def events(found: Drilled) -> list[Event]:
    """Return what was done and what was seen, in order; the looks are `observer.LOOK_EVERY` seconds apart."""
    return sorted([*found.events, *_seen(found)], key=lambda event: event.at)


def _seen(found: Drilled) -> Iterable[Event]:
    after = [look for look in found.looks if look.at >= found.fault_at]
    before = next((look for look in reversed(found.looks) if look.leads and look.at < found.fault_at), None)
    if before is not None:
        leaderless = next((x for x in after if x.leader is not None and x.leader != before.host), None)
        new = next((x for x in after if x.leads and x.host != before.host), None)
        if leaderless is not None:
            yield Event(leaderless.at, "detected", f"{leaderless.host} sees {before.host} lead no more")
        if new is not None and new.node is not None:
            yield Event(new.at, "promoted", f"{new.host} leads, timeline {new.node.timeline}")
    outage = gap(found, Access.POOLED)
    if outage.seconds > LOOK_EVERY and outage.end < found.seconds:
        yield Event(outage.end, "recovered", "the last client of 6432 goes on")


def predicted(found: Drilled, inventory: Inventory) -> Recovery | None:
    """Return what was to be expected, None where nothing can be said."""
    fault = found.drill.predicted
    return recovery_time(inventory, fault) if fault else None


def difference(found: Drilled, inventory: Inventory) -> str | None:
    """Return where the time went, where it was more than `TELLING` seconds from what was predicted; else None."""
    expected, outage = predicted(found, inventory), gap(found, Access.POOLED)
    if expected is None:
        return None
    if expected.low - TELLING <= outage.seconds <= expected.high + TELLING:
        return None
    marks = {event.kind: event.at for event in events(found) if event.kind in ("detected", "promoted")}
    points = [("the fault", found.fault_at)]
    points += [(name, marks[name]) for name in ("detected", "promoted") if name in marks]
    points.append(("the last client goes on", outage.end))
    spans = [f"{b[0]} {b[1] - a[1]:.1f} s after {a[0]}" for a, b in pairwise(points)]
    return f"{outage.seconds:.1f} s, {expected.text} predicted: {', '.join(spans)}"


# --- Drills as a JSON document, of which screen and report are made. Holds no secret ---


Document = dict[str, Any]


@dataclass(frozen=True)
class DrillSeries:
    """All drills of a command. `seconds` of all of it; `seed` of a random order, None without one."""

    started: datetime
    seconds: float
    done: Sequence[Drilled]
    crowd: Crowd
    seed: int | None = None
    planned: int = 0
    broken_off: str = ""

    @property
    def passed(self) -> bool:
        """Return whether all that were to be run were, and passed."""
        return not self.broken_off and all(found.passed for found in self.done)


def build(drills: DrillSeries, inventory: Inventory) -> Document:
    """Return the document; docs/json.md describes it."""
    names = [found.drill.name for found in drills.done]
    runs = [(names[: index + 1].count(name), names.count(name)) for index, name in enumerate(names)]
    return {
        "kbpg": __version__,
        "cluster": inventory.cluster.name,
        "inventory": str(inventory.path),
        "started": _time(drills.started),
        "seconds": round(drills.seconds, 1),
        "passed": drills.passed,
        "broken_off": drills.broken_off or None,
        "seed": drills.seed,
        "ports": {
            "pooled": inventory.ports.pgbouncer,
            "direct": inventory.ports.primary,
            "reads": inventory.ports.replicas,
        },
        "workload": drills.crowd.document(),
        "drills": [_drill(found, inventory, *run) for found, run in zip(drills.done, runs, strict=True)],
    }


def _drill(found: Drilled, inventory: Inventory, run: int, of: int) -> Document:
    expected, drill = predicted(found, inventory), found.drill
    pooled = gap(found, Access.POOLED).seconds
    ways = {way.value: found.attempts.get(way, []) for way in (Access.POOLED, Access.DIRECT, Access.READS)}
    goal = drill.goals.get(inventory.failover)
    return {
        "name": drill.name,
        "title": drill.title,
        "summary": drill.summary,
        "run": run,
        "of": of,
        "target": found.target or None,
        "started": _time(found.started),
        "seconds": round(found.seconds, 1),
        "passed": found.passed,
        "problems": list(found.problems),
        "fault_at": round(found.fault_at, 3),
        "events": [{"at": round(e.at, 3), "kind": e.kind, "text": e.text} for e in events(found)],
        "figures": _figures(found),
        "predicted": None
        if expected is None
        else {
            "fault": expected.fault.value,
            "usual": expected.usual,
            "low": expected.low,
            "high": expected.high,
            "formula": expected.formula,
        },
        "difference": difference(found, inventory),
        "goal": None if goal is None else {"rto": goal, "met": pooled <= goal},
        "errors": {way: errors(tried) for way, tried in ways.items()},
        "series": series(ways, found.seconds),
    }


def _figures(found: Drilled) -> Document:
    figures: Document = {}
    for way in Access:
        tried = found.attempts.get(way, [])
        if way is Access.INSIDE and not tried:
            continue
        longest = gap(found, way)
        figures[way.value] = {
            "rto": round(longest.seconds, 2),
            "rto_at": round(longest.begin, 3),
            **counts(tried),
        }
    tally = found.tally
    whole = [event.at for event in found.events if event.kind == "redundant"]
    return {
        **figures,
        "lost": tally.lost if tally else None,
        "duplicated": tally.duplicated if tally else None,
        "unknown_kept": tally.unknown_there if tally else None,
        "unknown_gone": tally.unknown - tally.unknown_there if tally else None,
        "timelines": timelines(found),
        "terms": {str(timeline): _term(term) for timeline, term in (tally.terms if tally else {}).items()},
        "redundant_after": round(whole[-1] - found.fault_at, 1) if whole else None,
    }


def _term(term: Term) -> Document:
    return {"first": round(term.first, 6), "last": round(term.last, 6)}


def _time(when: datetime) -> str:
    return when.isoformat(timespec="seconds").replace("+00:00", "Z")


# --- What the drills of a cluster measured last, kept beside its inventory for the report of `kbpg validate` ---
# One file for all inventories of a directory: by the inventory's name, with the name and the system identifier of the
# cluster whose drills they are: one that was destroyed with its data and built anew under the old name is another
# one.


FILE = "measured.json"


@dataclass(frozen=True)
class Measured:
    """The runs of one drill in its last command: the longest wait of a client of 6432, in seconds, rows lost, UTC."""

    drill: str
    seconds: float
    lost: int
    when: str
    runs: int


def measured(done: Iterable[Drilled]) -> list[Measured]:
    """Return the figures of each drill, its runs taken together: the longest wait, all rows lost.

    Left out are drills without a prediction, and runs that left the cluster broken or whose rows were not counted.
    """
    usable = sorted(
        (d for d in done if d.whole and d.tally and d.drill.predicted), key=lambda d: d.drill.name
    )
    found = []
    for name, group in groupby(usable, key=lambda each: each.drill.name):
        runs = list(group)
        found.append(
            Measured(
                name,
                round(max(gap(each, Access.POOLED).seconds for each in runs), 2),
                sum(each.tally.lost for each in runs if each.tally),
                max(each.started for each in runs).isoformat(timespec="seconds").replace("+00:00", "Z"),
                len(runs),
            )
        )
    return found


def remember(state: Path, inventory: Inventory, system_identifier: str, found: Iterable[Measured]) -> None:
    """Keep what was measured in the directory `state`, in place of what the same drills measured before.

    `system_identifier` is that of the cluster that was drilled; what another one's drills measured is dropped. The
    caller holds the note's lock, so nobody else writes. Raises OSError.
    """
    kept = _kept(state, inventory, system_identifier) | {each.drill: each for each in found}
    document = _read(state) | {
        inventory.path.name: {
            "cluster": inventory.cluster.name,
            "system_identifier": system_identifier,
            "drills": [asdict(each) for each in kept.values()],
        }
    }
    state.mkdir(parents=True, exist_ok=True, mode=0o700)
    replace_file(state / FILE, (json.dumps(document, indent=2) + "\n").encode(), mode=0o600)


def recall(state: Path, inventory: Inventory, system_identifier: str) -> dict[str, Measured]:
    """Return the last measurement by fault (`prediction.Fault`); of two drills of it the first of the catalogue.

    `system_identifier` is that of the cluster that is looked at, "" where it is not known. What cannot be read is not
    there, nor what is another cluster's, or may be, because either identifier is not known.
    """
    kept, found = _kept(state, inventory, system_identifier), dict[str, Measured]()
    for drill in ALL:
        if drill.predicted and drill.name in kept:
            found.setdefault(drill.predicted.value, kept[drill.name])
    return found


def _read(state: Path) -> dict[str, Any]:
    try:
        said = json.loads((state / FILE).read_text())
    except (OSError, ValueError):
        return {}
    return said if isinstance(said, dict) else {}


def _kept(state: Path, inventory: Inventory, system_identifier: str) -> dict[str, Measured]:
    """Return the measurements of this cluster, by drill."""
    said = _read(state).get(inventory.path.name)
    if not isinstance(said, dict) or said.get("cluster") != inventory.cluster.name:
        return {}
    if not system_identifier or said.get("system_identifier") != system_identifier:
        return {}
    drills = said.get("drills")
    found = [_one(each) for each in drills] if isinstance(drills, list) else []
    return {each.drill: each for each in found if each}


def _one(said: object) -> Measured | None:
    """Return a measurement, None where that is none."""
    if not isinstance(said, Mapping):
        return None
    try:
        seconds, lost, runs = float(said["seconds"]), int(said["lost"]), int(said["runs"])
        when = datetime.fromisoformat(said["when"])
    except (KeyError, TypeError, ValueError, OverflowError):
        return None
    if not math.isfinite(seconds) or seconds < 0 or lost < 0 or runs < 1 or when.tzinfo is None:
        return None
    return Measured(str(said.get("drill")), seconds, lost, str(said["when"]), runs)
