"""One cluster grows and shrinks by edits of its inventory, while clients write to its virtual IP address."""

from __future__ import annotations

import pytest
from tests.lab.conftest import HOSTS
from tests.lab.layouts import BACKUP, VIRTUAL, empty_hosts, power, writing

from kbpg.lab.images import ensure_base_images

pytestmark = [pytest.mark.lab, pytest.mark.faults, pytest.mark.timeout(1200)]

A, B, C, D, E = HOSTS
DATA = "/opt/keybuzz/postgres/data/pgdata/PG_VERSION"


@pytest.fixture(scope="module")
def cluster(lab):
    """Health checks every second: at twice that rate, those of three proxies on five nodes take two cores."""
    sections = {"ports": {"postgresql": 5434}, "backup": BACKUP, "failover": "balanced"}
    with empty_hosts(lab, **sections) as found:
        found.list_hosts([A], [A])
        found.use_virtual_ip()
        found.set("prepare", firewall="managed")
        found.set("postgresql", parameters={"wal_level": "logical"})
        found.apply(timeout=900)
        yield found


def change_layout(cluster, db, proxies):
    """Apply the layout under load, and return the plan and what the clients saw."""
    cluster.list_hosts(db, proxies)
    plan = cluster.json("plan", code=3)
    with writing(cluster, [VIRTUAL], 2) as load:  # five nodes and three proxies leave little CPU time
        seconds = cluster.apply(timeout=900).seconds
    print(
        f"\n{len(db)} db hosts, {len(proxies)} proxies: plan {plan['impact']}; {load.result}; {seconds:.0f} s"
    )
    cluster.assert_healthy()
    members = cluster.json("raft", "status")
    assert (members["healthy"], members["ghosts"]) == (True, {})
    slots = cluster.one(VIRTUAL, 5432, "select array(select slot_name::text from pg_replication_slots)")
    assert set(slots) <= {name.replace("-", "_") for name in db}
    return plan, load.result


def removals(plan):
    return {each["place"]: each["impact"] for each in plan["changes"] if each["resource"] == "removed host"}


def make_primary(cluster, host):
    if cluster.leader() != host:
        cluster.json("switchover", "--to", host)
    cluster.await_streaming(60)


def test_one_host_grows_to_three_combined_hosts(cluster):
    _, seen = change_layout(cluster, [A, B, C], [A, B, C])
    assert seen.errors == ()
    assert cluster.holders() == [A]
    validated = cluster.kbpg("validate")
    assert validated.code == 0, validated.output


def test_restore_and_upgrade_on_combined_hosts(cluster):
    ensure_base_images(print, 17)
    with writing(cluster, [VIRTUAL]) as load:
        assert cluster.json("upgrade", "--to", "17")["serving"] == 17
        assert cluster.json("status")["status"] == "healthy"
        assert cluster.json("upgrade", "--undo")["serving"] == 16
    assert load.result.errors == ()
    cluster.await_streaming(60)
    target = cluster.one(VIRTUAL, 6432, "select clock_timestamp()").isoformat()
    cluster.one(VIRTUAL, 6432, "select 1; create table later ()")
    assert cluster.json("restore", "--to", target)["problems"] == {}
    assert cluster.one(VIRTUAL, 6432, "select to_regclass('later')") is None
    cluster.json("restore", "--discard")
    cluster.assert_healthy()


def test_three_grow_to_five(cluster):
    _, seen = change_layout(cluster, HOSTS, [A, B, C])
    assert seen.errors == ()


def test_the_primary_and_a_dead_host_are_removed(cluster):
    make_primary(cluster, D)
    power("kill", E)
    plan, seen = change_layout(cluster, [A, B, C], [A, B, C])
    assert removals(plan) == {D: "switchover", E: "none"}
    assert "there is no primary" not in str(plan)
    assert seen.errors == ()
    assert cluster.containers(D) == set()
    assert cluster.sh(D, f"cat {DATA}; ls /opt/keybuzz").split() == ["16", "kbpg", "postgres"]
    assert cluster.addresses[D] not in cluster.sh(A, "cat /opt/keybuzz/haproxy/haproxy.cfg")


def test_a_removed_host_that_returns_is_harmless(cluster):
    cluster.set("prepare", firewall="off")  # it would keep the host out
    cluster.apply()
    power("start", E)
    log = "docker logs --tail 5 patroni 2>&1"
    cluster.until(lambda: "not joining" in cluster.sh(E, log, check=False), 90, "the host stays out of Raft")
    cluster.assert_healthy()


def test_a_live_majority_is_not_replaced_at_once(cluster):
    before = cluster.started()
    cluster.list_hosts([A, D, E], [A])
    refused = cluster.kbpg("apply-all", "--yes")
    cluster.list_hosts([A, B, C], [A, B, C])
    assert refused.code == 1, refused.output
    assert "only 1 of the 3 db hosts" in refused.err
    assert cluster.started() == before


def test_hosts_lose_one_of_their_roles(cluster):
    """C stays as a proxy only, B as a db host only, and D returns with its old data."""
    make_primary(cluster, A)
    plan, _ = change_layout(cluster, [A, B, D], [A, C])
    assert removals(plan) == {B: "restart", C: "restart"}
    assert cluster.containers(B) == {"patroni", "pgbackrest"}
    assert cluster.containers(C) == {"haproxy", "pgbouncer", "keepalived"}
    assert cluster.sh(C, f"cat {DATA}").strip() == "16"


def test_three_shrink_to_one(cluster):
    make_primary(cluster, B)
    plan, _ = change_layout(cluster, [A], [A])
    assert removals(plan) == {B: "switchover", C: "restart", D: "restart"}
    assert cluster.holders(HOSTS) == [A]
    assert not any(map(cluster.containers, (B, C, D)))
