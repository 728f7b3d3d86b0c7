"""Drill measurements, saved for the next validation report."""

import json
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

import pytest
from tests.fakes.small_cluster import HOSTS

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.console import Console
from kbpg.cli.trying.drill import _save_measurements
from kbpg.drills.catalogue import all_drills
from kbpg.drills.measurements import (
    MEASUREMENTS_FILE,
    DrillMeasurement,
    load_measurements_by_fault,
    save_measurements,
    summarize_runs_by_drill,
)
from kbpg.drills.observer import NodeSample
from kbpg.drills.run import DrillResult
from kbpg.drills.workload import AccessPath, Attempt, AttemptOutcome, StoredRow, compare_attempts_with_rows
from kbpg.inventory.load import parse
from kbpg.inventory.model import Inventory
from kbpg.services.patroni import NodeFact

MINE, OTHER = "7711359422993199136", "7722222222222222222"
DRILLS = {drill.name: drill for drill in all_drills(CAPABILITIES)}


def inventory(name: str = "kb", path: str = "i.yaml") -> Inventory:
    return parse(f"cluster: {{name: {name}}}\n{HOSTS}", path)


def look(at: float, role: str, identifier: str | None) -> NodeSample:
    """One node's report of its own state."""
    body = {"state": "running", "role": role, "database_system_identifier": identifier}
    return NodeSample(at, "db-1", NodeFact(8008).parse(200, body))


LED = (look(9.0, "primary", MINE),)


def drilled(
    name: str,
    gap: float,
    *,
    day: int = 1,
    lost: int = 0,
    whole: bool = True,
    counted: bool = True,
    looks: Sequence[NodeSample] = LED,
) -> DrillResult:
    """A drill whose only PgBouncer client waited this long, and whose last rows are missing."""
    ends = [9.0, 9.9, 9.9 + gap, 10.0 + gap]
    attempts = [
        Attempt(
            client=1, first=n, rows=1, begun=e, ended=e, outcome=AttemptOutcome.ACKNOWLEDGED, at=e, timeline=1
        )
        for n, e in enumerate(ends, 1)
    ]
    rows = [StoredRow(1, n, 1) for n in range(1, len(ends) + 1 - lost)]
    return DrillResult(
        DRILLS[name],
        "db-1",
        datetime(2026, 11, day, 10, tzinfo=UTC),
        fault_at=10.0,
        seconds=ends[-1],
        attempts={AccessPath.POOLED: attempts},
        node_samples=list(looks),
        tally=compare_attempts_with_rows(attempts, rows) if counted else None,
        whole=whole,
    )


def test_summary_has_the_worst_downtime_and_total_lost_rows() -> None:
    done = [
        drilled("leader-poweroff", 20.0, day=2),
        drilled("switchover", 2.4),
        drilled("leader-poweroff", 22.5, day=3, lost=2),
    ]
    assert summarize_runs_by_drill(done) == [
        DrillMeasurement("leader-poweroff", 22.5, 2, "2026-11-03T10:00:00Z", 2),
        DrillMeasurement("switchover", 2.4, 0, "2026-11-01T10:00:00Z", 1),
    ]


def test_failed_or_incomplete_drills_are_not_measured() -> None:
    broken = drilled("leader-poweroff", 60.0, whole=False)
    uncounted = drilled("switchover", 2.0, counted=False)
    unpredicted = drilled("all-hosts-reboot", 30.0)
    assert summarize_runs_by_drill([broken, uncounted, unpredicted]) == []


SWITCHED = DrillMeasurement("switchover", 2.4, 0, "2026-11-01T10:00:00Z", 1)
POWER = DrillMeasurement("leader-poweroff", 22.5, 0, "2026-11-03T10:00:00Z", 2)


def test_latest_measurement_is_loaded_per_fault(tmp_path: Path) -> None:
    state = tmp_path / ".kbpg"
    save_measurements(state, inventory(), MINE, [SWITCHED, POWER])
    again = DrillMeasurement("switchover", 1.9, 0, "2026-11-05T10:00:00Z", 1)
    save_measurements(state, inventory(), MINE, [again])
    assert load_measurements_by_fault(state, inventory(), MINE, CAPABILITIES) == {
        "switchover": again,
        "leader-power-cut": POWER,
    }
    assert (state / MEASUREMENTS_FILE).stat().st_mode & 0o777 == 0o600
    assert state.stat().st_mode & 0o777 == 0o700
    assert [path.name for path in state.iterdir()] == [MEASUREMENTS_FILE]


def test_first_drill_in_the_catalogue_wins_for_a_shared_fault(tmp_path: Path) -> None:
    rolling = DrillMeasurement("rolling-restart", 3.0, 0, "2026-11-09T10:00:00Z", 1)
    save_measurements(tmp_path, inventory(), MINE, [rolling, SWITCHED])
    assert load_measurements_by_fault(tmp_path, inventory(), MINE, CAPABILITIES) == {"switchover": SWITCHED}


def test_measurements_are_kept_per_cluster(tmp_path: Path) -> None:
    save_measurements(tmp_path, inventory(), MINE, [SWITCHED])
    assert load_measurements_by_fault(tmp_path, inventory("other"), MINE, CAPABILITIES) == {}
    assert load_measurements_by_fault(tmp_path, inventory(path="second.yaml"), MINE, CAPABILITIES) == {}
    save_measurements(tmp_path, inventory("second", "second.yaml"), OTHER, [POWER])
    assert load_measurements_by_fault(tmp_path, inventory(), MINE, CAPABILITIES) == {"switchover": SWITCHED}
    # the inventory file now describes another cluster
    save_measurements(tmp_path, inventory("other"), OTHER, [POWER])
    assert load_measurements_by_fault(tmp_path, inventory("other"), OTHER, CAPABILITIES) == {
        "leader-power-cut": POWER
    }


def test_rebuilt_cluster_with_the_same_name_has_no_measurements(tmp_path: Path) -> None:
    save_measurements(tmp_path, inventory(), MINE, [SWITCHED, POWER])
    assert load_measurements_by_fault(tmp_path, inventory(), OTHER, CAPABILITIES) == {}
    again = DrillMeasurement("switchover", 1.9, 0, "2026-11-05T10:00:00Z", 1)
    save_measurements(tmp_path, inventory(), OTHER, [again])
    assert load_measurements_by_fault(tmp_path, inventory(), OTHER, CAPABILITIES) == {"switchover": again}
    assert load_measurements_by_fault(tmp_path, inventory(), MINE, CAPABILITIES) == {}


@pytest.mark.parametrize("kept", [MINE, ""])
def test_nothing_is_loaded_without_a_system_identifier(kept: str, tmp_path: Path) -> None:
    save_measurements(tmp_path, inventory(), kept, [SWITCHED])
    assert load_measurements_by_fault(tmp_path, inventory(), "", CAPABILITIES) == {}


def test_measurements_saved_without_a_system_identifier_are_ignored(tmp_path: Path) -> None:
    save_measurements(tmp_path, inventory(), MINE, [SWITCHED])
    document = json.loads((tmp_path / MEASUREMENTS_FILE).read_text())
    assert document["i.yaml"].pop("system_identifier") == MINE
    (tmp_path / MEASUREMENTS_FILE).write_text(json.dumps(document))
    assert load_measurements_by_fault(tmp_path, inventory(), MINE, CAPABILITIES) == {}
    save_measurements(tmp_path, inventory(), MINE, [POWER])
    assert load_measurements_by_fault(tmp_path, inventory(), MINE, CAPABILITIES) == {
        "leader-power-cut": POWER
    }


@pytest.mark.parametrize(
    ("looks", "identifier"),
    [
        ((), ""),
        ((NodeSample(1.0, "db-1", None),), ""),
        ((look(1.0, "replica", OTHER),), ""),
        ((look(1.0, "primary", MINE), look(2.0, "replica", OTHER), NodeSample(3.0, "db-1", None)), MINE),
        ((look(1.0, "primary", MINE), look(2.0, "primary", None)), MINE),
    ],
)
def test_system_identifier_comes_from_the_primary(looks: tuple[NodeSample, ...], identifier: str) -> None:
    assert drilled("switchover", 2.4, looks=looks).system_identifier == identifier


@pytest.mark.parametrize("text", ["", "{", "[]", "\xff", '{"i.yaml": []}', '{"i.yaml": {"cluster": "kb"}}'])
def test_invalid_file_is_ignored_and_overwritten(text: str, tmp_path: Path) -> None:
    (tmp_path / MEASUREMENTS_FILE).write_bytes(text.encode("latin-1"))
    assert load_measurements_by_fault(tmp_path, inventory(), MINE, CAPABILITIES) == {}
    save_measurements(tmp_path, inventory(), MINE, [SWITCHED])
    assert load_measurements_by_fault(tmp_path, inventory(), MINE, CAPABILITIES) == {"switchover": SWITCHED}


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("seconds", "soon"),
        ("seconds", -1),
        ("seconds", float("nan")),
        ("seconds", None),
        ("lost", "no"),
        ("lost", float("inf")),
        ("runs", 0),
        ("when", "yesterday"),
        ("when", 7),
        ("when", "2026-11-01T10:00:00"),
        ("drill", "unheard-of"),
    ],
)
def test_invalid_measurement_is_skipped(key: str, value: object, tmp_path: Path) -> None:
    save_measurements(tmp_path, inventory(), MINE, [SWITCHED, POWER])
    document = json.loads((tmp_path / MEASUREMENTS_FILE).read_text())
    document["i.yaml"]["drills"][0][key] = value
    (tmp_path / MEASUREMENTS_FILE).write_text(json.dumps(document))
    assert load_measurements_by_fault(tmp_path, inventory(), MINE, CAPABILITIES) == {
        "leader-power-cut": POWER
    }


def test_measurements_are_saved_under_the_drilled_cluster(tmp_path: Path) -> None:
    with Console(color=False, mask=str) as console:
        _save_measurements(
            console, tmp_path, inventory(), [drilled("switchover", 2.4), drilled("disk-full", 9.0, looks=())]
        )
        assert load_measurements_by_fault(tmp_path, inventory(), MINE, CAPABILITIES) == {
            "switchover": SWITCHED
        }
        kept = (tmp_path / MEASUREMENTS_FILE).read_bytes()
        _save_measurements(console, tmp_path, inventory(), [drilled("switchover", 1.9, looks=())])
    assert (tmp_path / MEASUREMENTS_FILE).read_bytes() == kept


def test_save_failure_is_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "file").write_text("")
    with Console(color=False, mask=str) as console:
        _save_measurements(console, tmp_path / "file", inventory(), [drilled("switchover", 2.4)])
    path = tmp_path / "file" / "measured.json"
    assert f"could not save the measurements for kbpg validate to {path}: " in capsys.readouterr().err
