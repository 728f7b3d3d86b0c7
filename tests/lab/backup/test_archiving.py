"""The WAL archive is complete, or its gaps and conflicts are reported."""

from datetime import datetime

import pytest
from tests.lab.backups import DATA, DATA_INSIDE, REPOSITORY, REPOSITORY_HOST, SCHEDULER_TIMEOUT, WAL, until
from tests.lab.harness import DB

pytestmark = [pytest.mark.layout("backup"), pytest.mark.keeps_cluster]

KILL_POSTMASTER = """docker exec patroni sh -c 'kill -KILL $(head -1 "$PGDATA/postmaster.pid")'"""


def alter_system(change):
    commands = f"-c 'alter system {change}' -c 'select pg_reload_conf()'"
    return f"docker exec -u 999 patroni psql -X -U kb_admin -d postgres {commands}"


def await_synchronous_standby(cluster, name):
    def is_synchronous():
        members = cluster.rest(name, "/cluster")["members"]
        return any(
            each["name"] == name
            and each["role"] in ("sync_standby", "quorum_standby")
            and each["state"] == "streaming"
            for each in members
        )

    until(is_synchronous, 120, f"{name} to be a synchronous standby")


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


def test_a_replica_catches_up_after_two_failovers_in_one_segment(cluster):
    table = cluster.create_table(1)
    other, replica = cluster.replicas()
    survivors = (cluster.leader(), other)
    identity = f"stat -c '%i %w' {DATA}/pgdata/PG_VERSION"
    before = cluster.sh(replica, identity)
    no_switches = cluster.fault(
        alter_system("set archive_timeout = 0"), alter_system("reset archive_timeout"), *survivors
    )
    with cluster.stopped(replica, "patroni"), no_switches:
        segment = cluster.switch_wal()
        for primary, successor in (survivors, reversed(survivors)):
            await_synchronous_standby(cluster, successor)
            cluster.sh(primary, KILL_POSTMASTER)
            cluster.await_primary(other_than=primary)
        cluster.insert(table, 2)
        last = cluster.switch_wal()
        timeline = int(last[:8], 16)
        assert timeline == int(segment[:8], 16) + 2
        assert cluster.exists(survivors[0], f"{WAL}/{timeline - 1:08X}{last[8:]}.partial")

    cluster.assert_rows_on_every_node(table, [1, 2])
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
