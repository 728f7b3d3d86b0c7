"""A former primary rejoins after pg_rewind, also when nothing writes on the new one."""

import subprocess

from tests.lab.faults import await_promotion, cut, primary_and_replicas, psql, role, undone

BACKGROUND_WRITER = "$(pgrep -f '[p]ostgres: keybuzz: background writer')"


def test_a_rewound_node_starts_while_the_primary_is_idle(cluster):
    """After `archive_timeout`, an idle primary is at the start of an empty segment, and writes nothing more."""
    former, *replicas = primary_and_replicas(cluster)
    cluster.sh(former, cut("OUTPUT -p tcp --sport 5432"))
    psql(cluster, former, "set synchronous_commit = local; create table diverged ()")
    subprocess.run(["docker", "kill", f"kbpg-{former}"], check=True, capture_output=True)
    await_promotion(cluster, replicas)
    [primary] = (host for host in replicas if role(cluster, host) == "primary")
    psql(cluster, primary, "checkpoint")

    # After a manual switch, the background writer would log one more record
    with undone(cluster, primary, f"kill -STOP {BACKGROUND_WRITER}", f"kill -CONT {BACKGROUND_WRITER}"):
        psql(cluster, primary, "select pg_switch_wal()")
        subprocess.run(["docker", "start", f"kbpg-{former}"], check=True, capture_output=True)
        cluster.await_streaming(60)
        cluster.until(lambda: cluster.rest(former)["state"] == "running", 30, "it accepts connections")
    assert "pg_rewind exit code=0" in cluster.sh(former, "docker logs patroni 2>&1")
    assert psql(cluster, former, "select to_regclass('diverged')") == ""
