"""A replica is restored only on request, and only from a backup whose replay reaches the primary."""

import os

import pytest
from tests.fakes.agent_host import SIZE, backup, history, segment

from kbpg.on_host.backup import cluster, host, replica_restore
from kbpg.on_host.backup.catalog import Catalog
from kbpg.on_host.backup.replica_restore import Primary, choose_backup
from kbpg.on_host.protocol import AgentError

PRIMARY = Primary(
    identifier=77,
    history=history(2, (1, 3 * SIZE + 8)),
    current_segment=segment(6, 2),
    segments=frozenset({segment(5, 2), segment(6, 2)}),
    tablespaces=frozenset(),
    files={},
)
ARCHIVED = {segment(1), segment(2), segment(3), segment(4), segment(3, 2), segment(4, 2)}
INTACT = backup(1, SIZE + 100)
CORRUPT = backup(2, 2 * SIZE + 100, error=True)
ABANDONED = backup(3, 4 * SIZE + 100)


def test_corrupt_and_abandoned_backups_are_skipped():
    assert choose_backup(Catalog([INTACT, CORRUPT, ABANDONED], ARCHIVED), PRIMARY) == INTACT
    with pytest.raises(AgentError, match="no intact backup"):
        choose_backup(Catalog([CORRUPT, ABANDONED], ARCHIVED), PRIMARY)


def test_wal_of_an_abandoned_timeline_fills_no_gap():
    with pytest.raises(AgentError, match=segment(4, 2)):
        choose_backup(Catalog([INTACT], ARCHIVED - {segment(4, 2)}), PRIMARY)


def test_a_request_is_used_once_and_can_be_joined(disk, monkeypatch):
    def restore():
        assert replica_restore.request().status == "running"
        return "F"

    monkeypatch.setattr(replica_restore, "_restore_newest_backup", restore)
    replica_restore.request()
    replica_restore.restore()
    assert replica_restore.wait().backup == "F"
    with pytest.raises(AgentError, match="no restore"):
        replica_restore.restore()


def test_an_old_request_is_ignored(disk):
    replica_restore.request()
    os.utime(host.TEMPORARY / replica_restore.STATE_FILE, (0, 0))
    with pytest.raises(AgentError, match="no restore"):
        replica_restore.restore()


def test_the_reason_for_a_clone_is_kept(disk, members):
    members.clear()
    replica_restore.request()
    with pytest.raises(AgentError):
        replica_restore.restore()
    assert replica_restore.wait().error == "there is no primary"


def test_a_synchronous_standby_is_not_taken_back_in_time(members, monkeypatch, clock):
    monkeypatch.setattr(cluster, "local_node_name", lambda: "db-2")
    members.append({"name": "db-2", "role": "quorum_standby"})
    with pytest.raises(AgentError, match="synchronous standby"):
        replica_restore.await_leaving_synchronous_set()
    members[-1]["role"] = "replica"
    replica_restore.await_leaving_synchronous_set()
