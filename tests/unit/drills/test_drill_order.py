"""Which drills may be run on which hosts, in which order, and the note of what they break."""

from __future__ import annotations

import json
import os
import subprocess
from itertools import islice
from pathlib import Path

import pytest
from tests.worlds.small_cluster import context

from kbpg.backup.drills.backups import repository_ports
from kbpg.drills import catalogue, host_faults, run, undo
from kbpg.drills.run import DrillRequest, describe_skipped_drills, drills_in_run_order, select_runnable_drills
from kbpg.drills.undo import UNDO_STEP_DESCRIPTIONS, UndoKind, UndoStep
from kbpg.errors import LockHeld, UsageError
from kbpg.inventory.model import Inventory
from kbpg.operations import patroni_pause

POWER = 'drills: {power_off: [virsh, destroy, "{host}"], power_on: [virsh, start, "{host}-{address}"]}\n'


BACKUP = "backup: {repositories: [{type: host}]}\n"
DIRECTORY = "backup: {repositories: [{type: directory, path: /mnt/backup}]}\n"
SFTP = (
    "backup: {repositories: [{type: sftp, address: 192.0.2.9, user: kb, key: id, path: /b, port: 2222, "
    f"fingerprint: 'SHA256:{'A' * 43}'}}, {{type: host}}, {{type: directory, path: /mnt/backup}}]}}\n"
)


def inventory(settings: str = "") -> Inventory:
    return context(settings).inventory


@pytest.fixture
def no_lab(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_faults, "is_lab_inventory", lambda inventory: False)


@pytest.fixture
def lab(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_faults, "is_lab_inventory", lambda inventory: True)


@pytest.mark.usefixtures("no_lab")
@pytest.mark.parametrize("said", ["", "other", "KB"])
def test_hosts_that_are_no_labs_are_left_alone_without_the_clusters_name(said: str) -> None:
    with pytest.raises(UsageError, match="is not a lab's") as caught:
        select_runnable_drills(DrillRequest(("switchover",)), inventory(), said)
    assert "--i-mean-it kb" in str(caught.value.hint)


@pytest.mark.usefixtures("no_lab")
def test_a_drill_that_needs_power_needs_commands_for_it() -> None:
    with pytest.raises(UsageError, match="leader-poweroff: it switches hosts off"):
        select_runnable_drills(DrillRequest(("leader-poweroff",)), inventory(), "kb")
    (drill,) = select_runnable_drills(DrillRequest(("leader-poweroff",)), inventory(POWER), "kb")
    assert drill.name == "leader-poweroff"
    off, on = host_faults.power_control_commands(inventory(POWER), "db-2", lab=False)
    assert off == ["virsh", "destroy", "db-2"]
    assert on == ["virsh", "start", "db-2-192.0.2.2"]


@pytest.mark.usefixtures("no_lab")
def test_what_is_for_a_lab_only_is_refused_elsewhere_and_left_out_of_all() -> None:
    with pytest.raises(UsageError, match="disk-full: only on the hosts of a lab"):
        select_runnable_drills(DrillRequest(("disk-full",)), inventory(POWER), "kb")
    names = [drill.name for drill in select_runnable_drills(DrillRequest(("all",)), inventory(), "kb")]
    assert "disk-full" not in names
    assert "leader-poweroff" not in names
    assert "leader-partition" in names


@pytest.mark.usefixtures("lab")
def test_a_lab_may_be_broken_in_every_way() -> None:
    assert select_runnable_drills(DrillRequest(("all",)), inventory(BACKUP), "") == catalogue.ALL_DRILLS
    with pytest.raises(UsageError, match="no drill earthquake"):
        select_runnable_drills(DrillRequest(("earthquake",)), inventory(), "")


@pytest.mark.usefixtures("lab")
@pytest.mark.parametrize("name", ["repository-away", "restore"])
def test_drills_of_backups_need_some(name: str) -> None:
    with pytest.raises(UsageError, match=f"{name}: the inventory has no `backup:`"):
        select_runnable_drills(DrillRequest((name,)), inventory(), "")
    everything = DrillRequest(("all",))
    drills = select_runnable_drills(everything, inventory(), "")
    assert name not in [drill.name for drill in drills]
    assert f"{name} is left out: the inventory has no `backup:`" in describe_skipped_drills(
        everything, inventory(), drills
    )
    assert describe_skipped_drills(DrillRequest(("switchover",)), inventory(), drills) == []


@pytest.mark.usefixtures("lab")
def test_a_repository_is_cut_off_at_the_ports_of_its_servers() -> None:
    assert repository_ports(inventory(BACKUP)) == [8432]
    assert repository_ports(inventory(SFTP)) == [2222, 8432]
    with pytest.raises(UsageError, match="there is no connection to cut"):
        select_runnable_drills(DrillRequest(("repository-away",)), inventory(DIRECTORY), "")
    assert select_runnable_drills(DrillRequest(("restore",)), inventory(DIRECTORY), "")


@pytest.mark.usefixtures("lab")
def test_the_minutes_of_a_drill_and_of_a_random_order() -> None:
    def lasts(names: str, minutes: float | None) -> float:
        drills = select_runnable_drills(DrillRequest((names,), minutes=minutes), inventory(BACKUP), "")
        return next(drill.hold for drill in drills if drill.name == "repository-away")

    assert lasts("repository-away", None) == 60
    assert lasts("repository-away", 10) == 600
    assert lasts("random", 10) == 60


def test_a_seed_is_an_order() -> None:
    def first(seed: int) -> list[str]:
        return [
            drill.name
            for drill in islice(
                drills_in_run_order(DrillRequest(("random",), seed=seed), catalogue.ALL_DRILLS), 12
            )
        ]

    assert first(7) == first(7)
    assert first(7) != first(8)


def test_each_so_often() -> None:
    drills = catalogue.ALL_DRILLS[:2]
    assert list(drills_in_run_order(DrillRequest(("all",), times=3), drills)) == [*drills] * 3


def test_all_drills_have_names_of_their_own_and_can_be_taken_back() -> None:
    names = [drill.name for drill in catalogue.ALL_DRILLS]
    assert len(set(names)) == len(names)
    assert not {run.ALL_KEYWORD, catalogue.RANDOM} & set(names)
    assert set(UNDO_STEP_DESCRIPTIONS) == set(UndoKind)
    for drill in catalogue.ALL_DRILLS:
        acts = drill.undo(context(), "db-1")
        assert bool(acts) is (not drill.planned or drill.name == "restore"), drill.name


# --- the note ----------------------------------------------------------------------------------------------

BROKEN = undo.UndoPlan(
    "leader-poweroff", "db-1", (UndoStep(UndoKind.POWER_ON, "db-1"), UndoStep(UndoKind.DATABASE))
)


def test_a_note_is_read_back_once_its_drill_is_gone(tmp_path: Path) -> None:
    assert undo.read_interrupted_drill(tmp_path) is None
    with undo.hold_drill_lock(tmp_path):
        undo.write_state_file(tmp_path, BROKEN)
        assert undo.read_interrupted_drill(tmp_path) is None
        with pytest.raises(LockHeld, match="under way"), undo.hold_drill_lock(tmp_path):
            pytest.fail("two at once")
    assert undo.read_interrupted_drill(tmp_path) == BROKEN
    assert (tmp_path / undo.STATE_FILE).stat().st_mode & 0o777 == 0o600
    undo.delete_state_file(tmp_path)
    assert undo.read_interrupted_drill(tmp_path) is None


def test_the_lock_ends_with_the_process_that_held_it(tmp_path: Path) -> None:
    undo.write_state_file(tmp_path, BROKEN)
    child = os.fork()
    if child == 0:
        with undo.hold_drill_lock(tmp_path):
            os._exit(0)
    os.waitpid(child, 0)
    assert undo.read_interrupted_drill(tmp_path) == BROKEN


@pytest.mark.parametrize(
    "text",
    ["", "{}", "[]", '{"drill": 1}', json.dumps({"drill": "a", "target": "b", "undo": [{"kind": "x"}]})],
)
def test_a_note_that_is_none_is_no_drill(tmp_path: Path, text: str) -> None:
    (tmp_path / undo.STATE_FILE).write_text(text)
    assert undo.read_interrupted_drill(tmp_path) is None


@pytest.mark.parametrize(
    "script",
    [
        host_faults._BLOCK_PEERS_SCRIPT,
        host_faults._BLOCK_PORTS_SCRIPT,
        host_faults._UNBLOCK_SCRIPT,
        host_faults._MOUNT_SMALL_DISK_SCRIPT,
        host_faults._FILL_DISK_SCRIPT,
        host_faults._FREE_DISK_SCRIPT,
        host_faults._UNMOUNT_SMALL_DISK_SCRIPT,
        patroni_pause.FREEZE,
        patroni_pause.CONTINUE,
        patroni_pause.CRASH,
        host_faults._KILL_POSTMASTER_SCRIPT,
    ],
)
def test_the_scripts_are_shell(script: str) -> None:
    done = subprocess.run(["sh", "-n"], input=script, text=True, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr
