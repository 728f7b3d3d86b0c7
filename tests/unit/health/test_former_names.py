"""A host got another name, and its Patroni has the one of before until it is restarted: it is the same replica."""

from __future__ import annotations

import dataclasses
from typing import Any

from tests.worlds.health_world import World

FORMER = {"db-1": "old-1", "db-2": "old-2"}


def renamed() -> World:
    """Return a healthy cluster in which Patroni still has the former names of the leader and of a replica."""
    world = World()

    def former(each: Any) -> Any:
        return dataclasses.replace(each, name=FORMER.get(each.name, each.name))

    for host in world.context.db_names:
        node = world.get(host, world.ask.node)
        replicas = tuple(map(former, node.replicas))
        world.change(host, world.ask.node, name=FORMER.get(host, host), replicas=replicas)
        members = tuple(map(former, world.get(host, world.ask.cluster)))
        world.say(host, world.ask.cluster, members)
    return world


def test_a_replica_under_its_former_name_streams() -> None:
    world = renamed()
    assert world.snapshot().streaming_replicas == {"db-2", "db-3"}
    assert world.diagnose().healthy, [found.id for found in world.diagnose().findings]


def test_a_replica_under_its_former_name_lags() -> None:
    world = renamed()
    rows = (("old-2", "streaming", "quorum", 1 << 30), ("db-3", "streaming", "quorum", 0))
    world.say("db-1", world.ask.views.streaming, rows)
    assert ("replica-lag", "db-2") in {(found.id, found.host) for found in world.diagnose().findings}
