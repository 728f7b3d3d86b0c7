"""A short run of `kbpg drill soak`. Whole rounds are in tests/lab/soak."""

import pytest
from tests.lab import snapshots
from tests.lab.backups import BackupCluster
from tests.lab.soak_seeds import soak_command

pytestmark = pytest.mark.layout("backup")

OUTAGE = {"repository-down", "wal-switch", "failover", "repository-up"}
OUTAGE_LENGTH = 7


@pytest.fixture
def cluster(lab):
    """Never a reused one, because the soak test refuses a cluster with tables."""
    return BackupCluster(snapshots.restore(lab.directory, "backup"))


def test_no_commit_is_lost_in_a_short_soak(cluster):
    """The second restore needs the WAL that the lost primary could not archive."""
    words = soak_command(cluster, OUTAGE, OUTAGE_LENGTH, restores=2)
    table = cluster.create_table(1)
    assert f"public.{table}" in cluster.fails(*words)
    cluster.sql(f"drop table {table}")

    result = cluster.json(*words)

    print(*result["events"], *result["restores"], sep="\n")
    assert {each["name"] for each in result["events"] if each["outcome"] == "ok"} == OUTAGE
    assert [each["outcome"] for each in result["restores"]] == ["ok", "ok"]
    assert result["acknowledged"] > 0
    assert cluster.sql("select count(*) from pg_database where datname = 'kbpg_drill'") == 0
    assert not (cluster.directory / ".kbpg" / "drill.json").exists()


def test_the_soak_continues_with_a_new_ca_and_restored_info_files(cluster):
    result = cluster.json(*soak_command(cluster, {"ca-replacement", "info-file-loss"}, 2))
    assert [each["outcome"] for each in (*result["events"], *result["restores"])] == ["ok"] * 3


def test_the_soak_continues_after_outdated_files_and_a_lost_store(cluster):
    result = cluster.json(*soak_command(cluster, {"outdated-files", "store-loss"}, 2))
    assert [each["outcome"] for each in (*result["events"], *result["restores"])] == ["ok"] * 3


def test_no_commit_is_lost_in_a_failover_with_a_lagging_replica(cluster):
    result = cluster.json(
        "drill", "soak", "overlap-failover", "--seed", "1", "--events", "1", "--restores", "1"
    )
    assert [each["outcome"] for each in (*result["events"], *result["restores"])] == ["ok", "ok"]
    assert result["lagging_promotions"]["tried"] == 1
    assert not any("KBPG-DRILL" in rules for rules in cluster.everywhere("iptables -S", cluster.db).values())
