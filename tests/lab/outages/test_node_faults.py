"""Faults of a single node that used to go unnoticed, or to need a person."""

import pytest
from tests.lab.faults import (
    PGDATA,
    await_findings,
    await_promotion,
    primary_and_replicas,
    psql,
    replica,
    undone,
)
from tests.lab.hints import Terminal
from tests.lab.load import writing

NODE_RESULTS = "/opt/keybuzz/postgres/data/.verified"


@pytest.mark.keeps_cluster
def test_a_volume_over_pg_wal_is_reported_until_it_is_unmounted(cluster):
    host = replica(cluster)
    peers = " ".join(cluster.addresses[name] for name in cluster.db if name != host)
    with undone(cluster, host, f"mount -t tmpfs volume {PGDATA}/pg_wal", f"umount {PGDATA}/pg_wal"):
        finding = await_findings(cluster, {(host, "data-hidden")})[host, "data-hidden"]
        assert f"on {host}, unmount the volume" in finding["remedy"]

        # What the node does every five minutes. The age of a result is in whole seconds.
        verify = f"python3 /etc/patroni/node.zip verify /etc/patroni {peers}"
        results = cluster.sh(host, f"sleep 1; docker exec patroni {verify}")
        assert "data\tok" in results
        cluster.sh(host, f"cat >{NODE_RESULTS} <<'END' && chown 999:999 {NODE_RESULTS}\n{results}END")
        status = cluster.json("status")
        assert (status["status"], status["promises"]["restart"]["outcome"]) == ("degraded", "failed")
    cluster.until(lambda: cluster.json("status")["status"] == "healthy", 30, "a healthy status", interval=1)


def test_a_plain_kill_of_the_primarys_postmaster_ends_in_a_failover(cluster):
    primary, *replicas = primary_and_replicas(cluster)
    with writing(cluster):
        cluster.sh(primary, f'docker exec patroni sh -c "kill $(head -n 1 {PGDATA}/postmaster.pid)"')
        await_promotion(cluster, replicas)
        cluster.await_streaming(90)
    assert "making it a fast one" in cluster.sh(primary, "docker logs patroni 2>&1")


def test_the_lines_after_zero_bytes_in_a_log_are_shown(cluster):
    host = replica(cluster)
    log = cluster.sh(host, "docker inspect --format '{{.LogPath}}' patroni").strip()

    def log_message(text):
        """Return its offset in the file."""
        psql(cluster, host, f"do $$ begin raise log 'damage-%', '{text}'; end $$")
        find = f"grep -abo -m 1 'damage-{text.split()[0]}' {log} | cut -d: -f1"
        cluster.until(lambda: cluster.sh(host, find), 10, f"the log has {text}")
        return int(cluster.sh(host, find))

    log_message("before")
    offset = log_message("lost")
    cluster.sh(host, f"dd if=/dev/zero of={log} bs=1 count=11 seek={offset} conv=notrunc")
    log_message("after <&>")

    terminal = Terminal(cluster)
    for selection in ("--since 10m", "-n 10"):
        terminal.run(f"kbpg logs --host {host} patroni {selection} --grep damage-")
        assert "damage-before" in terminal.output
        assert "damage-after <&>" in terminal.output
