"""Backup drills: the rows that point-in-time recovery must restore, and cleanup after an interrupted drill."""

import time
from collections.abc import Sequence
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any, cast

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import context

from kbpg.capabilities.backup.drills import backups
from kbpg.capabilities.backup.drills.backups import (
    ClockReading,
    primary_if_no_restore_leftovers,
    revert_restore_drill,
)
from kbpg.capabilities.backup.operations import restore_resume, restore_undo
from kbpg.common.errors import KbpgError, Refused
from kbpg.drills.observer import DrillCluster, RunningDrill
from kbpg.drills.workload import Attempt, AttemptOutcome
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Output

MOMENT = ClockReading(datetime(2026, 12, 24, tzinfo=UTC), asked=10.0, known=10.1)


def row(n: int, begun: float, ended: float, *, timeline: int = 5) -> Attempt:
    return Attempt(1, n, 1, begun, ended, AttemptOutcome.ACKNOWLEDGED, at=ended, timeline=timeline)


WRITTEN = [row(1, 9.0, 9.1), row(2, 9.95, 10.05), row(3, 11.0, 11.1), row(4, 30.0, 30.1, timeline=6)]
"""Rows written before, during and after the recovery target, and to the restored data."""


@pytest.mark.parametrize(
    ("attempts", "there", "said"),
    [
        (WRITTEN, {1, 4}, []),
        (WRITTEN, {1, 2, 4}, []),
        (WRITTEN, {2, 4}, ["1 rows from before the recovery target are missing from the restored data"]),
        (WRITTEN, {1, 3}, ["1 rows from after the recovery target are in the restored data"]),
        (
            WRITTEN[:1],
            {1},
            ["cannot verify the restore: no rows were written before the recovery target, or none after it"],
        ),
    ],
)
def test_recovery_target_decides_which_rows_are_restored(
    attempts: Sequence[Attempt], there: set[int], said: list[str]
) -> None:
    events: list[str] = []
    scene = RunningDrill(
        cast("DrillCluster", None),
        "db-1",
        cast("Any", None),
        lambda: 0.0,
        lambda _, text: events.append(text),
        0.0,
    )
    rows = {(1, n) for n in there}
    assert backups._verify_restored_rows(scene, attempts, rows, MOMENT, before=20.0, timeline=6) == said
    assert events


@pytest.mark.parametrize(
    ("seen", "lasts", "event", "problems"),
    [
        ("pgBackRest says: no answer", 0.02, "kbpg diagnose: pgBackRest says: no answer", []),
        (
            "",
            0.02,
            "kbpg diagnose did not detect the outage: the primary's host checks only once a minute",
            [],
        ),
        (
            "",
            0.05,
            "kbpg diagnose did not detect the outage",
            ["kbpg diagnose did not detect the repository outage within 0.05 s"],
        ),
    ],
)
def test_repository_outage_detection_is_reported(
    monkeypatch: pytest.MonkeyPatch, seen: str, lasts: float, event: str, problems: list[str]
) -> None:
    cut: dict[str, tuple[list[int], float]] = {}
    monkeypatch.setattr(backups, "DETECTION_TIMEOUT", 0.05)
    monkeypatch.setattr(backups, "_diagnose_repository_problem", lambda drill_cluster: seen)
    monkeypatch.setattr(
        backups.host_faults,
        "block_outgoing_ports",
        lambda host, ports, seconds: cut.update({host.name: (ports, seconds)}),
    )
    links = SimpleNamespace(call_on_host=lambda name, question: question(FakeHost(name)))
    drill_cluster = DrillCluster(
        context("backup: {repositories: [{type: host}]}\n"), cast("Any", links), FakeHost("here"), print
    )
    events: list[str] = []
    scene = RunningDrill(
        drill_cluster, "", cast("Any", None), time.monotonic, lambda _, text: events.append(text), lasts
    )
    backups.inject_repository_outage(scene)
    assert cut == dict.fromkeys(("db-1", "db-2", "db-3"), ([8432], lasts))
    assert len(events) == 1
    assert events[0].startswith(event)
    assert scene.problems == problems


@pytest.fixture
def order(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The operations on the cluster, in order. db-2 is the primary."""
    found: list[str] = []
    monkeypatch.setattr(backups, "find_primary", lambda runtime: "db-2")
    monkeypatch.setattr(
        restore_resume, "resolve_interrupted_restore", lambda runtime: found.append("end what was begun")
    )
    monkeypatch.setattr(restore_undo, "discard_pre_restore_data", lambda runtime: found.append("discard"))
    monkeypatch.setattr(backups, "undo_last_restore", lambda runtime: found.append("go back"))
    monkeypatch.setattr(backups, "switchover", lambda runtime, leaving: found.append(f"{leaving} hands over"))
    return found


def runtime(*names: str) -> Runtime:
    hosts = {name: FakeHost(name) for name in names}
    for host in hosts.values():
        host.programs["docker"] = lambda host, words, stdin: Output(0, "", "")
    return make_cluster_runtime(context(), hosts, FakeHost("here"))


@pytest.mark.parametrize(
    ("target", "kept", "done"),
    [
        # Killed before the cutover, or after it was undone
        ("db-1", {}, []),
        ("db-1", {"db-3": ["20261224T000000Z"]}, []),
        # Killed while the restored data was being served
        ("db-1", {"db-1": ["20261224T000000Z"]}, ["go back"]),
        ("db-2", {"db-2": ["20261224T000000Z"]}, ["db-2 hands over", "go back"]),
    ],
)
def test_revert_returns_to_the_pre_restore_data(
    order: list[str],
    monkeypatch: pytest.MonkeyPatch,
    target: str,
    kept: dict[str, list[str]],
    done: list[str],
) -> None:
    monkeypatch.setattr(restore_undo, "list_pre_restore_data", lambda runtime: kept)
    revert_restore_drill(runtime("db-1", "db-2", "db-3"), target)
    assert order == ["end what was begun", *done, "discard"]


def test_nothing_is_discarded_while_a_db_host_is_unreachable(order: list[str]) -> None:
    with pytest.raises(KbpgError, match="could not connect to db-1"):
        revert_restore_drill(runtime("db-2", "db-3"), "db-1")
    assert order == []


def test_drill_is_refused_while_earlier_pre_restore_data_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restore_undo, "list_pre_restore_data", lambda runtime: {"db-3": ["20261224T000000Z"]})
    drill_cluster = DrillCluster(
        context(), cast("Any", type("Links", (), {"connected_hosts": {}})), FakeHost("here"), print
    )
    with pytest.raises(Refused, match="is still kept on db-3"):
        primary_if_no_restore_leftovers(drill_cluster)
