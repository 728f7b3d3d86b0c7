"""The quorum is lost in the middle of another operation. The printed hints lead to one primary."""

import re

import pytest
from tests.lab.dead_ends.test_hardest_paths import replace_with_empty_server
from tests.lab.every_node import writing_directly
from tests.lab.faults import primary_and_replicas, psql
from tests.lab.harness import DB, PROXIES
from tests.lab.hints import Terminal
from tests.lab.layouts import power
from tests.lab.migration import version, writable_hosts
from tests.lab.snapshots import with_raft

from kbpg.drills.lab.images import ensure_base_images
from kbpg.services.layout import RAFT_VOTER

pytestmark = pytest.mark.postgresql_16

REBUILD = "kbpg consensus rebuild"
NEW_ORDER = "insert into orders default values returning id"


def test_the_store_is_rebuilt_during_a_migration_and_an_upgrade(bare):
    with_raft(bare)
    limits = {"wal_level": "logical", "max_wal_senders": 20, "max_replication_slots": 20}
    bare.set("postgresql", parameters=bare.settings.get("postgresql", {}).get("parameters", {}) | limits)
    bare.apply()
    terminal = Terminal(bare)
    with writing_directly(bare):
        rebuild_during_migration(bare, terminal)
    terminal.run("kbpg apply-all --yes", code=1)
    terminal.follow_in_shell(r"ssh .*restore\.json\.damaged.*")
    terminal.run("kbpg apply-all --yes")

    ensure_base_images(print, 18, bare.pgvector)
    bare.one(
        PROXIES[0], 5432, "select 1; drop table direct_rows; create table orders (id serial primary key)"
    )
    terminal.run("kbpg upgrade prepare --to 18 --yes")
    (follower,) = (host for host in DB if bare.rest(host)["server_version"] // 10000 == 18)
    last_order = rebuild_with_both_versions(bare, terminal, follower)
    take_over(bare, terminal, follower)
    assert bare.one(PROXIES[0], 6432, NEW_ORDER) > last_order
    finish = re.search(r"kbpg upgrade finish", terminal.output)[0]
    for host in set(DB) - {follower}:
        replace_with_empty_server(bare, host)
    terminal.follow("kbpg step 01")
    terminal.run(f"{finish} --yes")
    bare.await_streaming(90)


def rebuild_during_migration(cluster, terminal):
    """One replica has moved. A damaged state file of a restore is in the way too."""
    primary, *replicas = primary_and_replicas(cluster)
    cluster.edit(consensus="etcd")
    cluster.interrupt("consensus-migration.next-node:2", "apply-all", "--yes")
    cluster.everywhere(f"docker kill patroni etcd {RAFT_VOTER}; true", replicas)
    cluster.sh(primary, "echo '{' > /opt/keybuzz/kbpg/restore.json")
    terminal.run(f"{REBUILD} --yes", code=1)
    assert "restore.json is damaged" in terminal.output
    terminal.add("--ignore-unfinished")


def rebuild_with_both_versions(cluster, terminal, follower):
    """Return an order that the new version has received afterwards."""
    cluster.everywhere("docker kill etcd", DB)
    cluster.sh(follower, "docker kill patroni; docker start patroni")
    terminal.run(f"{REBUILD} --yes")
    cluster.until(lambda: list(writable_hosts(cluster).values()) == [16], 60, "one open primary")
    order = cluster.one(PROXIES[0], 6432, NEW_ORDER)
    query = "select 'received' from orders"
    cluster.until(lambda: "received" in psql(cluster, follower, query, "keybuzz"), 60, "the replicated row")
    return order


def take_over(cluster, terminal, follower):
    for host in set(DB) - {follower}:
        power("kill", host)
    terminal.run(f"{REBUILD} --yes", code=1)
    assert "possible data loss: PostgreSQL 18 lacks" in terminal.output
    terminal.add("--ignore-unfinished", code=1)
    terminal.add(r"--without \S+ --without \S+")
    assert version(cluster) == 18
