"""The next command that opens the cluster finishes, undoes or reports an interrupted operation."""

import importlib
import json
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest
from tests.fakes.fake_docker import with_docker
from tests.fakes.fake_host import FakeFile, FakeHost
from tests.fakes.restore_modules import patch_restore
from tests.fakes.small_cluster import HOSTS

from kbpg.capabilities.backup.cli.restore import RESTORE_NEEDS
from kbpg.capabilities.backup.operations import (
    restore,
)
from kbpg.capabilities.backup.services.restore_state import (
    COPYING,
    SERVING,
    Cutover,
    find_unfinished_restore,
)
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.applying.install import STEP_NEEDS
from kbpg.cli.building.access import ISSUE_NEEDS
from kbpg.cli.session import UserInteraction, open_session, read_context
from kbpg.cli.session.unfinished import list_workflows
from kbpg.common.errors import HostError, KbpgError
from kbpg.drills import host_faults, undo
from kbpg.drills.undo import UndoKind, UndoPlan, UndoStep
from kbpg.engine.needs import READ_REACHABLE_HOSTS, Needs
from kbpg.engine.options import Options
from kbpg.engine.transport.host import Output
from kbpg.on_host.backup.messages import HoldsLeaderLock
from kbpg.services.state_file import PAUSE_STATE, RAFT_REBUILD_STATE, RESTORE_STATE
from kbpg.services.volumes import MissingVolumesFact

NAMES = ("db-1", "db-2", "db-3", "px-1", "px-2")
DRILL = UndoPlan("power", "db-1", (UndoStep(UndoKind.POWER_ON, "db-1"), UndoStep(UndoKind.START, "db-2")))
BEGAN = "2026-11-23T16:00:00Z switchover from db-1 to db-2: pausing the clients of pgbouncer"


@dataclass
class Cluster:
    """Five reachable hosts. `order` records their events, and `said` the messages to the user."""

    options: Options
    hosts: dict[str, FakeHost]
    order: list[str] = field(default_factory=list)
    said: list[str] = field(default_factory=list)

    def open(self, needs: Needs) -> None:
        with open_session(self.options, "test", needs, UserInteraction(warn=self.said.append)):
            self.order.append("open")


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    from kbpg.credentials.file import render, write
    from kbpg.credentials.model import generate

    options = Options(chosen=tmp_path / "inventory.yaml", capabilities=CAPABILITIES)
    options.inventory_path.write_text(f"cluster: {{name: kb}}\n{HOSTS}")
    write(tmp_path / "credentials/postgres.env", render(generate("kb_admin", "kb_app")))
    hosts = {name: with_docker(FakeHost(name), "/opt/keybuzz/kbpg") for name in NAMES}
    found = Cluster(options, hosts)

    def connect_all(*_: object) -> tuple[dict[str, Any], dict[str, Any]]:
        found.order.append("connect")
        return dict(hosts), {}

    monkeypatch.setattr("kbpg.cli.session.opening.connect_all", connect_all)
    patch_restore(monkeypatch, "repair_service_file_owners", lambda runtime: None)
    monkeypatch.setattr(
        host_faults, "power_on_hosts", lambda context, controller, *names: found.order.append(f"on {names}")
    )
    monkeypatch.setattr(undo, "run_undo_step", lambda act, *_: found.order.append(act.describe(CAPABILITIES)))
    return found


def test_nothing_is_reported_without_state_files(cluster: Cluster) -> None:
    for needs in (READ_REACHABLE_HOSTS, STEP_NEEDS, ISSUE_NEEDS, RESTORE_NEEDS):
        cluster.open(needs)
    assert cluster.said == []


def test_interrupted_drill_is_undone_by_the_next_locking_command(cluster: Cluster) -> None:
    undo.write_state_file(cluster.options.state_directory, DRILL)
    cluster.open(READ_REACHABLE_HOSTS)
    assert cluster.order == ["connect", "open"]
    assert cluster.said == [
        "drill power was interrupted; kbpg apply-all will run its undo steps: power on db-1, "
        "start the containers on db-2"
    ]
    cluster.order.clear()
    cluster.open(STEP_NEEDS)
    on = "on ('db-1',)"
    assert cluster.order == [
        on,
        "connect",
        "power on db-1",
        "start the containers on db-2",
        "open",
    ]
    assert undo.read_interrupted_drill(cluster.options.state_directory, CAPABILITIES) is None


def test_drill_state_file_is_kept_if_an_undo_step_fails(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise KbpgError("the disk is full")

    undo.write_state_file(cluster.options.state_directory, DRILL)
    monkeypatch.setattr(undo, "run_undo_step", fail)
    cluster.open(STEP_NEEDS)
    assert cluster.said[-1].endswith("an undo step failed: the disk is full")
    assert undo.read_interrupted_drill(cluster.options.state_directory, CAPABILITIES) == DRILL


def test_pausing_command_clears_a_leftover_pause_first(cluster: Cluster) -> None:
    context, _ = read_context(cluster.options)
    path = PAUSE_STATE.path(context)
    cluster.hosts["px-2"].files[path] = FakeFile(f"{BEGAN}\n".encode())
    cluster.hosts["px-2"].programs["docker"] = lambda *_: Output(0, "")
    cluster.open(STEP_NEEDS)
    assert path in cluster.hosts["px-2"].files
    cluster.open(RESTORE_NEEDS)
    assert path not in cluster.hosts["px-2"].files
    assert cluster.said == [
        "px-2: an earlier kbpg command paused PgBouncer and did not resume it",
        f"  {BEGAN}",
    ]


def test_pausing_command_reports_an_interrupted_raft_rebuild(cluster: Cluster) -> None:
    context, _ = read_context(cluster.options)
    cluster.hosts["db-3"].files[RAFT_REBUILD_STATE.path(context)] = FakeFile(b'{"id": "20261123T154501Z"}')
    cluster.open(RESTORE_NEEDS)
    assert cluster.said == [
        "a Raft rebuild was interrupted (state file on db-3); finish it with kbpg consensus rebuild"
    ]


RESTORE = Cutover("db-1", "db-2", "restored", "20261224T083000Z")
NO_VOLUMES = Output(0, "\n--- kbpg\n".join(("/data", "", "/dev/sda / ext4 rw 0 0")))


def note_restore(cluster: Cluster, *names: str, stage: str = "") -> Callable[[], list[str]]:
    """Give these db hosts a restore's state file, and return a function that lists those that still have it.

    Without a `stage`, the file has the format of an earlier release.
    """
    old = {
        key: value
        for key, value in RESTORE.__dict__.items()
        if key not in ("timeline", "stage", "new_timeline")
    }
    text = json.dumps(vars(replace(RESTORE, stage=stage)) if stage else old)
    context, _ = read_context(cluster.options)
    path = RESTORE_STATE.path(context)
    for name in names:
        cluster.hosts[name].files[path] = FakeFile(text.encode())
        cluster.hosts[name].answers[MissingVolumesFact] = lambda host, fact: NO_VOLUMES
    return lambda: [name for name, host in cluster.hosts.items() if path in host.files]


@pytest.mark.parametrize("leads", [True, False])
def test_interrupted_restore_is_finished_or_rolled_back_by_a_changing_command(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, leads: bool
) -> None:
    ended = []
    patch_restore(
        monkeypatch,
        "call_agent",
        lambda host, request: (host.name, request) == ("db-2", HoldsLeaderLock()) and leads,
    )
    monkeypatch.setattr(
        restore.patroni_pause, "resume", lambda runtime: ended.append(("taken back", RESTORE))
    )
    patch_restore(monkeypatch, "has_placeholder", lambda runtime, host: False)
    patch_restore(monkeypatch, "discard_copy", lambda runtime, host: None)
    patch_restore(monkeypatch, "finish_cutover", lambda runtime, change: ended.append(("finished", change)))
    patch_restore(monkeypatch, "await_replicas", lambda runtime: None)
    for name, status in (("db-1", 1), ("db-2", 0)):  # nothing is set aside, and nothing is known of the copy
        cluster.hosts[name].programs["sh"] = lambda *_, status=status: Output(status, "")
    cluster.hosts["db-2"].programs["docker"] = lambda *_: Output(0, "")
    left = note_restore(cluster, "db-1", "db-2", "db-3")
    cluster.open(READ_REACHABLE_HOSTS)
    assert ended == []
    cluster.open(STEP_NEEDS)
    assert ended == [("finished" if leads else "taken back", RESTORE)]
    assert ("the restored data is live on db-2" in cluster.said[-1]) == leads
    assert ("the original data is live" in cluster.said[-1]) != leads
    assert leads or left() == []


def test_stale_restore_state_file_is_removed(cluster: Cluster) -> None:
    left = note_restore(cluster, "db-1", "db-3")
    cluster.open(STEP_NEEDS)
    assert cluster.said == []
    assert left() == []


def test_unreachable_copy_host_blocks_only_if_all_other_hosts_have_the_state_file(cluster: Cluster) -> None:
    left = note_restore(cluster, "db-1", "db-3")
    del cluster.hosts["db-2"]
    with pytest.raises(
        HostError, match="db-2: is unreachable, and a restore on it was interrupted"
    ) as caught:
        cluster.open(STEP_NEEDS)
    assert "remove /opt/keybuzz/kbpg/restore.json on the db hosts" in "\n".join(caught.value.lines())
    assert left() == ["db-1", "db-3"]
    cluster.hosts["db-3"].files.clear()
    cluster.open(STEP_NEEDS)
    assert left() == []


def test_interrupted_restore_is_finished_after_a_failover(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is enough that one host knows that the restored data has been primary."""
    ended = []
    patch_restore(monkeypatch, "call_agent", lambda host, request: False)
    patch_restore(monkeypatch, "find_primary", lambda runtime: "db-3")
    patch_restore(monkeypatch, "finish_cutover", lambda runtime, change: ended.append(change.stage))
    cluster.hosts["db-2"].programs["sh"] = lambda host, words, stdin: Output(0, "")
    note_restore(cluster, "db-1", "db-2")
    note_restore(cluster, "db-3", stage=SERVING)
    cluster.open(STEP_NEEDS)
    assert ended == [SERVING]
    assert "the restored data is live on db-3" in cluster.said[-1]


def test_the_copy_of_an_interrupted_restore_stays_and_blocks_nothing(cluster: Cluster) -> None:
    left = note_restore(cluster, "db-1", "db-2", "db-3", stage=COPYING)
    cluster.open(STEP_NEEDS)
    assert cluster.order[-1] == "open"
    assert not [words for words in cluster.hosts["db-2"].journal if words[0] == "docker"]
    assert left() == ["db-1", "db-2", "db-3"]
    del cluster.hosts["db-2"]
    cluster.open(STEP_NEEDS)
    assert cluster.order[-1] == "open"
    assert left() == ["db-1", "db-3"]


def test_most_advanced_restore_stage_wins() -> None:
    copying, serving = replace(RESTORE, stage=COPYING), replace(RESTORE, stage=SERVING)
    assert find_unfinished_restore({"db-1": RESTORE, "db-2": copying, "db-3": RESTORE}) == RESTORE
    assert find_unfinished_restore({"db-1": RESTORE, "db-2": serving, "db-3": RESTORE}) == serving
    assert find_unfinished_restore({"db-1": RESTORE, "db-3": serving}) == serving
    assert find_unfinished_restore({"db-1": None, "db-3": serving}) is None


def test_every_workflow_module_defines_unfinished() -> None:
    for operation in list_workflows(CAPABILITIES):
        assert callable(importlib.import_module(operation.module).unfinished)


@pytest.mark.external
def test_session_module_imports_no_operation() -> None:
    above = "('kbpg.drills', 'kbpg.operations.')"
    script = f"import sys, kbpg.cli.session; print([m for m in sys.modules if m.startswith({above})])"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout == "[]\n"
