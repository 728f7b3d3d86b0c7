"""Which drills may be run on which hosts, in which order, and the note of what they break."""

from __future__ import annotations

import json
import os
import subprocess
from itertools import islice
from pathlib import Path

import pytest
from tests.worlds.small_cluster import context

from kbpg.backup.drills.backups import ports
from kbpg.drills import catalogue, host_faults, run, undo
from kbpg.drills.run import Order, allowed, left_out, sequence
from kbpg.drills.undo import TEXTS, Undo, UndoKind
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
    monkeypatch.setattr(host_faults, "of_a_lab", lambda inventory: False)


@pytest.fixture
def lab(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_faults, "of_a_lab", lambda inventory: True)


@pytest.mark.usefixtures("no_lab")
@pytest.mark.parametrize("said", ["", "other", "KB"])
def test_hosts_that_are_no_labs_are_left_alone_without_the_clusters_name(said: str) -> None:
    with pytest.raises(UsageError, match="is not a lab's") as caught:
        allowed(Order(("switchover",)), inventory(), said)
    assert "--i-mean-it kb" in str(caught.value.hint)


@pytest.mark.usefixtures("no_lab")
def test_a_drill_that_needs_power_needs_commands_for_it() -> None:
    with pytest.raises(UsageError, match="leader-poweroff: it switches hosts off"):
        allowed(Order(("leader-poweroff",)), inventory(), "kb")
    (drill,) = allowed(Order(("leader-poweroff",)), inventory(POWER), "kb")
    assert drill.name == "leader-poweroff"
    off, on = host_faults.commands(inventory(POWER), "db-2", lab=False)
    assert off == ["virsh", "destroy", "db-2"]
    assert on == ["virsh", "start", "db-2-192.0.2.2"]


@pytest.mark.usefixtures("no_lab")
def test_what_is_for_a_lab_only_is_refused_elsewhere_and_left_out_of_all() -> None:
    with pytest.raises(UsageError, match="disk-full: only on the hosts of a lab"):
        allowed(Order(("disk-full",)), inventory(POWER), "kb")
    names = [drill.name for drill in allowed(Order(("all",)), inventory(), "kb")]
    assert "disk-full" not in names
    assert "leader-poweroff" not in names
    assert "leader-partition" in names


@pytest.mark.usefixtures("lab")
def test_a_lab_may_be_broken_in_every_way() -> None:
    assert allowed(Order(("all",)), inventory(BACKUP), "") == catalogue.ALL
    with pytest.raises(UsageError, match="no drill earthquake"):
        allowed(Order(("earthquake",)), inventory(), "")


@pytest.mark.usefixtures("lab")
@pytest.mark.parametrize("name", ["repository-away", "restore"])
def test_drills_of_backups_need_some(name: str) -> None:
    with pytest.raises(UsageError, match=f"{name}: the inventory has no `backup:`"):
        allowed(Order((name,)), inventory(), "")
    everything = Order(("all",))
    drills = allowed(everything, inventory(), "")
    assert name not in [drill.name for drill in drills]
    assert f"{name} is left out: the inventory has no `backup:`" in left_out(everything, inventory(), drills)
    assert left_out(Order(("switchover",)), inventory(), drills) == []


@pytest.mark.usefixtures("lab")
def test_a_repository_is_cut_off_at_the_ports_of_its_servers() -> None:
    assert ports(inventory(BACKUP)) == [8432]
    assert ports(inventory(SFTP)) == [2222, 8432]
    with pytest.raises(UsageError, match="there is no connection to cut"):
        allowed(Order(("repository-away",)), inventory(DIRECTORY), "")
    assert allowed(Order(("restore",)), inventory(DIRECTORY), "")


@pytest.mark.usefixtures("lab")
def test_the_minutes_of_a_drill_and_of_a_random_order() -> None:
    def lasts(names: str, minutes: float | None) -> float:
        drills = allowed(Order((names,), minutes=minutes), inventory(BACKUP), "")
        return next(drill.hold for drill in drills if drill.name == "repository-away")

    assert lasts("repository-away", None) == 60
    assert lasts("repository-away", 10) == 600
    assert lasts("random", 10) == 60


def test_a_seed_is_an_order() -> None:
    def first(seed: int) -> list[str]:
        return [drill.name for drill in islice(sequence(Order(("random",), seed=seed), catalogue.ALL), 12)]

    assert first(7) == first(7)
    assert first(7) != first(8)


def test_each_so_often() -> None:
    drills = catalogue.ALL[:2]
    assert list(sequence(Order(("all",), times=3), drills)) == [*drills] * 3


def test_all_drills_have_names_of_their_own_and_can_be_taken_back() -> None:
    names = [drill.name for drill in catalogue.ALL]
    assert len(set(names)) == len(names)
    assert not {run.EVERYTHING, catalogue.RANDOM} & set(names)
    assert set(TEXTS) == set(UndoKind)
    for drill in catalogue.ALL:
        acts = drill.undo(context(), "db-1")
        assert bool(acts) is (not drill.planned or drill.name == "restore"), drill.name


# --- the note ----------------------------------------------------------------------------------------------

BROKEN = undo.UndoNote("leader-poweroff", "db-1", (Undo(UndoKind.POWER_ON, "db-1"), Undo(UndoKind.DATABASE)))


def test_a_note_is_read_back_once_its_drill_is_gone(tmp_path: Path) -> None:
    assert undo.left(tmp_path) is None
    with undo.under_way(tmp_path):
        undo.write(tmp_path, BROKEN)
        assert undo.left(tmp_path) is None
        with pytest.raises(LockHeld, match="under way"), undo.under_way(tmp_path):
            pytest.fail("two at once")
    assert undo.left(tmp_path) == BROKEN
    assert (tmp_path / undo.FILE).stat().st_mode & 0o777 == 0o600
    undo.forget(tmp_path)
    assert undo.left(tmp_path) is None


def test_the_lock_ends_with_the_process_that_held_it(tmp_path: Path) -> None:
    undo.write(tmp_path, BROKEN)
    child = os.fork()
    if child == 0:
        with undo.under_way(tmp_path):
            os._exit(0)
    os.waitpid(child, 0)
    assert undo.left(tmp_path) == BROKEN


@pytest.mark.parametrize(
    "text",
    ["", "{}", "[]", '{"drill": 1}', json.dumps({"drill": "a", "target": "b", "undo": [{"kind": "x"}]})],
)
def test_a_note_that_is_none_is_no_drill(tmp_path: Path, text: str) -> None:
    (tmp_path / undo.FILE).write_text(text)
    assert undo.left(tmp_path) is None


@pytest.mark.parametrize(
    "script",
    [
        host_faults._CUT, host_faults._CUT_PORTS, host_faults._REJOIN, host_faults._SMALL,
        host_faults._FILL, host_faults._ROOM, host_faults._LARGE,
        patroni_pause.FREEZE, patroni_pause.CONTINUE, patroni_pause.CRASH, host_faults._POSTMASTER,
    ],
)  # fmt: skip
def test_the_scripts_are_shell(script: str) -> None:
    done = subprocess.run(["sh", "-n"], input=script, text=True, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr
