"""A cluster that an earlier version installed moves to etcd and back, while clients write through PgBouncer."""

from __future__ import annotations

import re
import statistics

import pytest
from tests.lab.conftest import DB, PROXIES, install_earlier_version, killed_on_exit
from tests.lab.layouts import empty_hosts, power, writing

pytestmark = [pytest.mark.lab, pytest.mark.faults, pytest.mark.timeout(1200)]

RUNS = 5
OTHER = {"raft": "etcd", "etcd": "raft"}


@pytest.fixture(scope="module")
def cluster(lab, tmp_path_factory):
    with empty_hosts(lab) as found:
        install_earlier_version(found.inventory, tmp_path_factory.mktemp("earlier"))
        yield found


def store_in_use(cluster):
    return "etcd" if "etcd3:" in cluster.sh(DB[0], "cat /opt/keybuzz/patroni/patroni.yml") else "raft"


def assert_migrated(cluster, store):
    members = cluster.json("consensus", "status")
    assert (members["store"], members["healthy"], store_in_use(cluster)) == (store, True, store)
    for host in DB:
        assert cluster.containers(host) == {"patroni", *["etcd"] * (store == "etcd")}


def interrupt_at(cluster, message, count=1):
    """Start a migration to the other store, kill kbpg when it has printed `message`, and return that store."""
    store = OTHER[store_in_use(cluster)]
    cluster.edit(consensus=store)
    with killed_on_exit(cluster.start("apply-all", "--yes")) as process:
        for _ in range(count):
            assert any(message in line for line in process.stderr), f"kbpg exited before: {message}"
    return store


def test_the_update_from_the_earlier_version_restarts_pgbouncer_as_planned(cluster):
    """Its clients have to reconnect, which the tests of the migration must not count."""
    changes = cluster.json("plan", code=3)["changes"]
    assert "restart" in {each["impact"] for each in changes if "pgbouncer" in each["resource"]}
    assert "downtime" not in {each["impact"] for each in changes}
    with writing(cluster, PROXIES, 4) as load:
        cluster.apply(timeout=900)
    print(f"\nupdate: {load.result}")


def test_other_changes_are_refused_until_the_migration(cluster):
    cluster.edit(consensus="etcd")
    for words in (("step", "02"), ("switchover", "--yes"), ("apply-all", "--yes", "--limit", DB[1])):
        refused = cluster.kbpg(*words)
        assert (refused.code, "set consensus: raft" in refused.err) == (1, True), refused.output
    assert "consensus-migration" in cluster.findings()
    assert cluster.json("status")["raft"]["store"] == "raft"
    planned = {each["resource"]: each["impact"] for each in cluster.json("plan", code=3)["changes"]}
    assert planned["consensus store"] == "switchover"


def migrate(cluster):
    """Move to the other store under load, and return it with the longest wait."""
    store = OTHER[store_in_use(cluster)]
    cluster.edit(consensus=store)
    with writing(cluster, PROXIES, 4) as load:
        ran = cluster.apply(timeout=900)
    print(f"\nto {store}: {load.result}; {ran.seconds:.0f} s")
    print(*(line for line in ran.err.splitlines() if "after PAUSE" in line), sep="\n")
    assert load.result.errors == ()
    assert_migrated(cluster, store)
    return store, load.result.worst


@pytest.mark.parametrize("store", ["etcd", "raft"])
def test_to_etcd_and_back(cluster, store):
    assert migrate(cluster)[0] == store


@pytest.mark.parametrize(
    ("message", "count"),
    [("restarting Patroni", 1), ("restarting Patroni", 2), ("switchover from", 1), ("restarting Patroni", 3)],
    ids=["first replica", "second replica", "switchover", "former primary"],
)
def test_a_killed_migration_is_resumed(cluster, message, count):
    with writing(cluster, PROXIES, 4) as load:
        store = interrupt_at(cluster, message, count)
        cluster.apply(timeout=600)
    print(f"\nto {store}: {load.result}")
    assert load.result.errors == ()
    assert_migrated(cluster, store)


def test_a_migration_that_is_killed_before_a_node_has_moved_can_be_abandoned(cluster):
    store = OTHER[interrupt_at(cluster, "copying Patroni's keys")]
    cluster.edit(consensus=store)
    cluster.apply()
    assert_migrated(cluster, store)


def test_a_replica_takes_over_if_the_primary_loses_power_while_kbpg_is_not_running(cluster):
    primary = cluster.leader()
    with writing(cluster, PROXIES, 4) as load:
        store = interrupt_at(cluster, "switchover from")
        power("kill", primary)
        try:
            load.keep_writing_for(2, deadline=90)
        finally:
            power("start", primary)
        cluster.until(lambda: cluster.kbpg("plan").code == 3, 90, "the host is back")
        cluster.apply(timeout=600)
    print(f"\nto {store}: {load.result}")
    assert cluster.leader() != primary
    assert_migrated(cluster, store)
    cluster.assert_healthy()


@pytest.mark.parametrize("role", ["replica", "primary"])
def test_a_migration_is_finished_without_a_lost_host(cluster, role):
    cluster.apply(timeout=600)
    cluster.await_streaming(60)
    primary = cluster.leader()
    lost = primary if role == "primary" else [name for name in DB if name != primary][-1]
    remaining = [name for name in DB if name != lost]
    with writing(cluster, PROXIES, 4) as load:
        store = interrupt_at(cluster, "restarting Patroni", 2)
        power("kill", lost)
        try:
            limit = re.search(r"--limit (\S+)", cluster.kbpg("apply-all", "--yes").err)[1]
            cluster.json("apply-all", "--limit", limit)
            load.keep_writing_for(1)
            assert [each["name"] for each in cluster.rest(remaining[0], "/cluster")["members"]] == remaining
        finally:
            power("start", lost)
        cluster.until(lambda: cluster.kbpg("plan").code == 3, 90, "the host is back")
        cluster.apply(timeout=600)
    print(f"\nto {store}: {load.result}")
    assert_migrated(cluster, store)


def test_clients_wait_as_for_a_switchover(cluster, speed_limit):
    runs = [migrate(cluster) for _ in range(2 * RUNS)]
    for store in OTHER:
        waits = [wait for each, wait in runs if each == store]
        print(f"to {store}: median {statistics.median(waits):.2f} s, worst {max(waits):.2f} s")
        speed_limit(statistics.median(waits), 2.0)
