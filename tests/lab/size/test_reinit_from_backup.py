"""`kbpg reinit --from-backup`."""

import pytest
from tests.lab.backups import DATA, REPOSITORY_HOST, BackupCluster
from tests.lab.faults import psql
from tests.lab.load import no_client_errors
from tests.lab.snapshots import TABLESPACES

pytestmark = pytest.mark.layout("backup")

UNCHANGED_FILE = f"stat -c '%i %w' {DATA}/pgdata/base/1/1255"


@pytest.fixture
def cluster(cluster):
    return BackupCluster(cluster)


def reinit(cluster, host):
    ran = cluster.kbpg("--yes", "reinit", "--host", host, "--from-backup")
    print(ran.output)
    assert ran.code == 0
    return " ".join(ran.output.split())


def test_a_replica_is_restored_from_an_earlier_timeline_or_else_cloned(cluster):
    cluster.everywhere(f"install -d -o 999 -g 999 -m 700 {TABLESPACES}/delta", cluster.db)
    cluster.sql(f"create tablespace delta location '{TABLESPACES}/delta'")
    table = cluster.create_table(1, tablespace="delta")
    label = cluster.back_up()
    cluster.insert(table, 2)
    only_in_archive = cluster.archive()
    replica = cluster.leader()
    cluster.json("switchover")
    cluster.await_streaming(90)
    cluster.recycle(only_in_archive, cluster.leader())
    cluster.insert(table, 3)
    path = cluster.sql(f"select pg_relation_filepath('{table}')")
    cluster.await_rows_on(replica, table, [1, 2, 3])
    cluster.checkpoint(replica)
    cluster.sh(replica, f"dd if=/dev/urandom of={DATA}/pgdata/{path} bs=8k count=1 conv=notrunc")
    before = cluster.sh(replica, UNCHANGED_FILE)

    with no_client_errors(cluster):
        assert f"was reinitialized from backup {label}" in reinit(cluster, replica)
    assert cluster.sh(replica, UNCHANGED_FILE) == before
    assert psql(cluster, replica, "show restore_command") == ""
    cluster.assert_rows_on_every_node(table, [1, 2, 3])

    with cluster.stopped(REPOSITORY_HOST, "pgbackrest"):
        assert "cloning the primary instead of restoring a backup" in reinit(cluster, replica)
    assert cluster.sh(replica, UNCHANGED_FILE) != before
    cluster.assert_rows_on_every_node(table, [1, 2, 3])
