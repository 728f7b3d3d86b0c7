"""What `kbpg failover fence` requires before it kills the primary."""

from dataclasses import replace

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.health_scenario import Scenario
from tests.fakes.outage_hosts import REPLICA, OutageHosts
from tests.fakes.small_cluster import DATABASES

from kbpg.cluster.outage.permit import Permit
from kbpg.cluster.outage.state import WalPosition
from kbpg.common.errors import Refused
from kbpg.engine.model import CLUSTER, Runtime
from kbpg.operations import failover, fence
from kbpg.operations.fence import FencePlan, plan_fencing, request_fencing
from kbpg.services.patroni import ProbeReport

pytestmark = pytest.mark.external

SYNC = "quorum_standby"


def runtime(roles=("leader", SYNC, SYNC), down=(), **status):
    scenario = Scenario()
    for name in scenario.context.db_names:
        view = zip(scenario.get(name, scenario.members_fact), roles, strict=True)
        scenario.report(name, scenario.members_fact, [replace(member, role=role) for member, role in view])
        scenario.change(name, scenario.ask.node, **status)
    for name in down:
        scenario.silence(name, scenario.ask.node)
    return Runtime(
        CLUSTER,
        {name: FakeHost(name) for name in scenario.context.db_names},
        FakeHost("controller"),
        scenario.context,
        scenario.snapshot().facts,
        lambda _: None,
        print,
    )


@pytest.mark.parametrize("paused", [False, True])
def test_the_primary_need_not_respond(paused):
    assert plan_fencing(runtime(down=["db-1"], paused=paused)) == FencePlan(
        "db-1", ("db-2", "db-3"), (), paused
    )


@pytest.mark.parametrize(
    ("state", "at_risk"),
    [
        ({"down": ["db-3"]}, ("db-1", "db-3")),
        ({"down": ["db-3"], "roles": ("leader", SYNC, "replica")}, ()),
        ({"roles": ("leader", "replica", "replica")}, ("db-1",)),
    ],
)
def test_possible_loss_is_named(state, at_risk):
    assert plan_fencing(runtime(**state), given_up=DATABASES).at_risk == at_risk


def test_possible_loss_needs_consent():
    with pytest.raises(Refused, match="db-1, db-3 may have commits") as caught:
        plan_fencing(runtime(down=["db-3"]))
    assert caught.value.hint == "proceed with --accept-loss"


def test_no_primary_is_fenced_if_more_is_at_risk_than_at_the_prompt():
    shown = plan_fencing(runtime(roles=("leader", "replica", "replica")), given_up=DATABASES)
    with pytest.raises(Refused, match="has just changed"):
        request_fencing(runtime(down=["db-3"]), shown)


@pytest.fixture
def fenced(monkeypatch, clock):
    """db-1 has been killed in a pause. Its Patroni still answers one proxy. The other is not connected."""
    cluster = OutageHosts()
    cluster.disconnect("db-1", "px-1")
    for name in ("db-2", "db-3"):
        cluster.set_status(name, paused=True)
    cluster.report_down("px-2", "db-1", "L7RSP")
    cluster.promoted = []
    monkeypatch.setattr(failover, "read_wal_positions", lambda _: cluster.positions)
    monkeypatch.setattr(failover, "request_promotion", lambda _, permit: cluster.promoted.append(permit))
    monkeypatch.setattr(failover, "await_promotion", lambda *_: 5)
    return cluster


def promote_replica(cluster, *at_risk):
    fence._promote_replica(cluster.runtime(), FencePlan("db-1", ("db-2", "db-3"), at_risk, manual=True))
    return cluster.promoted


def test_the_most_advanced_replica_is_promoted_after_the_fencing(fenced):
    fenced.report_sync("db-1 db-2 db-3", 1, "db-2", "db-3")
    fenced.set_positions({"db-3": WalPosition(4, 600, "7")})
    assert promote_replica(fenced) == [Permit(("db-3",))]


def test_fencing_accepts_no_loss_by_itself(fenced):
    """The primary has committed alone since the plan."""
    fenced.report_sync("db-1", 0, "db-2", "db-3")
    with pytest.raises(Refused, match="db-1 may have commits that db-2 lacks"):
        promote_replica(fenced)
    assert fenced.promoted == []
    assert promote_replica(fenced, "db-1") == [Permit(("db-2",), ("db-1",))]


def test_strict_mode_is_suspended_once_the_last_replica_is_the_primary(monkeypatch, clock):
    """With Raft, there is no quorum for that change until the fenced node's Patroni has restarted."""
    roles = ["replica", "replica", "primary"]
    events = []

    def read_nodes(_):
        events.append(roles.pop(0))
        return {"db-2": replace(REPLICA, role=events[-1])}, {}

    monkeypatch.setattr(fence, "_read_nodes", read_nodes)
    monkeypatch.setattr(fence, "allow_single_copy", lambda _, host: events.append(f"suspend on {host}"))
    monkeypatch.setattr(fence, "write_directly", lambda *_: events.append("write"))
    plan = FencePlan("db-1", ("db-2",), (), manual=False)
    assert fence.await_successor(OutageHosts().runtime(), plan) == "db-2"
    assert events == ["replica", "replica", "primary", "suspend on db-2", "write"]


@pytest.mark.parametrize("state", [{"down": ["db-2", "db-3"]}, {"progress": ProbeReport("disk", 30)}])
def test_a_primary_that_cannot_be_replaced_is_not_fenced(state):
    with pytest.raises(Refused, match="no replica can take over"):
        plan_fencing(runtime(**state))


def test_a_primary_that_was_promoted_during_the_prompt_is_not_fenced():
    with pytest.raises(Refused, match="has just changed"):
        request_fencing(runtime(roles=(SYNC, "leader", SYNC), down=["db-1"]), plan_fencing(runtime()))
