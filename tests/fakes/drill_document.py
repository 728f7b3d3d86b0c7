"""Drill results in the format of `kbpg drill`, with realistic time series."""

import random
from collections.abc import Iterable
from typing import Any

Document = dict[str, Any]
BIN = 0.25
RATES = {"pooled": 1450.0, "direct": 420.0, "reads": 380.0}
"""Acknowledged operations per second in a healthy cluster."""


def document(*drills: Document, **more: Any) -> Document:
    """Return the document of these drills."""
    return {
        "kbpg": "0.1.0",
        "cluster": "keybuzz",
        "inventory": "inventory.yaml",
        "started": "2026-11-28T07:00:00Z",
        "seconds": sum(each["seconds"] for each in drills) + 4.2,
        "passed": all(each["passed"] for each in drills),
        "seed": None,
        "ports": {"pooled": 6432, "direct": 5432, "reads": 5433},
        "workload": {"pooled": 16, "direct": 4, "reads": 4, "row_pause_ms": 5},
        "drills": list(drills),
        **more,
    }


def several() -> Document:
    """Return drills of five kinds, some of them repeated. One of them failed."""
    return document(
        *(crash(run, 3) for run in (1, 2, 3)),
        *(poweroff(run, 2) for run in (1, 2)),
        switchover(),
        proxy(),
        broken(),
    )


def drill(name: str, title: str, events: Iterable[tuple[float, str, str]], **more: Any) -> Document:
    """Return a passed drill with steady time series."""
    return {
        "name": name,
        "title": title,
        "summary": "what is done to what, in one sentence",
        "run": 1,
        "of": 1,
        "target": "db-master-01",
        "started": "2026-11-28T07:01:10Z",
        "seconds": 62.1,
        "passed": True,
        "problems": [],
        "fault_at": 5.0,
        "events": [{"at": at, "kind": kind, "text": text} for at, kind, text in events],
        "figures": drill_measurements(),
        "predicted": None,
        "difference": None,
        "goal": None,
        "series": series(62.1),
        **more,
    }


def drill_measurements(pooled: float = 0.1, direct: float = 0.1, **more: Any) -> Document:
    """Return the measurements of a drill that lost nothing."""
    return {
        "pooled": {
            "rto": pooled,
            "rto_at": 5.0,
            "errors": 3,
            "acknowledged": 4210,
            "refused": 0,
            "unknown": 3,
        },
        "direct": {"rto": direct, "errors": 8, "acknowledged": 900, "refused": 2, "unknown": 2},
        "reads": {"rto": 0.4, "errors": 1, "acknowledged": 5000},
        "lost": 0,
        "duplicated": 0,
        "unknown_kept": 2,
        "unknown_gone": 1,
        "timelines": [6, 7],
        "redundant_after": 46.0,
        **more,
    }


def series(seconds: float, **gaps: tuple[float, float] | None) -> Document:
    """Return time series of that length. `gaps` are the intervals in which a path acknowledges nothing."""
    found: Document = {"bin": BIN, "begin": 0.0}
    for name, rate in RATES.items():
        found[name] = path(seconds, rate, gaps.get(name), random.Random(name))  # noqa: S311
    return found


def path(seconds: float, rate: float, gap: tuple[float, float] | None, chance: random.Random) -> Document:
    """Return the bins of one path: steady, empty during the gap, and slower for a while afterwards."""
    bins: Document = {"acknowledged": [], "failed": [], "latency_ms": [], "worst_ms": []}
    for index in range(int(seconds / BIN)):
        at = index * BIN
        away = gap is not None and gap[0] <= at < gap[1] - BIN
        again = gap is not None and gap[1] - BIN <= at < gap[1]
        count = 0 if away else round(rate * BIN * chance.uniform(0.82, 1.06) * _pace(at, gap))
        median = None if away else chance.uniform(6.0, 9.0) / _pace(at, gap)
        worst = None if median is None else median * chance.uniform(1.5, 6)
        if again and gap:
            worst = (gap[1] - gap[0]) * 1000
        broke = gap is not None and gap[0] <= at < gap[0] + BIN
        bins["acknowledged"].append(count)
        bins["failed"].append(8 if broke else 1 if away and index % 17 == 0 else 0)
        bins["latency_ms"].append(median)
        bins["worst_ms"].append(worst)
    return bins


def _pace(at: float, gap: tuple[float, float] | None) -> float:
    """Return the relative throughput, which is low right after a gap."""
    return 1.0 if gap is None or at < gap[0] else min(1.0, max(0.2, 0.3 + (at - gap[1]) / 4))


def poweroff(run: int = 1, of: int = 1) -> Document:
    """Return a power loss of the primary, with a long outage as predicted."""
    end = 25.4 + 0.9 * run
    return drill(
        "leader-poweroff",
        "the primary's host loses power",
        [
            (5.0, "fault", "docker kill kbpg-db-master-01"),
            (end - 2.4, "detected", "the replicas see no leader"),
            (end - 1.3, "promoted", "db-slave-01 is the primary, on timeline 7"),
            (end, "recovered", "first acknowledged write"),
            (35.0, "mended", "docker start kbpg-db-master-01"),
            (51.0, "redundant", "one primary, two streaming replicas"),
        ],
        summary="the host of the leader is switched off without a word to anybody, and on again after 30 s",
        run=run,
        of=of,
        figures=drill_measurements(round(end - 5, 1), round(end - 4.3, 1)),
        predicted={
            "fault": "leader-power-cut",
            "usual": 20.0,
            "low": 18.3,
            "high": 26.5,
            "formula": "leader lock expiry 18–20 s + election with one member unreachable 0.1–2.5 s "
            "+ promotion 0.2–1 s",
        },
        goal={"rto": 23.0, "met": True},
        series=series(62.1, pooled=(5.0, end), direct=(5.0, end + 0.7), reads=(5.25, 5.75)),
    )


def crash(run: int = 1, of: int = 1) -> Document:
    """Return a PostgreSQL crash: a short outage, with events close together."""
    end = 6.9 + 0.3 * run
    return drill(
        "postmaster-crash",
        "PostgreSQL crashes on the primary",
        [
            (5.0, "fault", "kill -9 of the postmaster"),
            (5.8, "detected", "Patroni gives the lock away"),
            (6.2, "promoted", "db-slave-02 is the primary, on timeline 8"),
            (end, "recovered", "first acknowledged write"),
            (9.0, "mended", "Patroni starts PostgreSQL as a replica"),
            (14.0, "redundant", "one primary, two streaming replicas"),
        ],
        summary="the postmaster of the leader is killed with signal 9",
        run=run,
        of=of,
        seconds=24.0,
        figures=drill_measurements(
            round(end - 5, 1), round(end - 4.8, 1), timelines=[7, 8], redundant_after=9.0
        ),
        predicted={
            "fault": "postgresql-crash",
            "usual": 1.5,
            "low": 0.3,
            "high": 5.5,
            "formula": "detection by Patroni 0–2 s",
        },
        goal={"rto": 3.0, "met": True},
        series=series(24.0, pooled=(5.0, end), direct=(5.0, end + 0.2)),
    )


def switchover() -> Document:
    """Return a planned switchover, in which no PgBouncer client sees an error."""
    found = drill_measurements(2.6, 2.9, redundant_after=4.1)
    found["pooled"] |= {"errors": 0, "unknown": 0}
    return drill(
        "switchover",
        "planned switchover",
        [
            (5.0, "fault", "switchover to db-slave-01"),
            (6.9, "promoted", "db-slave-01 is the primary, on timeline 9"),
            (7.6, "recovered", "first acknowledged write"),
            (9.1, "redundant", "one primary, two streaming replicas"),
        ],
        summary="the leader hands over to a replica that is not behind",
        seconds=20.0,
        figures=found,
        predicted={
            "fault": "switchover",
            "usual": 2.5,
            "low": 1.3,
            "high": 10.6,
            "formula": "detection by Patroni 0–2 s",
        },
        series=series(20.0, pooled=(5.0, 7.6), direct=(5.0, 7.9)),
    )


def proxy() -> Document:
    """Return the loss of a proxy: writes never stop, and half of the clients wait briefly."""
    changed = series(30.0)
    for index in range(20, 26):
        changed["pooled"]["acknowledged"][index] //= 2
        changed["pooled"]["failed"][index] = 2
        changed["pooled"]["worst_ms"][index] = 900.0
    return drill(
        "proxy-poweroff",
        "a proxy's host loses power",
        [
            (5.0, "fault", "docker kill kbpg-haproxy-01"),
            (15.0, "mended", "docker start kbpg-haproxy-01"),
            (21.5, "redundant", "both proxies answer"),
        ],
        summary="one of the two proxies is switched off; clients have both addresses in their connection string",
        target="haproxy-01",
        seconds=30.0,
        figures=drill_measurements(0.9, 1.1, timelines=[9], redundant_after=16.5),
        goal={"rto": 2.0, "met": True},
        series=changed,
    )


def broken() -> Document:
    """Return a failed partition drill: writes do not resume, two rows are lost, and the target is missed."""
    return drill(
        "leader-partition",
        "a network partition isolates the primary",
        [
            (5.0, "fault", "packets to and from db-master-01 are dropped"),
            (24.1, "detected", "the replicas see no leader"),
            (35.0, "mended", "packets pass again"),
        ],
        summary="packets to and from the leader are dropped, its interface stays up",
        seconds=60.0,
        passed=False,
        problems=[
            "2 acknowledged rows are lost: 4711 and 4712 of session pooled-3",
            "no acknowledged write for 55 s, the goal is 23 s",
        ],
        figures=drill_measurements(55.0, 55.0, lost=2, duplicated=1, timelines=[9], redundant_after=None),
        predicted={
            "fault": "leader-network-cut",
            "usual": 20.0,
            "low": 18.3,
            "high": 26.5,
            "formula": "leader lock expiry",
        },
        difference="nobody was promoted: two of five Raft members were away as well",
        goal={"rto": 23.0, "met": False},
        series=series(60.0, pooled=(5.0, 60.25), direct=(5.0, 60.25), reads=(6.0, 9.0)),
    )


def nothing() -> Document:
    """Return a drill that failed before its fault, and whose rows could not be counted."""
    unknown = dict.fromkeys(("lost", "duplicated", "unknown_kept", "unknown_gone", "redundant_after"))
    return drill(
        "patroni-frozen",
        "Patroni hangs",
        [],
        target=None,
        passed=False,
        problems=["could not read the drill's rows to verify them"],
        fault_at=0.0,
        figures=drill_measurements(timelines=[], **unknown),
    )


def idle() -> Document:
    """Return a drill whose clients wrote nothing, so that all bins are empty."""
    bins: Document = {"acknowledged": [0] * 40, "failed": [0] * 40}
    bins |= {"latency_ms": [None] * 40, "worst_ms": [None] * 40}
    return drill(
        "replica-poweroff",
        "a replica's host loses power",
        [(5.0, "fault", "docker kill kbpg-db-slave-01")],
        seconds=10.0,
        series={"bin": BIN, "begin": 0.0, **{name: dict(bins) for name in RATES}},
    )
