"""Detect role changes, new timelines and restarts of PostgreSQL, by polling Patroni."""

import http.client

from kbpg.common.errors import HostError
from kbpg.drills.observer import DrillCluster
from kbpg.engine.facts import NotKnown
from kbpg.engine.transport import rest
from kbpg.engine.transport.host import Writer
from kbpg.services.patroni import NodeFact, NodeStatus

NODE_TIMEOUT = 5.0


def describe_change(before: NodeStatus, after: NodeStatus) -> str | None:
    if before.is_primary != after.is_primary:
        return "was promoted" if after.is_primary else "is no longer the primary"
    if after.is_primary and before.timeline != after.timeline:
        return f"changed from timeline {before.timeline} to {after.timeline}"
    if before.started != after.started:
        return "restarted PostgreSQL"
    return None


class RoleWatch:
    """Compares each node with its previous response. A brief change leaves a new timeline or start time."""

    def __init__(self, drill_cluster: DrillCluster) -> None:
        self._drill_cluster = drill_cluster
        self._latest: dict[str, NodeStatus] = {}
        self.changes: list[str] = []

    def poll(self) -> list[str]:
        """Record any changes, and return the nodes whose PostgreSQL did not respond."""
        unresponsive = []
        for name in self._drill_cluster.context.db_names:
            status = self._read_status(name)
            if status is None or not status.is_running:
                unresponsive.append(name)
                continue
            if change := describe_change(self._latest.get(name, status), status):
                self.changes.append(f"{name} {change}")
                self._drill_cluster.report(self.changes[-1])
            self._latest[name] = status
        return unresponsive

    def _read_status(self, name: str) -> NodeStatus | None:
        port = self._drill_cluster.context.inventory.ports.patroni
        fact = NodeFact(port)

        def read(host: Writer) -> NodeStatus:
            response = rest.request(host, "GET", port, fact.path, timeout=NODE_TIMEOUT)
            return fact.parse(response.status, response.body)

        try:
            return self._drill_cluster.links.call_on_host(name, read)
        except OSError, http.client.HTTPException, NotKnown, HostError:
            return None
