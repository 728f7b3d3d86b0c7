"""Drill selection and order, and the state file that records how to undo a drill."""

import json
import subprocess
import sys
from itertools import islice
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.fakes.small_cluster import context

from kbpg.capabilities.backup.drills.backups import repository_ports
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cluster.workflow import DRILL_STATE_FILE
from kbpg.common.errors import LockHeld, UsageError
from kbpg.drills import catalogue, host_faults, run, undo
from kbpg.drills.run import DrillRequest, describe_skipped_drills, drills_in_run_order, select_runnable_drills
from kbpg.drills.undo import UndoKind, UndoStep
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
def test_non_lab_inventory_requires_the_cluster_name(said: str) -> None:
    with pytest.raises(UsageError, match="is not a lab inventory") as caught:
        select_runnable_drills(DrillRequest(("switchover",)), inventory(), said, CAPABILITIES)
    assert "--confirm kb" in str(caught.value.hint)


@pytest.mark.usefixtures("no_lab")
def test_power_drill_requires_power_commands() -> None:
    with pytest.raises(UsageError, match="leader-poweroff: it powers hosts off"):
        select_runnable_drills(DrillRequest(("leader-poweroff",)), inventory(), "kb", CAPABILITIES)
    (drill,) = select_runnable_drills(
        DrillRequest(("leader-poweroff",)), inventory(POWER), "kb", CAPABILITIES
    )
    assert drill.name == "leader-poweroff"
    off, on = host_faults.power_control_commands(inventory(POWER), "db-2", lab=False)
    assert off == ["virsh", "destroy", "db-2"]
    assert on == ["virsh", "start", "db-2-192.0.2.2"]


@pytest.mark.usefixtures("no_lab")
def test_lab_only_drill_is_refused_elsewhere_and_skipped_by_all() -> None:
    with pytest.raises(UsageError, match="disk-full: it runs only on lab hosts"):
        select_runnable_drills(DrillRequest(("disk-full",)), inventory(POWER), "kb", CAPABILITIES)
    names = [
        drill.name
        for drill in select_runnable_drills(DrillRequest(("all",)), inventory(), "kb", CAPABILITIES)
    ]
    assert "disk-full" not in names
    assert "leader-poweroff" not in names
    assert "leader-partition" in names


@pytest.mark.usefixtures("lab")
def test_lab_can_run_every_drill() -> None:
    plain = inventory(BACKUP)
    cluster = plain.cluster.model_copy(update={"virtual_ip": "192.0.2.9"})
    everything = DrillRequest(("all",))
    assert select_runnable_drills(
        everything, plain.model_copy(update={"cluster": cluster}), "", CAPABILITIES
    ) == catalogue.all_drills(CAPABILITIES)
    with pytest.raises(UsageError, match=r"needs cluster\.virtual_ip"):
        select_runnable_drills(DrillRequest(("virtual-ip",)), plain, "", CAPABILITIES)
    with pytest.raises(UsageError, match="unknown drill: earthquake"):
        select_runnable_drills(DrillRequest(("earthquake",)), inventory(), "", CAPABILITIES)


@pytest.mark.usefixtures("lab")
@pytest.mark.parametrize("name", ["repository-away", "restore"])
def test_backup_drills_require_a_backup_configuration(name: str) -> None:
    with pytest.raises(UsageError, match=f"{name}: the inventory has no `backup:`"):
        select_runnable_drills(DrillRequest((name,)), inventory(), "", CAPABILITIES)
    everything = DrillRequest(("all",))
    drills = select_runnable_drills(everything, inventory(), "", CAPABILITIES)
    assert name not in [drill.name for drill in drills]
    assert f"skipping {name}: the inventory has no `backup:`" in describe_skipped_drills(
        everything, inventory(), drills, CAPABILITIES
    )
    assert describe_skipped_drills(DrillRequest(("switchover",)), inventory(), drills, CAPABILITIES) == []


@pytest.mark.usefixtures("lab")
def test_repository_outage_blocks_the_repository_server_ports() -> None:
    assert repository_ports(inventory(BACKUP)) == [8432]
    assert repository_ports(inventory(SFTP)) == [2222, 8432]
    with pytest.raises(UsageError, match="there is no connection to block"):
        select_runnable_drills(DrillRequest(("repository-away",)), inventory(DIRECTORY), "", CAPABILITIES)
    assert select_runnable_drills(DrillRequest(("restore",)), inventory(DIRECTORY), "", CAPABILITIES)


@pytest.mark.usefixtures("lab")
def test_minutes_set_the_drill_duration_except_in_random_runs() -> None:
    def lasts(names: str, minutes: float | None) -> float:
        drills = select_runnable_drills(
            DrillRequest((names,), minutes=minutes), inventory(BACKUP), "", CAPABILITIES
        )
        return next(drill.hold for drill in drills if drill.name == "repository-away")

    assert lasts("repository-away", None) == 60
    assert lasts("repository-away", 10) == 600
    assert lasts("random", 10) == 60


def test_seed_determines_the_order() -> None:
    def first(seed: int) -> list[str]:
        return [
            drill.name
            for drill in islice(
                drills_in_run_order(DrillRequest(("random",), seed=seed), catalogue.all_drills(CAPABILITIES)),
                12,
            )
        ]

    assert first(7) == first(7)
    assert first(7) != first(8)


def test_times_repeats_the_drills() -> None:
    drills = catalogue.all_drills(CAPABILITIES)[:2]
    assert list(drills_in_run_order(DrillRequest(("all",), times=3), drills)) == [*drills] * 3


def test_all_drills_have_unique_names_and_undo_steps() -> None:
    names = [drill.name for drill in catalogue.all_drills(CAPABILITIES)]
    assert len(set(names)) == len(names)
    assert not {run.ALL_KEYWORD, catalogue.RANDOM} & set(names)
    assert set(undo.undo_actions(CAPABILITIES)) >= set(UndoKind)
    for drill in catalogue.all_drills(CAPABILITIES):
        acts = drill.undo(context(), "db-1")
        assert bool(acts) is (not drill.planned or drill.name == "restore"), drill.name


# --- the note ----------------------------------------------------------------------------------------------

BROKEN = undo.UndoPlan(
    "leader-poweroff", "db-1", (UndoStep(UndoKind.POWER_ON, "db-1"), UndoStep(UndoKind.DATABASE))
)


def test_state_file_counts_as_interrupted_once_the_drill_lock_is_released(tmp_path: Path) -> None:
    assert undo.read_interrupted_drill(tmp_path, CAPABILITIES) is None
    with undo.hold_drill_lock(tmp_path):
        undo.write_state_file(tmp_path, BROKEN)
        assert undo.read_interrupted_drill(tmp_path, CAPABILITIES) is None
        with pytest.raises(LockHeld, match="another drill is running"), undo.hold_drill_lock(tmp_path):
            pytest.fail("two at once")
    assert undo.read_interrupted_drill(tmp_path, CAPABILITIES) == BROKEN
    assert (tmp_path / DRILL_STATE_FILE).stat().st_mode & 0o777 == 0o600
    undo.delete_state_file(tmp_path)
    assert undo.read_interrupted_drill(tmp_path, CAPABILITIES) is None


@pytest.mark.external
def test_drill_lock_is_released_when_its_process_exits(tmp_path: Path) -> None:
    undo.write_state_file(tmp_path, BROKEN)
    script = f"""
import os, pathlib, sys
from {undo.__name__} import hold_drill_lock
with hold_drill_lock(pathlib.Path(sys.argv[1])):
    os._exit(0)
"""
    subprocess.run([sys.executable, "-c", script, tmp_path], check=True)
    assert undo.read_interrupted_drill(tmp_path, CAPABILITIES) == BROKEN


@pytest.mark.parametrize(
    "text",
    ["", "{}", "[]", '{"drill": 1}', json.dumps({"drill": "a", "target": "b", "undo": [{"kind": "x"}]})],
)
def test_invalid_state_file_is_reported_and_blocks_nothing(tmp_path: Path, text: str) -> None:
    (tmp_path / DRILL_STATE_FILE).write_text(text)
    work, said = undo.unfinished(context(), SimpleNamespace(state_directory=tmp_path)), []
    work.before_connecting(SimpleNamespace(report=said.append))
    assert work.text.startswith(f"could not read {tmp_path / DRILL_STATE_FILE}")
    assert (said, work.refusal) == ([work.text], None)


@pytest.mark.external
@pytest.mark.parametrize(
    "script",
    [
        host_faults._BLOCK_PACKETS_SCRIPT,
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
def test_fault_scripts_are_valid_shell(script: str) -> None:
    done = subprocess.run(["sh", "-n"], input=script, text=True, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr
