"""Restores without a primary, after the loss of all db hosts, and into another cluster."""

import pytest
from tests.lab.backups import DATA, PROXY, REPOSITORY, REPOSITORY_HOST, sampling, until
from tests.lab.harness import DB

pytestmark = pytest.mark.layout("backup")


def break_every_data_directory(cluster):
    cluster.everywhere(f"rmdir {DATA}/pgdata/pg_notify", DB)
    cluster.everywhere("docker exec -u 999 patroni pg_ctl stop --no-wait -m immediate", DB)
    until(lambda: all(cluster.rest(host)["state"] != "running" for host in DB), 30, "PostgreSQL to stop")


def await_streamed_wal(cluster):
    lsn = cluster.sql("select pg_current_wal_lsn()::text")
    streamed = f"select write_lsn >= '{lsn}' from pg_stat_replication where usename ~ 'stream'"  # noqa: S608
    until(lambda: cluster.sql(streamed), 60, "the WAL receiver")


def set_upload_time(cluster, when):
    cluster.sh(REPOSITORY_HOST, f"find {REPOSITORY}/archive -type f -exec touch -d '{when}' {{}} +")


def assert_refused_while_the_archive_is_written_to(cluster):
    with sampling(lambda: set_upload_time(cluster, "now"), interval=1):
        assert "is still running" in cluster.fails("restore", "--from-nothing")
    assert not any(cluster.exists(host, f"{DATA}/pgdata/PG_VERSION") for host in DB)
    set_upload_time(cluster, "1 minute ago")


def test_restore_without_a_primary_and_then_without_any_db_host(cluster):
    """The newest backup is on the timeline that the first restore abandons, and the last commit is only streamed."""
    table, target = cluster.create_table(1), cluster.now()
    cluster.insert(table, 2)
    cluster.back_up()
    cluster.sh(REPOSITORY_HOST, f"cp -a {REPOSITORY}/backup {REPOSITORY}.saved")
    break_every_data_directory(cluster)

    cluster.json("restore", "--to", target)

    cluster.assert_rows_on_every_node(table, [1])
    cluster.set("backup", stream_wal=True, archive_timeout="1h")
    cluster.edit(databases=[{"name": "keybuzz", "slots": [{"name": "orders"}]}])
    cluster.apply()
    await_streamed_wal(cluster)
    cluster.archive()
    cluster.sh(REPOSITORY_HOST, "docker stop pgbackrest")
    cluster.insert(table, 3)
    await_streamed_wal(cluster)
    cluster.erase(*DB)
    cluster.sh(REPOSITORY_HOST, f"rm -r {REPOSITORY}/backup && mv {REPOSITORY}.saved {REPOSITORY}/backup")
    assert_refused_while_the_archive_is_written_to(cluster)

    cluster.json("restore", "--from-nothing")

    cluster.assert_rows_on_every_node(table, [1, 3])
    await_streamed_wal(cluster)
    with cluster.stopped(REPOSITORY_HOST, "kbpg-wal-stream"):
        assert {"slot-lost", "backup-stream"} <= cluster.findings().keys()
    cluster.archive()
    assert "already has a cluster" in cluster.fails("restore", "--from-nothing")


def repository_contents(cluster):
    listing = f"find {REPOSITORY} -printf '%p %T@\\n' -type f -exec sha1sum {{}} +"
    return set(cluster.sh(REPOSITORY_HOST, listing).splitlines())


def test_a_clone_is_independent_of_its_source(cluster, clone):
    cluster.sql("create subscription feed connection 'dbname=absent' publication feed with (connect = false)")
    cluster.sql("alter subscription feed enable")
    table, target, identifier = cluster.create_table(1), cluster.now(), cluster.identifier()
    cluster.insert(table, 2)
    cluster.archive()
    cluster.erase(*DB, PROXY)
    cluster.sh(REPOSITORY_HOST, "docker rm -f haproxy pgbouncer")
    before = repository_contents(cluster)

    clone.json("restore", "--from", str(cluster.inventory), "--to", target)

    clone.insert(table, 3)
    clone.assert_rows_on_every_node(table, [1, 3])
    assert clone.identifier() != identifier
    assert clone.sql("select array_agg(subenabled) from pg_subscription") == [False]
    assert clone.accepted(clone.logins()) == {"kb_app", "kb_admin"}
    assert not clone.accepted(cluster.logins())
    clone.json("backup", "check")
    assert repository_contents(cluster) == before
