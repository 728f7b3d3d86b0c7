"""In a pause, nothing demotes a primary or elects one. What `resume` and `failover` may do then."""

import pytest
from tests.fakes.outage_hosts import EMPTY, UNMOUNTED, OutageHosts
from tests.fakes.small_cluster import DATABASES

from kbpg.cluster.outage.permit import Promote, authorize
from kbpg.cluster.outage.state import WalPosition
from kbpg.cluster.outage.verdict import decide, describe_nodes
from kbpg.common.errors import Refused
from kbpg.health.finding import Action, Repair
from kbpg.health.repair import RepairContext, perform_repair
from kbpg.operations import failover

ALL_CONFIRM = ("db-1 db-2 db-3", 1, "db-2", "db-3")
COMMITTED_ALONE = ("db-1", 0, "db-2", "db-3")


@pytest.fixture
def cluster(monkeypatch):
    fake = OutageHosts()
    for name in DATABASES:
        fake.set_status(name, paused=True)
    monkeypatch.setattr(failover, "read_wal_positions", lambda _: fake.positions)
    return fake


def refusal(cluster):
    try:
        failover.require_may_resume(cluster.runtime())
    except Refused as error:
        return error.message.removeprefix("cannot resume: ")
    return None


def advice(cluster):
    return decide(cluster.read()).advice("kbpg")


def test_resume_is_advised_if_the_replicas_have_every_commit(cluster):
    cluster.stop_patroni("db-1")
    cluster.set_positions({"db-1": UNMOUNTED})
    cluster.report_sync(*ALL_CONFIRM)
    assert (advice(cluster), refusal(cluster)) == ("kbpg resume", None)


@pytest.mark.parametrize("sync", [COMMITTED_ALONE, ("", 0)], ids=["committed alone", "no sync key"])
def test_resume_is_neither_advised_nor_allowed_if_a_failover_needs_consent(cluster, sync):
    cluster.disconnect("db-1")
    cluster.report_sync(*sync)
    assert refusal(cluster) == "db-1 may have commits that the other nodes lack"
    assert advice(cluster) == (
        "bring db-1 back; as a last resort, power db-1 off, and give up the commits that only db-1 may have: "
        "kbpg failover --to db-2 --accept-loss"
    )


def test_a_stopped_node_with_more_wal_needs_an_election_that_waits_for_it(cluster):
    cluster.stop_patroni("db-1")
    cluster.set_positions({"db-1": WalPosition(4, 600, "7")})
    assert refusal(cluster) == "db-1 may have commits that the other nodes lack"
    assert advice(cluster).startswith("start PostgreSQL on db-1 by hand")
    cluster.report_sync(*COMMITTED_ALONE)
    assert (advice(cluster), refusal(cluster)) == ("kbpg resume", None)


def test_nodes_that_patroni_has_not_started_need_a_resume(cluster):
    for name in DATABASES:
        cluster.set_status(name, state="stopped")
    assert (advice(cluster), refusal(cluster)) == ("kbpg resume", None)


def test_a_pause_without_a_running_node_is_no_dead_end(cluster):
    cluster.disconnect("db-1")
    for name in ("db-2", "db-3"):
        cluster.set_status(name, state="stopped")
    assert refusal(cluster) == "db-1 may have commits that the other nodes lack"
    assert advice(cluster).endswith("kbpg resume --accept-loss")
    assert failover.require_may_resume(cluster.runtime(), DATABASES).at_risk == ("db-1",)


def test_a_primary_that_only_the_proxies_reach_prevents_both(cluster):
    cluster.disconnect("db-1")
    cluster.report_sync(*ALL_CONFIRM)
    cluster.report_up("px-2", "db-1", backend="primary")
    assert refusal(cluster).startswith("HAProxy on px-2 reports db-1 as up")
    assert authorize(cluster.read(), Promote("db-2"), DATABASES).cause == refusal(cluster)


def test_so_does_one_that_has_lost_the_lock(cluster):
    cluster.disconnect("db-1")
    cluster.report_sync(*ALL_CONFIRM)
    cluster.report_down("px-2", "db-1", "L7STS Service Unavailable")
    assert refusal(cluster).startswith("db-1 answers HAProxy's health checks")
    assert authorize(cluster.read(), Promote("db-2"), DATABASES).cause == refusal(cluster)
    assert "power it off" in advice(cluster)


def test_a_host_that_nothing_reaches_may_still_be_the_primary(cluster):
    cluster.disconnect("db-1")
    cluster.report_sync(*ALL_CONFIRM)
    assert refusal(cluster) == "db-1 may have commits that the other nodes lack"
    assert "power db-1 off" in advice(cluster)
    assert describe_nodes(cluster.read())[-1].startswith("db-1 may be running as a primary")
    assert authorize(cluster.read(), Promote("db-2"), ["db-1"]).node == "db-2"
    for name in ("db-2", "db-3"):
        cluster.set_status(name, paused=False)
    assert advice(cluster) == "kbpg failover --to db-2 --yes"


def test_a_primary_whose_patroni_hangs_would_get_a_rival(cluster):
    cluster.hang_patroni("db-1")
    cluster.accept_writes("db-1")
    assert refusal(cluster) == "db-1 accepts writes, but its Patroni is not responding"


def test_the_repair_needs_the_same_permit(cluster):
    cluster.disconnect("db-1")
    resume = Repair(Action.RESUME_PATRONI, "cluster", "resume")
    with pytest.raises(Refused, match="db-1 may have commits"):
        perform_repair(RepairContext(cluster.runtime(), None, ()), resume)


@pytest.mark.parametrize(
    ("on_disk", "message"),
    [
        (WalPosition(4, 400, "7"), None),
        (WalPosition(5, 400, "7"), "db-1 may have commits that db-2 lacks"),
        (EMPTY, "db-1 may have commits that db-2 lacks"),
    ],
)
def test_a_primary_that_no_replica_follows_may_have_been_replaced(cluster, on_disk, message):
    cluster.set_status("db-2", role="primary")
    cluster.stop_patroni("db-1")
    cluster.set_positions({"db-1": on_disk})
    assert refusal(cluster) == message


def test_with_a_primary_that_a_majority_follows_only_a_rival_prevents_the_resume(cluster):
    cluster.set_status("db-2", role="primary")
    cluster.stream("db-3", str(cluster.context.inventory.host("db-2").address))
    cluster.disconnect("db-1", "px-2")
    cluster.report_up("px-1", "db-1")
    assert refusal(cluster) is None
    cluster.report_up("px-1", "db-1", backend="primary")
    assert refusal(cluster).startswith("HAProxy on px-1 reports db-1 as up")


@pytest.mark.parametrize(
    ("rival", "message"),
    [
        ({"role": "primary"}, "db-2 and db-3 are primaries"),
        ({"timeline": 5}, "db-3 may have commits that db-2 lacks"),
    ],
)
def test_a_resume_must_not_rewind_a_rival(cluster, rival, message):
    cluster.set_status("db-2", role="primary")
    cluster.set_status("db-3", **rival)
    cluster.set_positions({"db-3": WalPosition(rival.get("timeline", 4), 500, "7")})
    assert refusal(cluster) == message
