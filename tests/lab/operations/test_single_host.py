"""One server that is db host, proxy and repository host, so that it has the only copy of the data."""

import pytest
from tests.lab.commands import run
from tests.lab.harness import HOSTS
from tests.lab.load import no_client_errors

from kbpg.drills.lab.images import ensure_base_images

pytestmark = pytest.mark.layout("single")

HOST = HOSTS[0]


def test_backups_are_turned_on_and_a_restore_is_undone(cluster):
    cluster.edit(backup={"repositories": [{"type": "host", "host": HOST}], "restore_test_every": 0})
    assert cluster.json("plan", code=3)["impact"] == "downtime"
    with no_client_errors(cluster):
        run(cluster, "apply-all", "--yes")
    cluster.until(lambda: cluster.json("backup", "list")["backups"], 120, "the first backup")
    assert {"no-failover", "backup-same-host"} <= cluster.findings().keys()

    insert(cluster, 1)
    target = cluster.one(HOST, 6432, "select clock_timestamp()").isoformat()
    insert(cluster, 2)
    assert cluster.json("restore", "--to", target)["problems"] == {}
    assert numbers(cluster) == [1]
    assert cluster.json("restore", "undo")["problems"] == {}
    assert numbers(cluster) == [1, 2]
    cluster.json("restore", "discard")
    assert data_directories(cluster).split() == ["pgdata"]


@pytest.mark.postgresql_16
def test_undone_upgrade_keeps_the_data_of_both_versions(cluster):
    ensure_base_images(print, 18, cluster.pgvector)
    cluster.edit(query_history={})
    cluster.apply()
    insert(cluster, 1)
    assert "add --in-place" in run(cluster, "upgrade", "--to", "18", "--yes", code=1).err
    cluster.json("upgrade", "--to", "18", "--in-place")
    assert (major(cluster), numbers(cluster)) == (18, [1])
    insert(cluster, 2)
    cluster.json("upgrade", "undo")
    assert (major(cluster), numbers(cluster)) == (16, [1])
    assert "pgdata.undone-" in data_directories(cluster)
    run(cluster, "plan")


def insert(lab, number):
    with lab.connect(HOST, 6432) as connection:
        connection.execute("create table if not exists notes (n int)")
        connection.execute("insert into notes values (%s)", (number,))


def numbers(lab):
    return lab.one(HOST, 6432, "select array_agg(n order by n) from notes")


def major(lab):
    return int(lab.one(HOST, 6432, "show server_version_num")) // 10000


def data_directories(lab):
    return lab.sh(HOST, "ls /opt/keybuzz/postgres/data")
