"""Independent faults, injected together: what `status` and `diagnose` report, and how kbpg repairs them."""

import pytest
from tests.lab import faults
from tests.lab.faults import (
    PGDATA,
    assert_kept,
    await_findings,
    await_log,
    await_promotion,
    cut,
    primary_and_replicas,
    psql,
    repair,
    undone,
    write_row,
)
from tests.lab.faults_patroni import paused
from tests.lab.harness import PROXIES

ZERO_WAL = (
    f"cd {PGDATA}/pg_wal && for s in $(ls | grep -E '^[0-9A-F]{{24}}$'); do"
    " dd if=/dev/zero of=$s bs=1M count=16 conv=notrunc 2>/dev/null; done"
)
"""Overwrites every segment: no checkpoint record is left, as after a disk that lost its writes."""
SLOW_CLOCK = (
    'printf \'#!/bin/sh\\nexec /usr/bin/date -d "5 seconds ago" "$@"\\n\' > /usr/local/bin/date;'
    " chmod 755 /usr/local/bin/date"
)
FULL_DISK = (
    "mkdir -p /mnt/small && mount -t tmpfs -o size=16m tmpfs /mnt/small && cp -a /opt/keybuzz/. /mnt/small/"
    " && mount --bind /mnt/small /opt/keybuzz && fallocate -l 15m /mnt/small/core"
)
TAKEN_PORT = (
    "docker stop -t 1 haproxy && /usr/sbin/sshd -p 5432 -o PidFile=/run/taken.pid && docker start haproxy;"
    " sleep 1"
)


@pytest.mark.layout("raft")
@pytest.mark.keeps_cluster
def test_manual_changes_are_reverted_by_one_repair(cluster):
    primary = cluster.leader()
    write_row(cluster)
    psql(cluster, primary, "alter system set fsync = off; select pg_reload_conf()")
    faults.add_stale_raft_member(cluster, primary, 7001)
    faults.pooler(cluster, PROXIES[0], "PAUSE")
    expected = {
        (primary, "unsafe-setting"),
        ("cluster", "raft-ghost"),
        (PROXIES[0], "pgbouncer-paused"),
    }
    assert f"PgBouncer on {PROXIES[0]} is paused" in cluster.kbpg("status").out
    assert repair(cluster) >= expected
    assert psql(cluster, primary, "show fsync") == "on"
    assert cluster.one(PROXIES[0], 6432, "select 1") == 1
    assert_kept(cluster)


def test_a_broken_node_is_cloned_only_while_there_is_a_healthy_primary(cluster):
    """Until then, its data may be the most recent copy."""
    broken, *others = primary_and_replicas(cluster)
    write_row(cluster)
    assert "it is the primary" in cluster.kbpg("reinit", "--host", broken, "--yes").err
    cluster.sh(
        broken, f"docker kill patroni && install -o 999 -g 999 /dev/null {PGDATA}/old_copy && {ZERO_WAL}"
    )
    await_promotion(cluster, others)
    cluster.sh(broken, "docker start patroni")
    await_log(cluster, broken, "could not locate a valid checkpoint record")

    cluster.everywhere("docker stop -t 30 patroni", others)
    assert cluster.json("status", code=1)["status"] == "down"
    assert cluster.kbpg("reinit", "--host", broken, "--yes").code == 1
    assert "old_copy" in cluster.sh(broken, f"ls {PGDATA}")

    cluster.everywhere("docker start patroni", others)
    await_promotion(cluster, others)
    await_findings(cluster, {(broken, "replica-no-checkpoint")})
    assert (broken, "replica-no-checkpoint") in repair(cluster)
    assert "old_copy" not in cluster.sh(broken, f"ls {PGDATA}")
    assert_kept(cluster)


def test_faults_on_every_host_are_reported_together(cluster):
    primary, foreign, blocked = primary_and_replicas(cluster)
    md5_role = "set password_encryption = md5; create role old_app login password 'old'"
    psql(cluster, primary, f"{md5_role}; alter role kb_app password 'another'")
    psql(cluster, primary, "alter system set work_mem = '64MB'; select pg_reload_conf()")
    paused(cluster)
    another_identifier = r's/\("system_identifier": *"\)[0-9]*/\17000000000000000001/'
    cluster.sh(foreign, f"sed -i '{another_identifier}' /opt/keybuzz/kbpg/cluster.json")
    cluster.sh(foreign, SLOW_CLOCK)
    cluster.sh(
        blocked,
        "docker run -d --name stranger --network host -v /opt/keybuzz/postgres/data:/data --entrypoint sleep"
        " $(docker inspect -f '{{.Image}}' patroni) 600",
    )
    cluster.sh(PROXIES[0], cut(f"OUTPUT -p tcp -d {cluster.addresses[blocked]} --dport 8008"))
    cluster.sh(PROXIES[0], "chmod 0644 /opt/keybuzz/pgbouncer/userlist.txt")
    cluster.sh(
        PROXIES[0], "pkill -STOP -f '[s]upervise.sh'; pkill -STOP pgbouncer"
    )  # or it would be restarted
    cluster.sh(PROXIES[1], "docker rm -f pgbouncer")
    expected = {
        ("cluster", "scram-missing"),
        ("cluster", "role-password"),
        (primary, "setting-overridden"),
        ("cluster", "patroni-paused"),
        (foreign, "data-foreign"),
        (foreign, "clock-skew"),
        (blocked, "data-shared"),
        (blocked, "port-blocked"),
        (PROXIES[0], "secrets-readable"),
        (PROXIES[0], "pgbouncer-silent"),
        (PROXIES[1], "container-missing"),
        (PROXIES[1], "port-taken"),
        (PROXIES[1], "disk-full"),
    }
    with (
        undone(cluster, PROXIES[1], TAKEN_PORT, "kill $(cat /run/taken.pid)"),
        undone(cluster, PROXIES[1], FULL_DISK, "umount -l /opt/keybuzz /mnt/small"),
    ):
        await_findings(cluster, expected)
        assert f"PgBouncer on {PROXIES[0]}" in cluster.kbpg("status").out
