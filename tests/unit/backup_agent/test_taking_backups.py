"""Where a backup reads from, and how long it waits."""

import pytest
from tests.fakes.agent_host import STANZA, backup, configure, segment

from kbpg.on_host.backup import backups, cluster, host, replica_backup
from kbpg.on_host.backup.backup_watch import ARCHIVE_STALL_TIMEOUT, COPYING, BackupWatch
from kbpg.on_host.backup.cluster import LocalStatus
from kbpg.on_host.backup.host import ReplicaBackups
from kbpg.on_host.backup.repository import Repo
from kbpg.on_host.protocol import AgentError

REPO = Repo(1, STANZA)
ADDRESSES = {"db-2": "192.0.2.2", "db-3": "192.0.2.3"}
HOUR = 3600


@pytest.fixture(autouse=True)
def primary(disk, monkeypatch):
    configure(replica_backups=ReplicaBackups(8433, "192.0.2.1", [], ADDRESSES, repositories=[1]))
    monkeypatch.setattr(cluster, "local_status", lambda: LocalStatus(True, 1, 0))


@pytest.mark.parametrize(
    ("number", "current", "failing", "expected"),
    [
        pytest.param(1, ["delayed", "db-3", "db-2"], None, ["db-2"], id="the reachable one"),
        pytest.param(1, ["delayed", "db-3"], None, [None], id="none is fit"),
        pytest.param(1, ["db-2"], "db-2", ["db-2", None], id="it fails"),
        pytest.param(2, ["db-2"], None, [None], id="repository on a proxy"),
    ],
)
def test_the_primary_is_read_only_as_a_last_resort(monkeypatch, number, current, failing, expected):
    sources = []

    def run(repo, kind, progress, replica=None, options=()):
        sources.append(replica)
        if replica and replica == failing:
            raise AgentError("connection lost")

    monkeypatch.setattr(backups, "_run_backup", run)
    monkeypatch.setattr(backups, "apply_retention", lambda repo, before: [])
    monkeypatch.setattr(Repo, "backups", lambda repo: [backup(0)])
    monkeypatch.setattr(replica_backup, "current_replicas", lambda: current)
    monkeypatch.setattr(replica_backup, "_responds", lambda address, port: address == ADDRESSES["db-2"])
    backups.take_backup(Repo(number, STANZA), "full")
    assert sources == expected


def watch_for_two_hours(clock, line):
    watch = BackupWatch(REPO, "db-2")
    watch.read_line(f"P00   INFO: {line}")
    while clock.now < 2 * HOUR:
        clock.now += 10
        watch.check()
    return watch


def test_a_backlog_in_the_archive_is_awaited_but_a_gap_is_not(clock, monkeypatch):
    monkeypatch.setattr(Repo, "info", lambda repo: [{"archive": [{"max": segment(int(clock.now))}]}])
    with pytest.raises(AgentError, match="is not being archived"):
        watch_for_two_hours(clock, f"check archive for segment(s) {segment(1)}:{segment(HOUR)}")
    assert clock.now == HOUR + ARCHIVE_STALL_TIMEOUT


def test_a_slow_first_file_is_no_stall(clock, monkeypatch):
    monkeypatch.setattr(Repo, "find_archived_files", lambda repo, names: names)
    assert watch_for_two_hours(clock, f"check archive for prior segment {segment(1)}").phase == COPYING


def test_a_replica_is_awaited_while_it_is_current(clock, monkeypatch):
    monkeypatch.setattr(replica_backup, "current_replicas", lambda: ["db-2"] if clock.now < HOUR else [])
    with pytest.raises(AgentError, match="db-2 has fallen behind"):
        watch_for_two_hours(clock, "wait for replay on the standby to reach 0/4000028")
    assert clock.now == HOUR


def test_a_former_primary_stops_its_backup(clock, monkeypatch):
    monkeypatch.setattr(cluster, "local_status", lambda: LocalStatus(False, 2, 0))
    with pytest.raises(AgentError, match="no longer the primary"):
        watch_for_two_hours(clock, "backup file base/1/1255")


def test_a_primary_that_loses_power_holds_a_replicas_backup_lock_for_at_most_two_minutes():
    argv = replica_backup._server_command(host.settings().replica_backups)
    options = dict(each.split("=", 1) for each in argv[2:])
    idle, interval, count = (
        int(options[f"--tcp-keep-alive-{name}"]) for name in ("idle", "interval", "count")
    )
    assert idle + interval * count <= 120
