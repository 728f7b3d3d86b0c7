"""One server that is db host, proxy, repository host and monitoring server."""

from __future__ import annotations

import pytest
from tests.lab.conftest import HOSTS
from tests.lab.layouts import BACKUP, empty_hosts, writing

from kbpg.lab.images import ensure_base_images

pytestmark = [pytest.mark.lab, pytest.mark.timeout(1200)]

ONLY = HOSTS[0]


@pytest.fixture(scope="module")
def single(lab):
    ensure_base_images(print, 17)
    backup = {**BACKUP, "stream_wal": True}
    with empty_hosts(lab, ports={"postgresql": 5434}, backup=backup, monitoring={"server": ONLY}) as cluster:
        cluster.list_hosts([ONLY], [ONLY])
        cluster.set("prepare", firewall="managed")
        cluster.apply(timeout=900)
        cluster.until(lambda: cluster.json("backup", "list")["backups"], 120, "the first backup")
        yield cluster


def numbers(cluster, table="public.notes"):
    return cluster.one(ONLY, 6432, f"select array_agg(n order by n) from {table}")  # noqa: S608


def insert(cluster, number):
    return cluster.one(ONLY, 6432, f"insert into public.notes values ({number}) returning clock_timestamp()")  # noqa: S608


def test_it_is_healthy_and_says_that_it_has_no_failover(single):
    single.assert_healthy()
    assert f"healthy: primary {ONLY}, no replica, no failover" in single.kbpg("status").out
    assert {"no-failover", "backup-same-host"} <= single.findings().keys()
    assert (
        single.one(ONLY, 6432, "select 1", dbname="keybuzz_ro", sslmode="verify-full", sslrootcert=single.ca)
        == 1
    )
    validated = single.kbpg("validate")
    assert validated.code == 0, validated.output


@pytest.mark.parametrize(
    "change",
    [{"parameters": {"max_locks_per_transaction": 128}}, {"mounts": ["/srv/single"]}],
    ids=["setting", "container"],
)
def test_a_restart_is_announced_as_downtime_and_pooled_clients_only_wait(single, change):
    single.sh(ONLY, "install -d -o 999 -g 999 /srv/single")
    single.set("postgresql", **change)
    assert single.json("plan", code=3)["impact"] == "downtime"
    with writing(single, [ONLY]) as load:
        single.apply()
    print(f"\n{load.result}")
    assert load.result.errors == ()
    single.assert_healthy()


def test_restore_undo_and_discard(single):
    single.one(ONLY, 6432, "select 1; create table public.notes (n int)")
    insert(single, 1)
    target = single.one(ONLY, 6432, "select clock_timestamp()").isoformat()
    insert(single, 2)

    schema = single.json("restore", "--to", target, "--table", "public.notes")["schema"]
    assert numbers(single, f"{schema}.notes") == [1]

    done = single.json("restore", "--to", target)
    print(f"\nrestore: {done['waited']}")
    assert (done["problems"], numbers(single)) == ({}, [1])
    insert(single, 3)
    assert single.json("restore", "--undo")["problems"] == {}
    assert numbers(single) == [1, 2]
    single.json("restore", "--discard")
    assert single.sh(ONLY, "ls /opt/keybuzz/postgres/data").split() == ["pgdata"]
    single.json("backup")
    single.assert_healthy()


def test_upgrade_in_place_undo_and_finish(single):
    refused = single.kbpg("upgrade", "--to", "17", "--yes")
    assert (refused.code, "add --in-place" in refused.err) == (1, True), refused.output
    before = numbers(single)

    def major():
        return int(single.one(ONLY, 6432, "show server_version_num")) // 10000

    print("\nupgrade:", single.json("upgrade", "--to", "17", "--in-place")["waited"])
    assert (major(), numbers(single)) == (17, before)
    insert(single, 4)
    single.json("upgrade", "--undo")
    assert (major(), numbers(single)) == (16, before)
    assert "pgdata.undone-" in single.sh(ONLY, "ls /opt/keybuzz/postgres/data")
    single.assert_healthy()

    single.json("upgrade", "--to", "17", "--in-place")
    single.json("upgrade", "--finish")
    assert (major(), numbers(single)) == (17, before)
    assert "pgdata.previous" not in single.sh(ONLY, "ls /opt/keybuzz/postgres/data")
    single.apply()
    single.assert_healthy()


def test_rotation_reboot_and_destroy_keep_the_data(single):
    before = numbers(single)
    single.json("credentials", "rotate", "app", "superuser", "pgbouncer")
    single.json("credentials", "rotate", "raft")
    single.json("reboot")
    assert numbers(single) == before
    single.json("destroy", "--keep-images")
    assert single.containers(ONLY) == set()
    single.apply()
    assert numbers(single) == before
