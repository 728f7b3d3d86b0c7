"""A failed cutover keeps the restored copy, and tells the user what the next restore does with it."""

import os
from unittest.mock import patch

import pytest
from tests.fakes.restore_modules import patch_restore
from tests.fakes.restore_simulation import RestoreSimulation

from kbpg.capabilities.backup.cli.restore import _restore_to_target
from kbpg.capabilities.backup.operations import restore, restore_rollback, restore_undo
from kbpg.capabilities.backup.operations.restore_copy import CopyRequest
from kbpg.capabilities.backup.operations.restore_resume import resolve_interrupted_restore
from kbpg.capabilities.backup.operations.restore_rollback import COPY_KEPT, COPY_LOST, COPY_OUTDATED
from kbpg.capabilities.backup.services.restore_state import RestorePhase
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.console import Console
from kbpg.common.errors import HostError, NotConverged, Refused
from kbpg.engine.options import Options
from kbpg.on_host.backup.host import ARCHIVE_HOLD_FILE
from kbpg.on_host.backup.planner import Target
from kbpg.on_host.node.rewind import MARKER
from kbpg.operations import patroni_pause
from kbpg.services.state_file import RESTORE_STATE

pytestmark = pytest.mark.external

KEPT = {"db-3/copy-restored": ("restored", 0)}


@pytest.fixture
def cluster(monkeypatch, tmp_path, clock):
    return RestoreSimulation(monkeypatch, tmp_path)


def run_restore(cluster):
    options, request = Options(yes=True, capabilities=CAPABILITIES), CopyRequest("latest", Target("latest"))
    with Console(mask=str) as console:
        _restore_to_target(options, console, cluster.runtime(), request, None, make_room=False)


def fail_restore(cluster, module=restore, function="checkpoint", error=None, before=lambda: None):
    """By default it fails once the copy has started. Return the error."""
    error = error or HostError("db-1", "failed")

    def fail(*_):
        before()
        raise error

    with patch.object(module, function, fail), pytest.raises(type(error)) as caught:
        run_restore(cluster)
    return caught.value


def abandon_restore(cluster):
    cluster.failing = {"give-back"}
    error = fail_restore(cluster)
    cluster.failing = set()
    assert "the restored data stays on db-3, unless" in error.detail[-1]


def assert_next_restore_serves(cluster, *, reused):
    assert cluster.served == ["original"]
    assert not cluster.paused
    resolve_interrupted_restore(cluster.runtime())
    run_restore(cluster)
    assert cluster.served == ["original", "restored"]
    assert cluster.jobs == ["restore"] * (1 if reused else 2)


@pytest.mark.parametrize(
    ("module", "function"),
    [
        (restore, "login_roles"),
        (patroni_pause, "pause"),
        (restore, "stop_replica"),
        (restore, "request_restart"),
        (restore, "checkpoint"),
    ],
)
def test_the_same_command_reuses_the_copy(cluster, module, function):
    assert fail_restore(cluster, module, function).detail == (COPY_KEPT,)
    assert cluster.other_directories() == KEPT
    assert_next_restore_serves(cluster, reused=True)


def test_ctrl_c_keeps_the_copy(cluster, capsys):
    fail_restore(cluster, error=KeyboardInterrupt())
    assert "the restored copy is kept" in capsys.readouterr().err
    assert_next_restore_serves(cluster, reused=True)


def test_discard_removes_the_kept_copy(cluster, monkeypatch):
    monkeypatch.setattr(restore_undo, "hosts_with_placeholder", lambda runtime: [])
    fail_restore(cluster)
    assert restore_undo.discard_pre_restore_data(cluster.runtime()) == {"db-3": ["copy-restored"]}
    assert cluster.other_directories() == {}
    assert cluster.hosts_with(RESTORE_STATE) == []


def test_a_copy_from_before_a_promotion_is_kept_but_never_served(cluster, monkeypatch):
    error = fail_restore(cluster, before=lambda: setattr(cluster, "timeline", 2))
    assert error.detail == (COPY_OUTDATED,)
    assert cluster.other_directories() == KEPT
    with pytest.raises(Refused, match="would reuse timeline 2"):  # the simulated copy always has that one
        run_restore(cluster)
    assert cluster.jobs == ["restore", "restore"]


def test_the_remedy_for_a_reused_timeline_restores_a_new_copy(cluster, monkeypatch):
    monkeypatch.setattr(restore_undo, "hosts_with_placeholder", lambda runtime: [])
    cluster.timeline = 2
    with pytest.raises(Refused, match="would reuse timeline 2") as refusal:
        run_restore(cluster)
    assert "kbpg restore discard" in refusal.value.hint
    assert restore_undo.discard_pre_restore_data(cluster.runtime()) == {"db-3": ["copy-restored"]}
    cluster.timeline = 1  # so that the simulated copy's timeline is a new one
    assert_next_restore_serves(cluster, reused=False)


def test_a_copy_that_has_served_is_not_described_as_kept(cluster):
    error = fail_restore(cluster, function="_require_copy_has_leader_lock")
    assert error.detail == ("the restored data is live on db-3",)


@pytest.mark.parametrize("has_quorum", [True, False])
def test_commits_do_not_wait_on_a_copy_that_took_the_lock_of_a_lost_primary(cluster, has_quorum):
    """Patroni stays paused, so no replica can follow the copy."""
    suspensions = []

    def suspend(runtime, host):
        suspensions.append(host)
        if not has_quorum:
            raise NotConverged("no quorum")

    def lose_the_primary():
        cluster.stop("db-1")
        cluster.advance()

    with patch.object(restore, "allow_single_copy", suspend):
        error = fail_restore(cluster, before=lose_the_primary)
    assert error.detail == ("the restored data is live on db-3",)
    assert cluster.paused
    assert suspensions == ["db-3"]


def test_the_state_file_of_a_host_that_was_down_does_not_revive_the_cutover(cluster):
    path, files, stale = RESTORE_STATE.path(cluster.context), cluster.hosts["db-2"].files, {}
    fail_restore(cluster, before=lambda: stale.update({path: files[path].content.decode()}))
    cluster.put_state_file("restore.json", stale[path], ["db-2"])
    cluster.paused = True
    resolve_interrupted_restore(cluster.runtime())
    assert cluster.paused
    cluster.paused = False
    assert_next_restore_serves(cluster, reused=True)


def test_a_host_whose_data_was_removed_keeps_the_copy_and_is_not_a_replica(cluster, monkeypatch):
    restarted = []
    monkeypatch.setattr(restore_rollback, "restart_patroni_container", lambda _, host: restarted.append(host))
    patch_restore(monkeypatch, "has_placeholder", lambda *_: cluster.job is not None)
    cluster.stop("db-3")
    cluster.patronis.discard("db-3")
    error = fail_restore(cluster)
    assert "db-3 is not a replica" in error.detail[-1]
    assert restarted == ["db-3"]
    assert cluster.other_directories() == KEPT


def test_the_next_command_reports_the_copy_of_a_killed_cutover(cluster):
    with cluster.killed_at(RestorePhase.PAUSE_CLIENTS):
        run_restore(cluster)
    resolve_interrupted_restore(cluster.runtime())
    assert cluster.said[-1] == COPY_KEPT


def test_an_abandoned_copy_is_kept_if_patroni_has_left_it_alone(cluster):
    abandon_restore(cluster)
    resolve_interrupted_restore(cluster.runtime())
    assert cluster.said[-1] == COPY_KEPT
    assert_next_restore_serves(cluster, reused=True)


@pytest.mark.parametrize(
    "change",
    [
        lambda data: os.mkfifo(data / MARKER),
        lambda data: (data / "backup_label").touch(),
        lambda data: (data / "standby.signal").touch(),
        lambda data: (data / "global/pg_control").unlink(),
        lambda data: (data / ARCHIVE_HOLD_FILE).unlink(),
    ],
    ids=["rewinding", "cloning", "started as a replica", "being removed", "rewound"],
)
def test_an_abandoned_copy_that_patroni_has_changed_is_reported_as_lost(cluster, change):
    abandon_restore(cluster)
    change(cluster.pgdata("db-3"))
    resolve_interrupted_restore(cluster.runtime())
    assert f"db-3: {COPY_LOST}" in cluster.said
    assert COPY_KEPT not in cluster.said
    assert cluster.other_directories() == {}
    assert cluster.hosts_with(RESTORE_STATE) == []
