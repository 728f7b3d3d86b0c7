"""A former primary rejoins after pg_rewind, also when nothing writes on the new one."""

import os
import re
import subprocess

from tests.lab.faults import await_promotion, cut, primary_and_replicas, psql, role, undone

BACKGROUND_WRITER = "$(pgrep -f '[p]ostgres: keybuzz: background writer')"
RETAINED_MB = int(os.environ.get("KBPG_TEST_RETAINED_WAL_MB", "400"))
NEXT_SEGMENT = "select pg_logical_emit_message(true, '', ''); select pg_switch_wal();"


def lose_with_a_commit(cluster, former, replicas):
    """Return the new primary, which lacks that commit."""
    cluster.sh(former, cut("OUTPUT -p tcp --sport 5432"))
    psql(cluster, former, "set synchronous_commit = local; create table diverged ()")
    subprocess.run(["docker", "kill", f"kbpg-{former}"], check=True, capture_output=True)
    await_promotion(cluster, replicas)
    [primary] = (host for host in replicas if role(cluster, host) == "primary")
    return primary


def rejoin(cluster, former):
    """Return its log."""
    subprocess.run(["docker", "start", f"kbpg-{former}"], check=True, capture_output=True)
    cluster.await_streaming(60)
    cluster.until(lambda: cluster.rest(former)["state"] == "running", 30, "it accepts connections")
    log = cluster.sh(former, "docker logs patroni 2>&1")
    assert "pg_rewind exit code=0" in log
    assert psql(cluster, former, "select to_regclass('diverged')") == ""
    return log


def test_a_rewind_keeps_the_retained_wal_without_copying_it(cluster):
    former, *replicas = primary_and_replicas(cluster)
    cluster.json("config", "set", f"wal_keep_size={2 * RETAINED_MB}MB")
    oldest = psql(cluster, former, "select pg_walfile_name(pg_current_wal_insert_lsn())")
    for _ in range(RETAINED_MB // 80):
        psql(cluster, former, NEXT_SEGMENT * 5)
    psql(cluster, former, "create table common ()")
    primary = lose_with_a_commit(cluster, former, replicas)
    retained = int(psql(cluster, primary, "select sum(size)::bigint >> 20 from pg_ls_waldir()"))
    assert retained >= RETAINED_MB

    log = rejoin(cluster, former)
    print(f"the source retains {retained} MB", *re.findall(r".*(?:rewind|ready to accept).*", log), sep="\n")
    assert int(re.findall(r"need to copy (\d+) MB", log)[-1]) < 200
    assert oldest in psql(cluster, former, "select name from pg_ls_waldir()")


def test_a_rewound_node_starts_while_the_primary_is_idle(cluster):
    """After `archive_timeout`, an idle primary is at the start of an empty segment, and writes nothing more."""
    former, *replicas = primary_and_replicas(cluster)
    primary = lose_with_a_commit(cluster, former, replicas)
    psql(cluster, primary, "checkpoint")

    # After a manual switch, the background writer would log one more record
    with undone(cluster, primary, f"kill -STOP {BACKGROUND_WRITER}", f"kill -CONT {BACKGROUND_WRITER}"):
        psql(cluster, primary, "select pg_switch_wal()")
        rejoin(cluster, former)
