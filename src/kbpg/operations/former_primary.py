"""Patroni reports a switchover as done some seconds before the former primary has restarted as a replica."""

from __future__ import annotations

from contextlib import suppress

from kbpg.cluster.switchover import SwitchoverResult
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import Runtime
from kbpg.services.patroni import NodeFact, following_replicas

RESTART_TIMEOUT = 30.0
"""Seconds. A rewind or a clone may take hours, and the switchover does not hold the cluster's lock for that long."""


def await_former_primary(runtime: Runtime, done: SwitchoverResult) -> bool:
    """Return whether it streams from the new primary in time. The switchover has succeeded either way."""
    node = NodeFact(runtime.context.inventory.ports.patroni)
    hosts = (done.leader, done.leaving)
    for _ in runtime.poll(RESTART_TIMEOUT):
        facts = runtime.refresh_facts(dict.fromkeys(hosts, (node,)))
        with suppress(NotKnown):
            streams = done.leaving in following_replicas(facts, node, done.leader, hosts)
            if streams and facts.get(node, done.leaving).is_running:
                return True
    return False
