"""Tell a blocked port from a busy sshd: with either, a connection from one host to another times out."""

from __future__ import annotations

from collections.abc import Mapping

from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts
from kbpg.engine.transport.host import Reader
from kbpg.health.batch import query_hosts
from kbpg.health.slowness import find_slow_hosts
from kbpg.services.connectivity import ConnectivityFact

RETRY_TIMEOUT = 4.0
SLOW_RETRY_TIMEOUT = 10.0
"""Seconds for the second attempt, and for that attempt if a host is known to be slow."""


def confirm_connect_timeouts(context: Context, hosts: Mapping[str, Reader], facts: Facts) -> Facts:
    """Repeat the port tests that timed out between connected hosts, now that the other queries have ended."""
    connected = {host.address for host in context.hosts if host.name in hosts}
    queries: dict[str, list[Fact[object]]] = {}
    for host in context.hosts:
        fact = ConnectivityFact.for_source_host(context.inventory, host)
        states = facts.get_or_none(fact, host.name) or {}
        if any(state == "timeout" and address in connected for (address, _), state in states.items()):
            queries[host.name] = [fact]
    if not queries:
        return facts
    timeout = SLOW_RETRY_TIMEOUT if find_slow_hosts(facts, hosts) else RETRY_TIMEOUT
    readers = {name: hosts[name].with_min_timeout(timeout) for name in queries}
    return facts.merged_with(query_hosts(readers, queries, deadline=2 * timeout))
