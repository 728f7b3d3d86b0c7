"""The condition that a drill waits for between faults: one primary, with every other node streaming from it."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from tests.fakes.small_cluster import context

from kbpg.common.wait import Poll
from kbpg.drills import observer
from kbpg.drills.observer import NodeSample, Observer
from kbpg.drills.soak import cluster
from kbpg.engine.facts import Facts, FactStore, NotKnown
from kbpg.services.patroni import NodeFact, NodeStatus, StreamingReplica


def node(role: str, name: str, *replicas: str) -> NodeStatus:
    streaming = tuple(StreamingReplica(each, "streaming", "quorum") for each in replicas)
    return NodeStatus("running", role, 3, "4.1.5", "1", False, False, role == "replica", streaming, name=name)


class Links:
    """Fake connections over which each node reports the given state."""

    def __init__(self, *nodes: NodeStatus | None) -> None:
        self._nodes = dict(zip(("db-1", "db-2", "db-3"), nodes, strict=True))

    def call_on_host(self, name: str, question: object) -> NodeSample:
        return NodeSample(0.0, name, self._nodes[name])


@pytest.mark.parametrize(
    ("nodes", "missing"),
    [
        ((node("primary", "db-1", "db-2", "db-3"), node("replica", "db-2"), node("replica", "db-3")), ""),
        ((node("primary", "db-1", "old", "db-3"), node("replica", "old"), node("replica", "db-3")), ""),
        (
            (node("primary", "db-1", "db-3"), node("replica", "db-2"), node("replica", "db-3")),
            "db-2 is not streaming",
        ),
        ((node("primary", "db-1"), node("primary", "db-2"), node("replica", "db-3")), "each claim"),
        ((node("replica", "db-1"), node("replica", "db-2"), node("replica", "db-3")), "there is no primary"),
        (
            (node("primary", "db-1", "db-3"), None, node("replica", "db-3")),
            "Patroni on db-2 is not responding",
        ),
    ],
)
def test_replication_problem_is_described(nodes: Any, missing: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(observer, "NODE_POLL_INTERVAL", 0.001)
    links: Any = Links(*nodes)
    with Observer(context(), links, lambda: 0.0) as watching:
        for _ in Poll(10, 0.001):
            if {look.host for look in watching.node_samples} == {"db-1", "db-2", "db-3"}:
                break
        lacking = watching.replication_problem()
    assert missing in lacking
    assert bool(missing) is bool(lacking)


@pytest.mark.parametrize(
    ("third", "problem"),
    [
        (node("replica", "db-3"), ""),
        (replace(node("replica", "db-3"), paused=True), "Patroni is paused"),
        (replace(node("replica", "db-3"), receiving=False), "db-3 is not streaming"),
        (NotKnown("connection refused"), "db-3 is not responding"),
    ],
)
def test_soak_waits_for_every_node(third: object, problem: str) -> None:
    known, fact = FactStore(), NodeFact(context().inventory.ports.patroni)
    nodes = node("primary", "db-1", "db-2", "db-3"), node("replica", "db-2"), third
    for name, status in zip(context().db_names, nodes, strict=True):
        known.put(name, {fact.key: status})
    runtime = SimpleNamespace(refresh_facts=lambda _: Facts(known, "cluster"))
    drill_cluster: Any = SimpleNamespace(context=context(), runtime=runtime)
    assert cluster._replication_problem(drill_cluster).partition(":")[0] == problem
