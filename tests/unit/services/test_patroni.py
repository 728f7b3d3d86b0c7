"""Parsing Patroni's responses: recordings from 3.3.11 and 4.1.5, and error responses."""

import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kbpg.engine.facts import Facts, FactStore, NotKnown
from kbpg.services.patroni import (
    ClusterFact,
    ConfigFact,
    Member,
    NodeFact,
    NodeStatus,
    StreamingReplica,
    SyncKey,
    primary_from_facts,
    streaming_replicas,
)

VERSIONS = ("3.3.11", "4.1.5")
PORT = 8008
NODE, CLUSTER, CONFIG = NodeFact(PORT), ClusterFact(PORT), ConfigFact(PORT)


def recorded(version: str) -> dict[str, Any]:
    path = Path(__file__).parent / "recorded" / f"patroni-{version}.json"
    return json.loads(path.read_text())  # type: ignore[no-any-return]


@pytest.mark.parametrize(
    ("version", "role", "identifier", "timeline", "sync"),
    [
        ("3.3.11", "master", "7711358168570589216", 1, {"db-slave-01": "sync", "db-slave-02": "async"}),
        ("4.1.5", "primary", "7711360892777254943", 3, {"db-slave-01": "quorum", "db-slave-02": "quorum"}),
    ],
)
def test_the_primary_of_both_versions(
    version: str, role: str, identifier: str, timeline: int, sync: dict[str, str]
) -> None:
    status = NODE.parse(200, recorded(version)["leader"])
    assert status.is_primary
    assert (status.role, status.state, status.version) == (role, "running", version)
    assert (status.system_identifier, status.timeline) == (identifier, timeline)
    assert (status.pending_restart, status.paused, status.receiving) == (False, False, False)
    assert {s.name: s.sync_state for s in status.replicas} == sync
    assert {s.state for s in status.replicas} == {"streaming"}


@pytest.mark.parametrize("version", VERSIONS)
def test_a_replica_of_both_versions(version: str) -> None:
    status = NODE.parse(200, recorded(version)["standby"])
    assert not status.is_primary
    assert (status.role, status.version, status.receiving) == ("replica", version, True)
    assert status.replicas == ()


@pytest.mark.parametrize(("version", "role"), [("3.3.11", "sync_standby"), ("4.1.5", "quorum_standby")])
def test_the_cluster_of_both_versions(version: str, role: str) -> None:
    members = CLUSTER.parse(200, recorded(version)["cluster"])
    assert [(m.name, m.role, m.lag) for m in members[:2]] == [
        ("db-master-01", "leader", None),
        ("db-slave-01", role, 0),
    ]
    assert [m.host for m in members] == ["172.29.77.120", "172.29.77.121", "172.29.77.122"]


@pytest.mark.parametrize(("version", "mode"), [("3.3.11", True), ("4.1.5", "quorum")])
def test_the_configuration_of_both_versions(version: str, mode: object) -> None:
    found = CONFIG.parse(200, recorded(version)["config"])
    assert found["synchronous_mode"] == mode
    assert found["postgresql"]["parameters"]["wal_level"] == "replica"


def test_a_starting_node_returns_503_with_a_status() -> None:
    """See `get_postgresql_status` in patroni/api.py, for when PostgreSQL does not respond."""
    body = {"state": "starting", "role": "replica", "patroni": {"version": "4.1.5", "scope": "kb"}}
    assert NODE.parse(503, body) == NodeStatus(
        "starting", "replica", 0, "4.1.5", "", False, False, False, (), "kb", sees_leader_lock=True
    )


def test_the_leader_lock_and_the_sync_key() -> None:
    sync = {"members": ["db-1", "db-2"], "quorum": 0}
    status = NODE.parse(503, {"state": "running", "cluster_unlocked": True, "kbpg": {"sync": sync}})
    assert (status.sees_leader_lock, status.sync) == (False, SyncKey(frozenset({"db-1", "db-2"}), 0))


@pytest.mark.parametrize("report", [{}, {"kbpg": {}}, {"kbpg": {"sync": None}}])
def test_a_node_need_not_report_the_sync_key(report: dict[str, object]) -> None:
    assert NODE.parse(503, {"state": "running", **report}).sync is None


@pytest.mark.parametrize("role", ["primary", "master"])
@pytest.mark.parametrize("state", ["starting", "stopped", "stopping", "crashed", "restarting"])
def test_a_node_that_is_not_running_is_not_the_primary(role: str, state: str) -> None:
    assert not NODE.parse(503, {"state": state, "role": role}).is_primary


def test_pending_restart_and_pause() -> None:
    body = {**recorded("4.1.5")["leader"], "pending_restart": True, "pause": True}
    status = NODE.parse(200, body)
    assert (status.pending_restart, status.paused) == (True, True)


def test_an_unknown_lag_is_none() -> None:
    body = {"members": [{"name": "a", "role": "replica", "state": "stopped", "lag": "unknown"}]}
    assert CLUSTER.parse(200, body) == (Member("a", "replica", "stopped", "", None),)


@pytest.mark.parametrize("body", ["404 page not found", None, [], {}, {"members": []}])
def test_a_response_without_a_node_status_is_unknown(body: object) -> None:
    with pytest.raises(NotKnown, match="Patroni returned HTTP 404 without a node status"):
        NODE.parse(404, body)


@pytest.mark.parametrize("fact", [CLUSTER, CONFIG])
@pytest.mark.parametrize(("status", "body"), [(503, {}), (502, {"members": []}), (200, "text"), (200, [])])
def test_an_invalid_cluster_or_config_response_is_unknown(fact: Any, status: int, body: object) -> None:
    with pytest.raises(NotKnown, match=f"Patroni returned HTTP {status} for {fact.path}"):
        fact.parse(status, body)


values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=6,
)
NAMES = ["state", "role", "timeline", "patroni", "replication", "pause", "members", "name", "lag"]


@given(body=st.dictionaries(st.sampled_from(NAMES), values, max_size=6), status=st.sampled_from([200, 503]))
def test_any_response_is_parsed_or_raises_an_expected_exception(body: dict[str, Any], status: int) -> None:
    """Whatever a parser raises must be what gathering turns into "unexpected response"."""
    expected = (NotKnown, ArithmeticError, AttributeError, LookupError, TypeError, ValueError)
    for fact, kind in ((NODE, NodeStatus), (CLUSTER, tuple), (CONFIG, dict)):
        try:
            assert isinstance(fact.parse(status, body), kind)
        except expected:
            continue


# --- who leads ---------------------------------------------------------------------------------------


def seen(**roles: tuple[str, str]) -> Facts:
    """Return the role and state that each host reports for itself."""
    knowledge = FactStore()
    for host, (role, state) in roles.items():
        knowledge.put(host, {NODE.key: NODE.parse(200, {"role": role, "state": state})})
    return Facts(knowledge, "a")


def test_the_primary_is_the_running_node_that_reports_that_role() -> None:
    facts = seen(a=("replica", "running"), b=("primary", "running"), c=("primary", "starting"))
    assert primary_from_facts(facts, NODE, ["a", "b", "c", "silent"]) == "b"
    assert primary_from_facts(seen(a=("master", "running")), NODE, ["a"]) == "a"


def test_no_primary_is_unknown() -> None:
    with pytest.raises(NotKnown, match="there is no primary"):
        primary_from_facts(
            seen(a=("replica", "running"), b=("primary", "stopped")), NODE, ["a", "b", "silent"]
        )


def test_two_primaries_are_unknown() -> None:
    with pytest.raises(NotKnown, match="a and b both claim to be the primary"):
        primary_from_facts(seen(a=("primary", "running"), b=("master", "running")), NODE, ["a", "b"])


def test_only_replicas_that_stream_count() -> None:
    rows = [
        {"application_name": name, "state": state, "sync_state": "async"}
        for name, state in {"b": "streaming", "c": "catchup", "d": "backup"}.items()
    ]
    rows.append({**rows[0], "application_name": "kbpg_wal_stream", "usename": "kbpg_wal_stream"})
    knowledge = FactStore()
    knowledge.put(
        "a", {NODE.key: NODE.parse(200, {"state": "running", "role": "primary", "replication": rows})}
    )
    assert streaming_replicas(Facts(knowledge, "a"), NODE, "a", "abcd") == {
        "b": StreamingReplica("b", "streaming", "async")
    }
    with pytest.raises(NotKnown):
        streaming_replicas(Facts(knowledge, "a"), NODE, "b", "abcd")
