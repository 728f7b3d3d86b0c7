"""The real pg_rewind between two local servers, run as a node runs it."""

import os
import re
import shutil
import signal
import subprocess
import tempfile
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.migration.servers import AS_OWNER, Node, give_to_server, programs

from kbpg.common import wal
from kbpg.common.wait import Poll
from kbpg.on_host.node import rewind, rewind_relay
from kbpg.on_host.node.rewind_files import SOURCE_FILES_QUERY, SavedWal

RETAINED = 40
"""Segments of 1 MB."""


def segments(node):
    return {each.name: each.read_bytes() for each in sorted(node.data.glob("pg_wal/" + "?" * 24))}


def copied_megabytes():
    return int(re.search(r"need to copy (\d+) MB", rewind.LOG.read_text())[1])


def write_segments(node, count):
    for _ in range(count):
        node.admin("insert into kept values (1); select pg_switch_wal()")


class Pair:
    """The redo point of their last common checkpoint is some segments before its record."""

    def __init__(self, directory, major):
        self.target = Node(directory / "target", major)
        self.source = Node(directory / "source", major)

    def diverge(self, source_options=""):
        """By default, the source has recycled both."""
        target, source = self.target, self.source
        target.initialize()
        give_to_server(target.data / "postgresql.conf")
        target.start("-c wal_log_hints=on -c wal_keep_size=1GB")
        target.admin("create table kept (n int)")
        if source_options:
            target.admin("select pg_create_physical_replication_slot('lagging', true)")
            for _ in range(RETAINED):
                target.admin("select pg_logical_emit_message(false, '', ''), pg_switch_wal()")
        with closing(target.connect("admin")) as waiting:
            target.admin("create table dirty as select generate_series(1, 50000)")
            waiting.pgconn.send_query(b"select pg_backup_start('spread checkpoint')")
            log = target.directory / "log"
            assert Poll(60, 0.05).until(lambda: "checkpoint starting: force wait" in log.read_text())
            write_segments(target, 3)
            self._hurry_checkpoint()
            waiting.pgconn.get_result()
        [(self.redo_segment,)] = target.admin("select redo_wal_file from pg_control_checkpoint()")
        write_segments(target, 3)
        target.stop()
        target.run("cp", "-a", target.data, source.data)
        source.run("touch", source.data / "standby.signal")
        source.start(f"-c wal_log_hints=on {source_options}")
        source.admin("select pg_promote()")
        source.admin("checkpoint")
        target.start("-c wal_log_hints=on -c wal_keep_size=1GB")
        target.admin("delete from kept")
        target.stop("fast")

    def _hurry_checkpoint(self):
        self.target.admin("alter system set checkpoint_completion_target = 0")
        self.target.admin("select pg_reload_conf()")

    def rewind(self, restore_command=None, limits=()):
        def call(argv):
            for relay in rewind.LOG.parent.glob("tmp*/.s.PGSQL.*"):
                give_to_server(relay.parent)
                give_to_server(relay)
            give_to_server(rewind.LOG)
            environment = os.environ | rewind.ENVIRONMENT
            return subprocess.call([*AS_OWNER, *limits, *argv], cwd=self.target.directory, env=environment)

        def find_program(name):
            return str(programs(self.target.major) / name)

        run = rewind.PgRewind(
            self.target.data, self.source.parameters, restore_command, 1 << 30, find_program, call
        )
        return run.run(dict(self.source.admin(SOURCE_FILES_QUERY)))

    def assert_follows(self):
        assert not rewind.is_unfinished(self.target.data)
        self.source.admin("select pg_current_xact_id()")
        with (self.target.data / "postgresql.conf").open("a") as config:
            config.write(f"primary_conninfo = 'host={self.source.directory} user=admin'\n")
        self.target.run("touch", self.target.data / "standby.signal")
        self.target.start()
        assert self.target.admin("select count(*) from kept") == [(6,)]


@pytest.fixture(params=[16, 18])
def servers(request, monkeypatch):
    with tempfile.TemporaryDirectory(prefix="kbpg-") as name:
        give_to_server(name)
        monkeypatch.setattr(rewind, "LOG", Path(name, "pg_rewind.log"))
        found = Pair(Path(name), request.param)
        try:
            yield found
        finally:
            found.target.stop()
            found.source.stop()


@pytest.fixture
def pair(servers):
    servers.diverge()
    return servers


@pytest.fixture
def retaining(servers):
    """The source still has all WAL."""
    servers.diverge("-c wal_keep_size=1GB")
    return servers


def test_the_node_replays_wal_that_the_source_has_recycled(pair):
    assert pair.rewind()
    pair.assert_follows()


def test_wal_that_both_have_stays_without_being_copied(retaining):
    *complete, _ = segments(retaining.source).items()
    unarchived = f"pg_wal/archive_status/{complete[5][0]}.ready"
    retaining.source.run("touch", retaining.source.data / unarchived)
    assert retaining.rewind()
    assert copied_megabytes() < RETAINED / 4
    own = segments(retaining.target)
    assert [name for name, content in complete if own.get(name) != content] == []
    assert list(retaining.target.data.glob("pg_wal/archive_status/*")) == [retaining.target.data / unarchived]
    retaining.assert_follows()


def test_segments_that_the_source_has_not_written_yet_are_not_copied(retaining):
    retaining.source.admin("select pg_drop_replication_slot('lagging')")
    retaining.source.stop("fast")
    retaining.source.start("-c wal_log_hints=on -c min_wal_size=1GB")
    retaining.source.admin("checkpoint")
    assert len(segments(retaining.source)) > RETAINED
    assert retaining.rewind()
    assert copied_megabytes() < RETAINED / 4
    retaining.assert_follows()


def test_a_segment_with_other_content_is_copied(retaining):
    names = list(segments(retaining.target))[1:4]
    recycled, unfinished, truncated = (retaining.target.data / "pg_wal" / name for name in names)
    recycled.write_bytes(unfinished.read_bytes())
    unfinished.write_bytes(unfinished.read_bytes()[:-3] + b"old")
    os.truncate(truncated, 20000)
    assert retaining.rewind()
    own, expected = segments(retaining.target), segments(retaining.source)
    assert [name for name in names if own[name] != expected[name]] == []


def test_wal_that_the_node_lacks_is_copied_for_the_archive_and_for_replay(retaining):
    retaining.source.admin("select pg_drop_replication_slot('lagging')")
    names = list(segments(retaining.target))
    redo = names.index(retaining.redo_segment)
    for name in names[: redo + 1]:
        (retaining.target.data / "pg_wal" / name).unlink()
    retaining.source.run("touch", retaining.source.data / f"pg_wal/archive_status/{names[5]}.ready")
    assert retaining.rewind()
    assert list(segments(retaining.target))[:2] == [names[5], names[redo]]
    retaining.assert_follows()


def test_wal_that_the_node_lacks_is_copied_for_a_slot(retaining):
    names = list(segments(retaining.target))
    for name in names[:RETAINED]:
        (retaining.target.data / "pg_wal" / name).unlink()
    slot_at = wal.format_lsn(wal.segment_number(names[20], 1 << 20) << 20 | 100)
    retaining.source.admin(f"select pg_replication_slot_advance('lagging', '{slot_at}')")
    assert retaining.rewind()
    assert list(segments(retaining.target))[:20] == names[20:40]


@pytest.mark.parametrize(
    "fault",
    [
        (rewind, "relay_to", Mock(side_effect=OSError)),
        (rewind, "find_skipped_wal", Mock(side_effect=ValueError)),
        (rewind_relay, "FILE_LIST_COLUMNS", [b"renamed"]),
        (SavedWal, "_copy", Mock()),
    ],
    ids=lambda fault: fault[1],
)
def test_all_wal_is_copied_if_none_can_be_skipped_safely(retaining, monkeypatch, fault):
    monkeypatch.setattr(*fault)
    assert retaining.rewind()
    assert copied_megabytes() > RETAINED or retaining.target.major >= 19
    retaining.assert_follows()


def test_the_data_stays_marked_until_the_skipped_wal_is_back(retaining, monkeypatch):
    monkeypatch.setattr(Path, "replace", Mock(side_effect=OSError("disk failure")))
    with pytest.raises(OSError, match="disk failure"):
        retaining.rewind()
    assert rewind.is_unfinished(retaining.target.data)


def test_an_error_of_the_source_during_the_copy_marks_the_data(pair):
    (pair.source.data / "unreadable").write_text("content")
    (pair.source.data / "unreadable").chmod(0)
    assert not pair.rewind()
    assert rewind.is_unfinished(pair.target.data)


def test_a_cancelled_rewind_does_not_wait_for_the_source(pair, monkeypatch):
    pid_file = pair.target.directory / "pid"

    def cancel_and_hang(source, *_):
        os.kill(int(pid_file.read_text()), signal.SIGKILL)
        source.execute("select pg_sleep(3600)")

    monkeypatch.setattr(rewind, "find_skipped_wal", cancel_and_hang)
    before = list(segments(pair.target))
    assert not pair.rewind(limits=["sh", "-c", 'echo $$ > "$0"; exec "$@"', pid_file])
    assert not rewind.is_unfinished(pair.target.data)
    assert list(segments(pair.target)) == before


def test_missing_wal_leaves_the_data_intact_and_comes_from_the_archive(pair):
    for segment in list(pair.target.data.glob("pg_wal/0*")):
        shutil.move(segment, pair.target.directory)
    assert not pair.rewind()
    assert not rewind.is_unfinished(pair.target.data)
    assert pair.rewind(f"cp '{pair.target.directory}/%f' %p")


def test_a_failure_during_the_copy_marks_the_data(pair):
    assert not pair.rewind(limits=["prlimit", "--fsize=100000", "--core=0"])
    assert rewind.is_unfinished(pair.target.data)
