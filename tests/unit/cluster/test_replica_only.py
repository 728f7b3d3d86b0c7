"""The health of replica-only nodes, and what their problems mean for restarts and failovers."""

from dataclasses import replace

import pytest
from tests.fakes.outage_hosts import OutageHosts
from tests.unit.inventory.test_node_roles import DELAYED, REPLICA, THREE, VOTER, context_of, inventory

from kbpg.cluster.assessment import rules
from kbpg.cluster.assessment.queries import AssessmentQueries, PostgresStatus, ReplicationConnection
from kbpg.cluster.assessment.verdict import assess
from kbpg.cluster.outage.state import WalPosition
from kbpg.common.errors import Refused
from kbpg.engine.facts import Facts, FactStore, LoginRejected
from kbpg.services.patroni import NodeFact, NodeStatus, ProbeReport, StreamingReplica
from kbpg.services.quorum import ConsensusMember

NODE = NodeStatus("running", "replica", 2, "4.1.5", "7", False, False, True, ())


def health(roles=(REPLICA, DELAYED), receiving=True, paused=False, **progress):
    """h5 is a gigabyte and a timeline behind, and has kbpg's former password."""
    context, store = context_of(inventory(*THREE, *roles)), FactStore()
    ask = AssessmentQueries.for_nodes(context)
    states = {"h2": "quorum", "h3": "quorum", "h4": "async", **({"h5": "async"} if receiving else {})}
    replicas = tuple(StreamingReplica(name, "streaming", state) for name, state in states.items())
    behind = (ReplicationConnection("h5", "streaming", "async", 1 << 30, 3600.0),)
    for number in range(1, 5):
        node = replace(NODE, progress=ProbeReport(replica_only=number == 4))
        store.put(
            f"h{number}",
            {ask.node.key: node, ask.postgres.key: PostgresStatus(number > 1, "16", True, False, behind)},
        )
    for number in (1, 2, 3):
        partners = {f"192.0.2.{each}:7000": True for each in (1, 2, 3) if each != number}
        store.put(f"h{number}", {ask.member.key: ConsensusMember("192.0.2.1:7000", True, 1, 1, 1, partners)})
    store.put("h1", {ask.node.key: replace(NODE, role="primary", replicas=replicas)})
    late = replace(
        NODE,
        timeline=1,
        receiving=receiving,
        replay_paused=paused,
        progress=ProbeReport(replica_only=True, **progress),
    )
    store.put("h5", {ask.node.key: late, ask.postgres.key: LoginRejected("password authentication failed")})
    return assess(context, Facts(store, ""), ask)


def test_what_is_normal_for_a_delayed_replica_is_a_problem_for_another():
    assert health().problems == ()
    assert {each.kind for each in health((REPLICA, REPLICA)).problems} == {
        rules.LOGIN_REJECTED,
        rules.LAGGING,
    }


def test_it_need_not_stream_while_it_replays_its_own_wal():
    found = health(receiving=False, replaying=True)
    assert found.problems == ()
    assert "3/4 replicas streaming, 1 replaying delayed WAL" in found.summary


@pytest.mark.parametrize(
    ("fault", "kind"),
    [
        ({"receiving": False}, rules.NOT_STREAMING),
        ({"delay": 60}, rules.DELAYED),
        ({"paused": True}, rules.REPLAY_PAUSED),
        ({"stall": "disk"}, rules.NODE_STALLED),
        ({"isolated": True}, rules.REPLICA_ISOLATED),
    ],
)
def test_its_problems_are_reported_but_block_no_restart(fault, kind):
    found = health(**fault)
    assert [(each.host, each.kind) for each in found.problems] == [("h5", kind)]
    assert found.restart_blockers("h2") == []


def test_two_hosts_that_get_a_vote_do_not_wait_for_each_others_member():
    found = health((VOTER, VOTER))
    assert not found.of_kind(*rules.QUORUM_KINDS)
    assert {each.peer for each in found.of_kind(rules.MEMBER_LIST_INCOMPLETE)} == {"h4", "h5"}


@pytest.mark.parametrize(
    ("delay", "name", "new", "pending"),
    [
        (9, "max_connections", 50, False),
        (0, "max_connections", 50, True),
        (9, "max_connections", 200, True),
        (9, "shared_buffers", 50, True),
    ],
)
def test_a_restart_is_not_pending_for_a_limit_that_it_cannot_lower_yet(delay, name, new, pending):
    reason = {name: {"old_value": "100", "new_value": str(new)}}
    body = {"state": "running", "pending_restart": True, "pending_restart_reason": reason}
    assert NodeFact(1).parse(200, body | {"kbpg": {"apply_delay": delay}}).pending_restart is pending


def test_a_failover_reports_its_wal_as_lost_but_never_suggests_it():
    cluster = OutageHosts(context_of(inventory(*THREE, REPLICA)))
    cluster.set_positions({f"h{number}": WalPosition(1, 10 * number, "7") for number in range(1, 5)})
    outage = cluster.read()
    assert [node.name for node in outage.nodes_ahead_of(outage.node("h2"))] == ["h3", "h4"]
    assert outage.best_candidate.name == "h3"
    with pytest.raises(Refused, match="never becomes the primary"):
        inventory(*THREE, REPLICA).topology.require_promotable("h4")
