"""Compute a drill's results from its clients' attempts (downtime, counts, chart data), and save the latest ones."""

import json
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime
from itertools import groupby, pairwise
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from kbpg.common.local import replace_file
from kbpg.common.version import kbpg_version
from kbpg.drills.catalogue import all_drills
from kbpg.drills.observer import NODE_POLL_INTERVAL
from kbpg.drills.run import DrillResult, Event
from kbpg.drills.workload import AccessPath, Attempt, AttemptOutcome, ClientMix
from kbpg.engine.capability import Capabilities
from kbpg.inventory.model import Inventory
from kbpg.inventory.prediction import RecoveryPrediction, predict_recovery_time

BIN_SECONDS = 0.25
"""Seconds per data point of the chart."""


class Downtime(NamedTuple):
    """The longest time that any one client went without a success, and its start in seconds since the drill began."""

    seconds: float
    begin: float

    @property
    def end(self) -> float:
        return self.begin + self.seconds


def longest_time_without_success(attempts: Iterable[Attempt], begin: float, end: float) -> Downtime:
    """Covers `begin` to `end`, including the time before a client's first success and after its last.

    This is what an application notices, even if other clients succeed meanwhile.
    """
    successes: dict[int, list[float]] = {}
    for attempt in attempts:
        times = successes.setdefault(attempt.client, [])
        if attempt.outcome is AttemptOutcome.ACKNOWLEDGED and begin <= attempt.ended <= end:
            times.append(attempt.ended)
    worst = Downtime(0.0, begin)
    for times in successes.values():
        edges = [begin, *sorted(times), end]
        for before, after in pairwise(edges):
            worst = max(worst, Downtime(after - before, before))
    return worst


def count_outcomes(attempts: Iterable[Attempt]) -> dict[str, int]:
    """Count acknowledged, refused and unknown rows, and failed attempts, which include connection failures."""
    found = list(attempts)
    return {
        "acknowledged": sum(a.rows or 1 for a in found if a.outcome is AttemptOutcome.ACKNOWLEDGED),
        "refused": sum(a.rows for a in found if a.outcome is AttemptOutcome.REFUSED),
        "unknown": sum(a.rows for a in found if a.outcome is AttemptOutcome.UNKNOWN),
        "errors": sum(a.outcome is not AttemptOutcome.ACKNOWLEDGED for a in found),
        "failed_connects": sum(a.outcome is AttemptOutcome.NO_CONNECTION for a in found),
    }


def most_frequent_errors(attempts: Iterable[Attempt], most: int = 8) -> list[dict[str, Any]]:
    """Return each error message with its count and first occurrence, the most frequent first."""
    seen: dict[tuple[str, str], list[float]] = {}
    for attempt in attempts:
        if attempt.outcome is not AttemptOutcome.ACKNOWLEDGED:
            seen.setdefault((attempt.outcome.value, attempt.error), []).append(attempt.ended)
    ordered = sorted(seen.items(), key=lambda item: -len(item[1]))
    return [
        {"outcome": outcome, "text": text, "count": len(times), "first": round(min(times), 3)}
        for (outcome, text), times in ordered[:most]
    ]


def build_chart_series(ways: Mapping[str, Sequence[Attempt]], end: float) -> dict[str, Any]:
    """Return successes, failures and latency for each data point from 0 to `end` seconds, by access path."""
    points = max(1, int(end / BIN_SECONDS) + 1)
    return {
        "bin": BIN_SECONDS,
        "begin": 0.0,
        **{way: _bin_attempts_by_time(found, points) for way, found in ways.items()},
    }


def _bin_attempts_by_time(attempts: Iterable[Attempt], points: int) -> dict[str, list[Any]]:
    good: list[list[float]] = [[] for _ in range(points)]
    failed = [0] * points
    for attempt in attempts:
        point = min(max(int(attempt.ended / BIN_SECONDS), 0), points - 1)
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


# --- Events, and the comparison with the predicted downtime ---


GAP_LOOKBACK = 0.5
"""Seconds before the fault at which the search for a gap starts: the last success is shortly before the fault."""
PREDICTION_TOLERANCE = 3.0
"""Seconds by which the downtime may be outside the predicted range before the report breaks it down."""


def client_downtime(found: DrillResult, access: AccessPath) -> Downtime:
    """Return the longest gap of the clients on this access path, from the fault to the end of the drill."""
    return longest_time_without_success(
        found.attempts.get(access, ()), found.fault_at - GAP_LOOKBACK, found.seconds
    )


def primary_timelines(found: DrillResult) -> list[int]:
    return list(
        dict.fromkeys(
            sample.node.timeline for sample in found.node_samples if sample.node and sample.is_primary
        )
    )


def all_events_in_order(found: DrillResult) -> list[Event]:
    """Return the drill's own and the observed events, in order; nodes are polled every `NODE_POLL_INTERVAL`."""
    return sorted([*found.events, *_infer_failover_events(found)], key=lambda event: event.at)


def _infer_failover_events(found: DrillResult) -> Iterable[Event]:
    after = [sample for sample in found.node_samples if sample.at >= found.fault_at]
    before = next(
        (
            sample
            for sample in reversed(found.node_samples)
            if sample.is_primary and sample.at < found.fault_at
        ),
        None,
    )
    if before is not None:
        leaderless = next((x for x in after if x.leader is not None and x.leader != before.host), None)
        new = next((x for x in after if x.is_primary and x.host != before.host), None)
        if leaderless is not None:
            yield Event(
                leaderless.at, "detected", f"{leaderless.host} sees that {before.host} lost the leader lock"
            )
        if new is not None and new.node is not None:
            yield Event(new.at, "promoted", f"{new.host} is the primary, on timeline {new.node.timeline}")
    outage = client_downtime(found, AccessPath.POOLED)
    if outage.seconds > NODE_POLL_INTERVAL and outage.end < found.seconds:
        yield Event(outage.end, "recovered", "all PgBouncer clients have resumed")


def predicted_downtime(found: DrillResult, inventory: Inventory) -> RecoveryPrediction | None:
    """Return the predicted downtime; None if this drill has no prediction."""
    fault = found.drill.predicted
    return predict_recovery_time(inventory, fault) if fault else None


def explain_prediction_miss(found: DrillResult, inventory: Inventory) -> str | None:
    """Return a breakdown of the downtime if it is more than `PREDICTION_TOLERANCE` outside the prediction."""
    expected = predicted_downtime(found, inventory)
    outage = client_downtime(found, AccessPath.POOLED)
    if expected is None:
        return None
    if (
        expected.best_case_seconds - PREDICTION_TOLERANCE
        <= outage.seconds
        <= expected.worst_case_seconds + PREDICTION_TOLERANCE
    ):
        return None
    marks = {
        event.kind: event.at for event in all_events_in_order(found) if event.kind in ("detected", "promoted")
    }
    points = [("the fault", found.fault_at)]
    labels = {"detected": "detection", "promoted": "promotion"}
    points += [(label, marks[kind]) for kind, label in labels.items() if kind in marks]
    points.append(("client recovery", outage.end))
    spans = [f"{b[0]} {b[1] - a[1]:.1f} s after {a[0]}" for a, b in pairwise(points)]
    return f"downtime {outage.seconds:.1f} s, predicted {expected.summary}: {', '.join(spans)}"


# --- The JSON document, from which the screen output and reports are rendered. It contains no secrets ---


Document = dict[str, Any]


@dataclass(frozen=True)
class DrillSeries:
    """All drills of one command. `seconds` is the total duration; `seed` is None unless the order was random."""

    started: datetime
    seconds: float
    done: Sequence[DrillResult]
    crowd: ClientMix
    seed: int | None = None
    broken_off: str = ""

    @property
    def passed(self) -> bool:
        return not self.broken_off and all(found.passed for found in self.done)


def build_json_report(drills: DrillSeries, inventory: Inventory) -> Document:
    """Return the JSON document; docs/json.md describes it."""
    names = [found.drill.name for found in drills.done]
    runs = [(names[: index + 1].count(name), names.count(name)) for index, name in enumerate(names)]
    return {
        "kbpg": kbpg_version(),
        "cluster": inventory.cluster.name,
        "inventory": str(inventory.path),
        "started": _format_iso_time(drills.started),
        "seconds": round(drills.seconds, 1),
        "passed": drills.passed,
        "broken_off": drills.broken_off or None,
        "seed": drills.seed,
        "ports": {
            "pooled": inventory.ports.pgbouncer,
            "direct": inventory.ports.primary,
            "reads": inventory.ports.replicas,
        },
        "workload": drills.crowd.to_json(),
        "drills": [
            _drill_to_json(found, inventory, *run) for found, run in zip(drills.done, runs, strict=True)
        ],
    }


def _drill_to_json(found: DrillResult, inventory: Inventory, run: int, of: int) -> Document:
    expected = predicted_downtime(found, inventory)
    drill = found.drill
    pooled = client_downtime(found, AccessPath.POOLED).seconds
    ways = {
        way.value: found.attempts.get(way, [])
        for way in (AccessPath.POOLED, AccessPath.DIRECT, AccessPath.READS)
    }
    goal = drill.goals.get(inventory.failover)
    return {
        "name": drill.name,
        "title": drill.title,
        "summary": drill.summary,
        "run": run,
        "of": of,
        "target": found.target or None,
        "started": _format_iso_time(found.started),
        "seconds": round(found.seconds, 1),
        "passed": found.passed,
        "problems": list(found.problems),
        "fault_at": round(found.fault_at, 3),
        "events": [
            {"at": round(e.at, 3), "kind": e.kind, "text": e.text} for e in all_events_in_order(found)
        ],
        "figures": _measurements_to_json(found),
        "predicted": None
        if expected is None
        else {
            "fault": expected.fault.value,
            "usual": expected.typical_seconds,
            "low": expected.best_case_seconds,
            "high": expected.worst_case_seconds,
            "formula": expected.formula,
        },
        "difference": explain_prediction_miss(found, inventory),
        "goal": None if goal is None else {"rto": goal, "met": pooled <= goal},
        "errors": {way: most_frequent_errors(tried) for way, tried in ways.items()},
        "series": build_chart_series(ways, found.seconds),
    }


def _measurements_to_json(found: DrillResult) -> Document:
    figures: Document = {}
    for way in AccessPath:
        tried = found.attempts.get(way, [])
        if way is AccessPath.INSIDE and not tried:
            continue
        longest = client_downtime(found, way)
        figures[way.value] = {
            "rto": round(longest.seconds, 2),
            "rto_at": round(longest.begin, 3),
            **count_outcomes(tried),
        }
    tally = found.tally
    whole = [event.at for event in found.events if event.kind == "redundant"]
    return {
        **figures,
        "lost": tally.lost if tally else None,
        "duplicated": tally.duplicated if tally else None,
        "unknown_kept": tally.unknown_there if tally else None,
        "unknown_gone": tally.unknown - tally.unknown_there if tally else None,
        "timelines": primary_timelines(found),
        "terms": {
            str(timeline): {"first": round(term.first, 6), "last": round(term.last, 6)}
            for timeline, term in (tally.terms if tally else {}).items()
        },
        "redundant_after": round(whole[-1] - found.fault_at, 1) if whole else None,
    }


def _format_iso_time(when: datetime) -> str:
    return when.isoformat(timespec="seconds").replace("+00:00", "Z")


# --- Saved measurements, for the report of `kbpg validate` ---
# One file serves all inventories of a directory, keyed by the inventory's file name. Each entry records the cluster's
# name and system identifier, because a cluster that was destroyed and rebuilt under the same name is a different one.


MEASUREMENTS_FILE = "measured.json"


@dataclass(frozen=True)
class DrillMeasurement:
    """One drill's latest results: the longest wait of a PgBouncer client in seconds, lost rows, and the UTC time."""

    drill: str
    seconds: float
    lost: int
    when: str
    runs: int


def summarize_runs_by_drill(done: Iterable[DrillResult]) -> list[DrillMeasurement]:
    """Combine the runs of each drill into the longest wait and the total of lost rows.

    Skips drills without a prediction, and runs that left the cluster unhealthy or whose rows were not counted.
    """
    usable = sorted(
        (d for d in done if d.whole and d.tally and d.drill.predicted), key=lambda d: d.drill.name
    )
    found = []
    for name, group in groupby(usable, key=lambda each: each.drill.name):
        runs = list(group)
        found.append(
            DrillMeasurement(
                name,
                round(max(client_downtime(each, AccessPath.POOLED).seconds for each in runs), 2),
                sum(each.tally.lost for each in runs if each.tally),
                _format_iso_time(max(each.started for each in runs)),
                len(runs),
            )
        )
    return found


def save_measurements(
    state: Path, inventory: Inventory, system_identifier: str, found: Iterable[DrillMeasurement]
) -> None:
    """Save measurements in the directory `state`, replacing earlier ones of the same drills.

    `system_identifier` identifies the drilled cluster; measurements of any other are dropped. The caller holds the
    drill lock, so there is no concurrent writer. Raises `OSError`.
    """
    kept = _load_cluster_measurements(state, inventory, system_identifier) | {
        each.drill: each for each in found
    }
    document = _read_measurements_file(state) | {
        inventory.path.name: {
            "cluster": inventory.cluster.name,
            "system_identifier": system_identifier,
            "drills": [asdict(each) for each in kept.values()],
        }
    }
    state.mkdir(parents=True, exist_ok=True, mode=0o700)
    replace_file(state / MEASUREMENTS_FILE, (json.dumps(document, indent=2) + "\n").encode(), mode=0o600)


def load_measurements_by_fault(
    state: Path, inventory: Inventory, system_identifier: str, capabilities: Capabilities
) -> dict[str, DrillMeasurement]:
    """Return the latest measurement by `prediction.Fault`; if two drills share one, the first in the catalogue wins.

    `system_identifier` identifies the current cluster, or is "" if unknown. Entries are ignored if they are
    unreadable, belong to another cluster, or might because either identifier is unknown.
    """
    kept = _load_cluster_measurements(state, inventory, system_identifier)
    found = dict[str, DrillMeasurement]()
    for drill in all_drills(capabilities):
        if drill.predicted and drill.name in kept:
            found.setdefault(drill.predicted.value, kept[drill.name])
    return found


def _read_measurements_file(state: Path) -> dict[str, Any]:
    try:
        document = json.loads((state / MEASUREMENTS_FILE).read_text())
    except OSError, ValueError:
        return {}
    return document if isinstance(document, dict) else {}


def _load_cluster_measurements(
    state: Path, inventory: Inventory, system_identifier: str
) -> dict[str, DrillMeasurement]:
    entry = _read_measurements_file(state).get(inventory.path.name)
    if not isinstance(entry, dict) or entry.get("cluster") != inventory.cluster.name:
        return {}
    if not system_identifier or entry.get("system_identifier") != system_identifier:
        return {}
    drills = entry.get("drills")
    found = [_parse_measurement(each) for each in drills] if isinstance(drills, list) else []
    return {each.drill: each for each in found if each}


def _parse_measurement(document: object) -> DrillMeasurement | None:
    """Parse a saved measurement; None if it is invalid."""
    if not isinstance(document, Mapping):
        return None
    try:
        seconds, lost, runs = float(document["seconds"]), int(document["lost"]), int(document["runs"])
        when = datetime.fromisoformat(document["when"])
    except KeyError, TypeError, ValueError, OverflowError:
        return None
    if not math.isfinite(seconds) or seconds < 0 or lost < 0 or runs < 1 or when.tzinfo is None:
        return None
    return DrillMeasurement(str(document.get("drill")), seconds, lost, str(document["when"]), runs)
