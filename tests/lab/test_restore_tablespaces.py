"""Backup and restore of tablespaces under `postgresql.mounts`."""

import pytest
from tests.lab.backups import MARKS, new_cluster
from tests.lab.conftest import DB

pytestmark = MARKS

MOUNT = "/srv/tablespaces"


@pytest.fixture
def mounted(lab):
    lab.everywhere(f"rm -rf {MOUNT}; install -d -o 999 -g 999 -m 700 {MOUNT} {MOUNT}/early {MOUNT}/late", DB)
    yield new_cluster(lab, lambda settings: settings["postgresql"].update(mounts=[MOUNT]))
    lab.wipe()  # the cluster cannot run with an inventory that lacks the mount
    lab.everywhere(f"rm -rf {MOUNT}", DB)


def assert_rows_on_every_node(cluster, tables, expected):
    cluster.lab.await_streaming(90)
    for table in tables:
        assert cluster.rows(table) == expected
        for host in cluster.replicas():
            cluster.await_rows_on(host, table, expected)


def live_files(cluster):
    """Return the inode, modification time and checksum of each file with data in the live tablespaces."""
    marker = cluster.create_table()
    cluster.checkpoint()
    cluster.insert(marker, 1)
    assert_rows_on_every_node(cluster, [marker], [1])
    cluster.checkpoint(*DB)
    files = f"find {MOUNT}/early/ {MOUNT}/late/ -type f -size +0 -printf '%i %T@ ' -exec sha1sum {{}} ';'"
    return cluster.lab.everywhere(f"{files} | sort", DB)


def test_tablespaces_created_before_and_after_the_backup_are_restored(mounted):
    cluster = mounted
    cluster.sql(f"create tablespace early location '{MOUNT}/early'")
    tables = [cluster.create_table(1, tablespace="early")]
    label = cluster.back_up()
    cluster.sql(f"create tablespace late location '{MOUNT}/late'")
    tables.append(cluster.create_table(1, tablespace="late"))
    target = cluster.now()
    for table in tables:
        cluster.insert(table, 2)
    before = live_files(cluster)
    assert all(before.values())

    for table in tables:
        restored = cluster.restore_table(table, target)
        assert (restored["values"], restored["recovered"]["backup"]) == ([1], label)
    assert live_files(cluster) == before

    cluster.ok("restore", "--to", target, "--yes")
    for table in tables:
        cluster.insert(table, 3)
    assert_rows_on_every_node(cluster, tables, [1, 3])
    assert cluster.restored_rows(tables[1], cluster.back_up()) == [1, 3]

    cluster.ok("restore", "--undo", "--yes")
    assert_rows_on_every_node(cluster, tables, [1, 2])

    cluster.ok("restore", "--discard", "--yes")
    for table in tables:
        cluster.insert(table, 4)
    assert_rows_on_every_node(cluster, tables, [1, 2, 4])
    assert cluster.restored_rows(tables[0], cluster.back_up("--full")) == [1, 2, 4]


def test_reinit_clones_a_replica_whose_tablespace_outlived_its_data_directory(mounted):
    cluster, lab = mounted, mounted.lab
    cluster.sql(f"create tablespace early location '{MOUNT}/early'")
    tables = [cluster.create_table(1, tablespace="early")]
    assert_rows_on_every_node(cluster, tables, [1])
    host = cluster.replicas()[0]
    lab.sh(host, "docker stop patroni && rm -rf /opt/keybuzz/postgres/data/pgdata && docker start patroni")
    failing = "docker logs patroni 2>&1 | grep 'exists but is not empty' || true"
    lab.until(lambda: lab.sh(host, failing).strip(), 60, "a failed clone")

    assert f"{MOUNT}/early.broken-" in cluster.ok("reinit", host, "--yes").output
    cluster.insert(tables[0], 2)
    assert_rows_on_every_node(cluster, tables, [1, 2])
    assert lab.sh(host, f"ls {MOUNT}/early.broken-*").startswith("PG_")


def test_reinit_refuses_a_clone_that_does_not_fit_on_the_file_system_of_a_tablespace(mounted):
    cluster, lab = mounted, mounted.lab
    host = cluster.replicas()[0]
    lab.sh(host, f"mount -t tmpfs -o size=64m,uid=999,gid=999,mode=700 tmpfs {MOUNT}/early")
    try:
        lab.sh(host, "docker restart patroni")  # a running container does not see the new mount
        lab.await_streaming(90)
        cluster.sql(f"create tablespace early location '{MOUNT}/early'")
        tables = [cluster.create_table(1, tablespace="early")]
        assert_rows_on_every_node(cluster, tables, [1])

        ran = cluster.run("reinit", host, "--yes")
        assert ran.code == 1, ran.output
        assert f"available on {host} at {MOUNT}/early" in " ".join(ran.err.split())
        assert_rows_on_every_node(cluster, tables, [1])

        lab.sh(host, f"mount -o remount,size=512m {MOUNT}/early")
        cluster.ok("reinit", host, "--yes")
        cluster.insert(tables[0], 2)
        assert_rows_on_every_node(cluster, tables, [1, 2])
    finally:
        lab.sh(host, f"umount --lazy {MOUNT}/early")
