"""Starting and checking a restored copy, with PostgreSQL itself left out."""

import subprocess
from types import SimpleNamespace

import pytest
from tests.fakes.agent_host import SIZE, STAMP, STANZA, backup, data, history, records_in, segment, write_wal

from kbpg.on_host.backup import datadirs, recovery
from kbpg.on_host.backup.instance import Instance
from kbpg.on_host.backup.planner import RecoveryPlan
from kbpg.on_host.backup.sources import WalSources
from kbpg.on_host.backup.wal_feeder import WalFeeder
from kbpg.on_host.protocol import AgentError

FULL = 'could not write to file "pg_wal/xlogtemp.29": No space left on device'
EARLY = "2026-12-24 16:55:40 UTC [91] FATAL:  the database system is in recovery mode"


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        ([f"16:55 [29] PANIC:  {FULL}", "16:55 [1] LOG:  aborting startup", EARLY], FULL),
        (["FATAL:  lock file exists", EARLY], "lock file exists"),
        ([EARLY], "the database system is in recovery mode"),
        (["Killed"], "Killed"),
        ([], "its log is empty"),
    ],
)
def test_a_rejected_connection_does_not_hide_why_the_copy_exited(tmp_path, lines, reason):
    copy = Instance(tmp_path / "copy")
    copy.log.write_text("\n".join(lines))
    assert copy.fatal_error() == reason


def test_only_recovery_settings_are_cleared(tmp_path):
    file = data(tmp_path) / "postgresql.auto.conf"
    file.write_text("work_mem = '8MB'\nrestore_command = 'x'\nrecovery_target_time = 'y'\n")
    Instance(tmp_path).clear_recovery_settings()
    assert file.read_text() == "work_mem = '8MB'\n"


def test_an_undo_knows_the_archives_timelines_and_replays_none_of_its_wal(
    disk, archive, members, monkeypatch
):
    """PostgreSQL takes the first timeline without a history file, and a placeholder has none."""
    kept, options = data(disk / f"pgdata.before-{STAMP}"), {}
    (kept / "pg_wal/00000002.history").write_text(own := history(2, (1, 50)).text())
    datadirs.add_placeholder(vacate=False)
    for timeline in (2, 3):
        (archive / f"{timeline:08X}.history").write_text(history(timeline, (1, 100)).text())
    monkeypatch.setattr(Instance, "start", lambda copy, given: options.update(given))
    members.clear()
    recovery.start_new_timeline(Instance(kept))
    assert options == {"restore_command": "false", "recovery_target_timeline": "current"}
    assert (kept / "pg_wal/00000002.history").read_text() == own
    assert (kept / "pg_wal/00000003.history").exists()


def recover(monkeypatch, reached, **target):
    """Run a recovery after which PostgreSQL forks at the LSN `reached`."""
    for name in ("_restore_files", "_replay_wal"):
        monkeypatch.setattr(recovery, name, lambda *_: None)
    monkeypatch.setattr(recovery, "_correct_timeline_history", lambda copy: history(2, (1, reached)))
    copy = SimpleNamespace(query_column=lambda query: [] if "pg_database" in query else [None])
    sources = WalSources(STANZA)
    sources.catalog.backups = [backup(0)]
    sources.repos = [recovery.Repo(1, sources.stanza)]
    return recovery.recover(copy, sources, RecoveryPlan("b0", 1, 1, 1, **target), print)


@pytest.mark.parametrize("exclusive", [False, True])
def test_recovery_that_stops_early_fails(monkeypatch, exclusive):
    with pytest.raises(AgentError, match="stopped before its target, at 0/1000000"):
        recover(monkeypatch, SIZE, lsn=SIZE + 200, exclusive=exclusive)


def test_an_exclusive_target_may_be_the_first_record_after_a_page_header(monkeypatch):
    assert recover(monkeypatch, SIZE, lsn=SIZE + 40, exclusive=True).lsn == "0/1000000"


@pytest.mark.external
def test_the_restore_command_serves_only_the_planned_history(disk):
    served = {segment(1): True, segment(2, 2): True, segment(2): False, segment(3): False}
    sources, target = WalSources(STANZA), disk / "RECOVERYXLOG"
    sources.add_files(write_wal(disk / name, name.encode()) for name in served)
    with WalFeeder(sources, history(2, (1, 2 * SIZE + 99)), SIZE).serve_restore_command(
        disk / "feed"
    ) as command:
        for name, expected in [*served.items(), (segment(1), True), ("00000003.history", False)]:
            done = subprocess.run(
                ["sh", "-c", command.replace("%f", name).replace("%p", str(target))], check=False
            )
            assert (done.returncode == 0) is expected, name
            assert (records_in(target) == name.encode()) is expected
