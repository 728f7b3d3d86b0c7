"""`cluster.failsafe_mode`: whichever packets are lost with the quorum, two nodes never accept writes at once."""

from __future__ import annotations

import itertools
import threading
import time
from contextlib import contextmanager, suppress

import psycopg
import pytest
from tests.lab.conftest import DB, PROXIES
from tests.lab.layouts import empty_hosts, writing
from tests.lab.test_raft import ghost, tell

pytestmark = [pytest.mark.lab, pytest.mark.faults, pytest.mark.timeout(600)]

OUTAGE = 60
"""Seconds: six lifetimes of the leader lock."""
NO_QUORUM = "iptables -I INPUT ! -i lo -p tcp -m multiport --ports 7000,2379,2380 -j DROP"


@pytest.fixture(scope="module", params=["raft", "etcd"])
def cluster(lab, request):
    gateway = f"{lab.addresses[DB[0]].rpartition('.')[0]}.1"
    roles = [{"name": "kb_app", "direct_from": [gateway]}]
    with empty_hosts(lab, consensus=request.param, roles=roles) as found:
        found.set("cluster", failsafe_mode=True)
        found.apply(timeout=900)
        found.one(PROXIES[0], 5432, "select 1; create table attempts (node text)")
        yield found


@contextmanager
def writing_to_every_node(cluster):
    """Yield the acknowledged writes: start, end, node. They wait for no replica, which could hide a primary."""
    acknowledged, stop = [], threading.Event()

    def write(node):
        while not stop.wait(0.2):
            options = {"options": "-c synchronous_commit=local", "tcp_user_timeout": 3000}
            with suppress(psycopg.OperationalError), cluster.connect(node, 5432, **options) as connection:
                while not stop.wait(0.05):
                    with suppress(psycopg.errors.ReadOnlySqlTransaction):
                        started = time.monotonic()
                        connection.execute("insert into attempts values (%s)", (node,))
                        acknowledged.append((started, time.monotonic(), node))

    threads = [threading.Thread(target=write, args=(node,), daemon=True) for node in DB]
    for thread in threads:
        thread.start()
    try:
        cluster.until(lambda: acknowledged, 10, "the first write")
        yield acknowledged
    finally:
        stop.set()
        for thread in threads:
            thread.join(30)


def run_outage(cluster, inject):
    """Return the nodes that accepted writes, in order, and what the pooled clients saw."""
    cluster.await_streaming(120)
    primary = cluster.leader()
    replicas = [name for name in DB if name != primary]
    with writing(cluster, PROXIES, 4) as load, writing_to_every_node(cluster) as writes:
        try:
            inject(primary, replicas, ",".join(cluster.addresses[name] for name in replicas))
            time.sleep(OUTAGE)
        finally:
            cluster.everywhere("iptables -F; pkill -CONT -x patroni; true", DB)
        cluster.await_streaming(180)
        load.keep_writing_for(1, deadline=90)
    terms = [
        (node, list(each)) for node, each in itertools.groupby(sorted(writes), key=lambda write: write[2])
    ]
    gaps = [later[0][0] - earlier[-1][1] for (_, earlier), (_, later) in itertools.pairwise(terms)]
    print(
        f"\nwrites on {[node for node, _ in terms]}, gaps {[round(gap, 1) for gap in gaps]} s; {load.result}"
    )
    assert len(terms) <= 2, "the nodes took turns, so both were writable"
    assert all(gap > 0 for gap in gaps)
    return [node for node, _ in terms], load.result


@pytest.mark.parametrize("where", ["all", "primary"])
def test_writes_continue_while_patroni_reaches_all_nodes(cluster, where):
    def inject(primary, replicas, peers):
        cluster.everywhere(NO_QUORUM, DB if where == "all" else (primary,))

    started = cluster.started()
    nodes, seen = run_outage(cluster, inject)
    assert (len(nodes), seen.errors) == (1, ())
    assert cluster.started() == started, "the watchdog has restarted Patroni"


@pytest.mark.parametrize(
    "rules",
    [
        "iptables -I INPUT -s {peers} -j DROP; iptables -I OUTPUT -d {peers} -j DROP",
        "iptables -I INPUT -s {peers} -j DROP",
        NO_QUORUM + "; iptables -I OUTPUT -d {peers} -p tcp --dport 8008 -j DROP",
        NO_QUORUM + "; iptables -I INPUT -s {peers} -p tcp --dport 8008 -j DROP",
    ],
    ids=["full", "cannot receive", "cannot call Patroni", "cannot be called"],
)
def test_a_partitioned_primary_is_never_one_of_two(cluster, rules):
    run_outage(cluster, lambda primary, replicas, peers: cluster.sh(primary, rules.format(peers=peers)))


def test_a_replica_that_restarts_forgets_the_primary_but_is_not_promoted_beside_it(cluster):
    """The replicas have a quorum and no leader lock, and cannot ask the primary. It still reaches them."""

    def inject(primary, replicas, peers):
        cluster.sh(primary, f"{NO_QUORUM}; iptables -I INPUT -s {peers} -p tcp --dport 8008 -j DROP")
        time.sleep(15)
        cluster.everywhere("pkill -KILL -x patroni", tuple(replicas))

    run_outage(cluster, inject)


def test_the_watchdog_fences_a_patroni_that_hangs_in_failsafe_mode(cluster):
    def inject(primary, replicas, peers):
        cluster.sh(primary, NO_QUORUM)
        time.sleep(15)
        cluster.sh(primary, "pkill -STOP -x patroni")

    nodes, _ = run_outage(cluster, inject)
    assert len(nodes) == 2


def test_the_password_of_the_store_is_rotated(cluster):
    cluster.await_streaming(120)
    with writing(cluster, PROXIES, 4) as load:
        assert cluster.json("credentials", "rotate", "raft")["rotated"] == ["raft"]
    assert load.result.errors == ()


def test_a_quorum_that_is_lost_for_good_is_rebuilt_while_the_primary_serves(cluster):
    cluster.await_streaming(120)
    primary = cluster.leader()
    with writing(cluster, PROXIES, 4) as load:
        if cluster.json("consensus", "status")["store"] == "etcd":
            replicas = tuple(name for name in DB if name != primary)
            cluster.everywhere("docker rm -f etcd; rm -r /opt/keybuzz/postgres/etcd/data", replicas)
        else:
            for number in (197, 198, 199):
                tell(cluster, primary, "add", ghost(cluster, number))
        cluster.until(lambda: cluster.rest(primary).get("failsafe_mode_is_active"), 60, "failsafe mode")
        load.keep_writing_for(1)
        assert cluster.json("consensus", "rebuild")["healthy"]
        load.keep_writing_for(1, deadline=90)
    print(f"\n{load.result}")
    cluster.assert_healthy()
