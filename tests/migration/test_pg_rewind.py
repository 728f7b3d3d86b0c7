"""The real pg_rewind between two local servers, run as a node runs it."""

import shutil
import subprocess
import tempfile
from contextlib import closing
from pathlib import Path

import pytest
from tests.migration.servers import AS_OWNER, Node, give_to_server, programs

from kbpg.node import rewind
from kbpg.node.rewind_files import SOURCE_FILES_QUERY, SavedWal
from kbpg.wait import Poll


def write_segments(node, count):
    for _ in range(count):
        node.admin("insert into kept values (1); select pg_switch_wal()")


class Pair:
    """The redo point of their last common checkpoint is some segments before its record. `source` has neither."""

    def __init__(self, directory, major):
        self.target = Node(directory / "target", major)
        self.source = Node(directory / "source", major)

    def diverge(self):
        target, source = self.target, self.source
        target.initialize()
        give_to_server(target.data / "postgresql.conf")
        target.start("-c wal_log_hints=on -c wal_keep_size=1GB")
        target.admin("create table kept (n int)")
        with closing(target.connect("admin")) as waiting:
            target.admin("create table dirty as select generate_series(1, 50000)")
            waiting.pgconn.send_query(b"select pg_backup_start('spread checkpoint')")
            log = target.directory / "log"
            assert Poll(60, 0.05).until(lambda: "checkpoint starting: force wait" in log.read_text())
            write_segments(target, 3)
            self._hurry_checkpoint()
            waiting.pgconn.get_result()
        write_segments(target, 3)
        target.stop()
        target.run("cp", "-a", target.data, source.data)
        source.run("touch", source.data / "standby.signal")
        source.start("-c wal_log_hints=on")
        source.admin("select pg_promote()")
        source.admin("checkpoint")
        target.start("-c wal_log_hints=on -c wal_keep_size=1GB")
        target.admin("delete from kept")
        target.stop("fast")

    def _hurry_checkpoint(self):
        self.target.admin("alter system set checkpoint_completion_target = 0")
        self.target.admin("select pg_reload_conf()")

    def rewind(self, restore_command=None, limits=()):
        data = self.target.data
        saved = SavedWal(data)
        saved.remove()
        saved.save(dict(self.source.admin(SOURCE_FILES_QUERY)), 1 << 30)
        options = rewind.build_options(data, self.source.parameters, restore_command)
        command = [*AS_OWNER, *limits, str(programs(self.target.major) / "pg_rewind"), *options]
        return rewind.run(data, command, lambda argv: subprocess.call(argv, cwd=self.target.directory))


@pytest.fixture(params=[16, 18])
def pair(request, monkeypatch):
    with tempfile.TemporaryDirectory(prefix="kbpg-") as name:
        give_to_server(name)
        monkeypatch.setattr(rewind, "LOG", Path(name, "pg_rewind.log"))
        found = Pair(Path(name), request.param)
        try:
            found.diverge()
            yield found
        finally:
            found.target.stop()
            found.source.stop()


def test_the_node_replays_wal_that_the_source_has_recycled(pair):
    assert pair.rewind()
    assert not rewind.is_unfinished(pair.target.data)
    pair.source.admin("select pg_current_xact_id()")
    with (pair.target.data / "postgresql.conf").open("a") as config:
        config.write(f"primary_conninfo = 'host={pair.source.directory} user=admin'\n")
    pair.target.run("touch", pair.target.data / "standby.signal")
    pair.target.start()
    assert pair.target.admin("select count(*) from kept") == [(6,)]


def test_missing_wal_leaves_the_data_intact_and_comes_from_the_archive(pair):
    for segment in list(pair.target.data.glob("pg_wal/0*")):
        shutil.move(segment, pair.target.directory)
    assert not pair.rewind()
    assert not rewind.is_unfinished(pair.target.data)
    assert pair.rewind(f"cp '{pair.target.directory}/%f' %p")


def test_a_failure_during_the_copy_marks_the_data(pair):
    assert not pair.rewind(limits=["prlimit", "--fsize=100000", "--core=0"])
    assert rewind.is_unfinished(pair.target.data)
