"""`backup.from_replica`, with one repository on a proxy and one on S3."""

import pytest
from tests.lab import s3
from tests.lab.backups import BackupCluster, until
from tests.lab.load import no_client_errors

pytestmark = pytest.mark.layout("backup")

AGENT = "pgbackrest-backup"


@pytest.fixture
def cluster(cluster):
    cluster = BackupCluster(cluster)
    server = s3.S3Server(cluster)
    server.add_to_inventory()
    cluster.set("backup", from_replica=True)
    cluster.apply()
    until(server.has_backup, 120, "the first backup to S3")
    return cluster


def back_up(cluster):
    """Return the new backups, by the type of their repository."""
    cluster.back_up()
    print(cluster.sh(cluster.leader(), f"docker logs --tail 5 {AGENT} 2>&1"))
    return {each["repository"]: each for each in cluster.json("backup", "list")["backups"]}


def test_backups_follow_the_replicas_and_can_be_restored(cluster):
    table = cluster.create_table(1)
    preferred = cluster.replicas()[-1]
    assert back_up(cluster)["s3"]["replica"] == preferred

    cluster.json("switchover", "--to", preferred)
    cluster.await_streaming(90)
    cluster.insert(table, 2)
    with no_client_errors(cluster):
        taken = back_up(cluster)
    assert taken["s3"]["replica"] in cluster.replicas()
    assert taken["host"]["replica"] is None
    cluster.insert(table, 3)
    assert cluster.restored_rows(table, taken["s3"]["backup"]) == [1, 2]

    with cluster.fault(f"docker stop {AGENT}", f"docker start {AGENT}", *cluster.replicas()):
        assert back_up(cluster)["s3"]["replica"] is None
