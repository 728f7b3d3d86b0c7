"""The WAL archive is complete, or its gaps and conflicts are reported."""

from datetime import datetime

import pytest
from tests.lab.backups import DATA, DATA_INSIDE, REPOSITORY, REPOSITORY_HOST, SCHEDULER_TIMEOUT, WAL, until
from tests.lab.harness import DB

pytestmark = [pytest.mark.layout("backup"), pytest.mark.keeps_cluster]


def in_window(listing, target):
    parse = datetime.fromisoformat
    return any(
        parse(each["from"]) <= parse(target) <= parse(each["to"] or target) for each in listing["window"]
    )


def test_no_restore_passes_a_gap_in_the_archive(cluster):
    table, before_gap = cluster.create_table(1), cluster.now()
    cluster.insert(table, 2)
    cluster.switch_wal()
    cluster.insert(table, 3)
    lost = cluster.archive()
    cluster.recycle(lost, *DB)
    after_gap = cluster.now()
    cluster.archive()
    cluster.sh(REPOSITORY_HOST, f"rm {REPOSITORY}/archive/*/*/*/{lost}-*")

    for target in ("latest", after_gap):
        refusal = cluster.fails("restore", "--to", target, "--table", f"public.{table}")
        assert f"the WAL archive is missing segment {lost}" in refusal
    assert cluster.restored_rows(table, before_gap) == [1]

    cluster.back_up()
    listing = cluster.json("backup", "list")
    assert (lost, lost) in [(gap["first"], gap["last"]) for gap in listing["gaps"]]
    assert [in_window(listing, each) for each in (before_gap, after_gap, cluster.now())] == [
        True,
        False,
        True,
    ]
    assert lost in cluster.await_finding("backup-gap")["seen"]


def test_a_replica_catches_up_from_the_archive(cluster):
    table, primary, replica = cluster.create_table(1), cluster.leader(), cluster.replicas()[-1]
    identity = f"stat -c '%i %w' {DATA}/pgdata/PG_VERSION"
    before = cluster.sh(replica, identity)
    with cluster.stopped(replica, "patroni"):
        cluster.insert(table, 2)
        cluster.recycle(cluster.switch_wal(), primary)
        cluster.insert(table, 3)

    cluster.assert_rows_on_every_node(table, [1, 2, 3])
    assert cluster.sh(replica, identity) == before, "the replica was cloned again"


def test_a_conflicting_segment_is_critical_until_repaired(cluster):
    previous, table = cluster.archive(), cluster.create_table(1)
    current = cluster.sql("select pg_walfile_name(pg_current_wal_lsn())")
    push = f"pgbackrest --stanza=keybuzz-{cluster.identifier()} archive-push {DATA_INSIDE}/{current}"
    cluster.sh(
        cluster.leader(),
        f"cp -p {WAL}/{previous} {DATA}/{current} && docker exec pgbackrest {push} && rm {DATA}/{current}",
    )
    assert cluster.switch_wal() == current

    finding = cluster.await_finding("archive-conflict")
    assert finding["severity"] == "critical"
    assert "backup repair" in finding["remedy"]
    assert cluster.json("status")["status"] == "degraded"

    cluster.json("backup", "repair")
    cluster.insert(table, 2)
    cluster.archive()
    assert cluster.restored_rows(table, "latest") == [1, 2]
    until(lambda: "archive-conflict" not in cluster.findings(), SCHEDULER_TIMEOUT, "the finding to clear")
