"""How long clients wait after faults and during a migration. These tests print numbers of docs/benchmarks.md."""

from statistics import median

import pytest
from tests.lab.faults import NO_QUORUM
from tests.lab.harness import DB, PROXIES
from tests.lab.load import writing
from tests.lab.virtual_ip import await_ready, move_address

pytestmark = pytest.mark.benchmark

RUNS = 5


def report(name, seconds):
    print(f"\n{name}: median {median(seconds):.2f} s, worst {max(seconds):.2f} s")


@pytest.mark.parametrize("name", ["leader-poweroff", "leader-partition"])
def test_failover(cluster, name):
    drills = cluster.json("drill", name, "--times", str(RUNS))["drills"]
    waits = [drill["figures"]["pooled"]["rto"] for drill in drills]
    report(name, waits)
    assert median(waits) <= 23.5
    assert median(waits) == pytest.approx(drills[0]["predicted"]["usual"], abs=1.0)


def test_promotion_during_a_bulk_load(cluster):
    drills = cluster.json("drill", "load-poweroff", "--times", str(RUNS))["drills"]
    seconds = [
        event["at"] - drill["fault_at"]
        for drill in drills
        for event in drill["events"]
        if event["kind"] == "promoted"
    ]
    report("load-poweroff", seconds)
    assert max(seconds) <= drills[0]["predicted"]["high"]


@pytest.mark.parametrize("fault", ["power", "haproxy", "pgbouncer", "route"])
def test_virtual_ip(cluster, fault):
    cluster.use_virtual_ip()
    cluster.allow_connections()
    cluster.apply()
    await_ready(cluster)
    seconds = [move_address(cluster, fault) for _ in range(RUNS)]
    report(fault, seconds)
    assert median(seconds) < 2.0


@pytest.mark.layout("raft")
def test_consensus_migration(cluster):
    waits = {"etcd": [], "raft": []}
    for store in [*waits] * RUNS:
        cluster.edit(consensus=store)
        with writing(cluster, PROXIES, 4) as load:
            cluster.apply()
        assert load.seen().errors == ()
        waits[store].append(load.seen().worst)
    for store, seconds in waits.items():
        report(f"to {store}", seconds)


@pytest.mark.layout("etcd")
@pytest.mark.parametrize("isolated", ["all", "primary"])
def test_failsafe_mode(cluster, isolated):
    with writing(cluster, PROXIES, 4) as load:
        cluster.everywhere(NO_QUORUM, DB if isolated == "all" else (cluster.leader(),))
        load.keep_writing_for(60)
    print(f"\n{load.seen()}")
    assert load.seen().errors == ()
