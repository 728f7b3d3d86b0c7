"""A former primary rejoins by itself, although pg_rewind lacks WAL, disk space or its source."""

from contextlib import contextmanager

import pytest
from tests.lab import stalls
from tests.lab.faults import (
    PGDATA,
    assert_kept,
    await_promotion,
    cut,
    primary_and_replicas,
    psql,
    role,
    undone,
    write_row,
)

SUSPEND_REWIND = """
docker exec patroni sh -c 'until grep -qs "kB (" /run/postgresql/pg_rewind.log; do sleep 0.01; done'
pkill -STOP -x pg_rewind
"""


def write_segments(cluster, host, count):
    psql(
        cluster,
        host,
        "insert into public.kept values (1); delete from public.kept where n = 1; select pg_switch_wal();"
        * count,
        "keybuzz",
    )


def log(cluster, host):
    return cluster.sh(host, "docker logs patroni 2>&1")


def await_message(cluster, host, message):
    cluster.until(lambda: message in log(cluster, host), 90, f"{host} logs: {message}", interval=1)


def await_new_primary(cluster, replicas):
    await_promotion(cluster, replicas)
    return next(host for host in replicas if role(cluster, host) == "primary")


def blocked(cluster, host, ports):
    script = cut(
        *(f"{way} -p tcp -m multiport --ports {ports}" for way in ("INPUT ! -i lo", "OUTPUT ! -o lo"))
    )
    return undone(cluster, host, script, script.replace("iptables -I", "iptables -D"))


@contextmanager
def isolated(cluster, host):
    """A checkpoint that no replica receives recycles WAL, whether or not the demotion writes another."""
    with blocked(cluster, host, "5432"):
        psql(cluster, host, "checkpoint")
        with blocked(cluster, host, "7000,2379,2380,8008"):
            yield


def assert_rewound(cluster, host):
    await_message(cluster, host, "pg_rewind exit code=0")
    cluster.until(lambda: cluster.rest(host)["state"] == "running", 90, "it accepts connections")
    assert_kept(cluster)
    assert "Removing data directory" not in log(cluster, host)


def test_it_rewinds_without_backups_long_after_the_last_checkpoint(cluster):
    former, *replicas = primary_and_replicas(cluster)
    write_row(cluster)
    psql(cluster, former, "checkpoint")
    write_segments(cluster, former, 24)
    with isolated(cluster, former):
        await_new_primary(cluster, replicas)
    assert_rewound(cluster, former)


@pytest.mark.layout("backup")
def test_it_rewinds_with_wal_from_the_archive(cluster):
    former, *replicas = primary_and_replicas(cluster)
    write_row(cluster)
    psql(cluster, former, "alter system set max_wal_size = '1GB'; select pg_reload_conf(); checkpoint")
    needed = psql(cluster, former, "select redo_wal_file from pg_control_checkpoint()")
    write_segments(cluster, former, 24)
    waiting = "select count(*) from pg_ls_archive_statusdir() where name like '%.ready'"
    cluster.until(lambda: psql(cluster, former, waiting) == "0", 90, "all WAL is archived")
    with isolated(cluster, former):
        assert needed not in cluster.sh(former, f"ls {PGDATA}/pg_wal")
        await_new_primary(cluster, replicas)
    assert_rewound(cluster, former)


def test_it_is_cloned_if_the_source_fails_during_the_copy(cluster):
    former, *replicas = primary_and_replicas(cluster)
    write_row(cluster)
    with isolated(cluster, former):
        cluster.sh(former, "docker kill patroni")
        source = await_new_primary(cluster, replicas)  # until then, the kernel would still deliver its WAL
    write_segments(cluster, source, 20)
    cluster.sh(former, f"docker start patroni\n{SUSPEND_REWIND}", timeout=120)
    with undone(cluster, source, "docker kill patroni", "docker start patroni"):
        cluster.sh(former, "pkill -CONT -x pg_rewind")
        await_message(cluster, former, "pg_rewind exit code=1")
    await_message(cluster, former, "bootstrapped from")
    cluster.await_streaming(120)
    assert_kept(cluster)
    until_cloned = (
        log(cluster, former).partition("pg_rewind exit code=1")[2].partition("bootstrapped from")[0]
    )
    assert "postmaster pid=" not in until_cloned


def test_after_a_full_disk_the_rewind_waits_until_it_fits(cluster):
    primary, small, other = primary_and_replicas(cluster)
    write_row(cluster)
    stalls.move_to_small_disk(cluster, small, 400)
    ran = cluster.kbpg("switchover", "--to", small)
    assert ran.code == 0, ran.output
    cluster.await_streaming(60)
    filler = f"{stalls.DATA}/filler"
    with undone(cluster, small, f"cat /dev/zero > {filler} || true", f"rm {filler}"):
        write_segments(cluster, await_new_primary(cluster, [primary, other]), 8)
        cluster.sh(small, f"truncate --size=-48M {filler}")
        await_message(cluster, small, "Can not run pg_rewind: No space left on device")
        assert "pg_rewind exit code" not in log(cluster, small)
    assert_rewound(cluster, small)
