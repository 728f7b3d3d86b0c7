"""Elect only a node that has every commit, and prefer a current replica to one with a replay backlog.

Patroni lets the former primary win alone. But a replica that is promoted acknowledges commits before it rewrites the
/sync key, so here the former primary needs as many responses as any other node (docs/adr/0047-promotion-rule.md).

Patroni compares only the WAL that the nodes have received, but the winner must replay it before it accepts writes.
So a node with a backlog leaves the lock to one that has replayed more. If that one has received less, it first
streams the rest from the node with the backlog. No node takes the lock unless Patroni's own rules allow it.
See docs/adr/0035-stall-detection.md.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable

from kbpg.on_host.node import decisions
from kbpg.on_host.node.adapter.node import Node
from kbpg.on_host.node.adapter.rivals import Rival
from kbpg.on_host.node.staleness import replayable

PREFERENCE_TIMEOUT = 30.0
"""Seconds after which Patroni decides alone. Replay continues meanwhile, so that time is not lost."""
RETRY_INTERVAL = 0.5
POSITIONS_QUERY = """
select (coalesce(pg_last_wal_receive_lsn(), '0/0') - '0/0')::bigint,
       (coalesce(pg_last_wal_replay_lsn(), '0/0') - '0/0')::bigint
"""

logger = logging.getLogger("kbpg")


def read_positions(node: Node) -> tuple[int, int]:
    """Return the LSNs that this replica has received and replayed."""
    received, replayed = node.postgres.query(POSITIONS_QUERY)[0]
    return received, replayed


class Election:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._deadline: float | None = None
        self.rivals: list[Rival] = []
        """The responses to Patroni's own requests. Asking again would wait once more for the failed primary."""
        self.wal_source: Rival | None = None
        """The replica to stream from in this cycle."""

    def begin_cycle(self) -> None:
        self.wal_source = None
        if self._node.store.has_leader_key:
            self._deadline = None

    def may_take_lock(self, patroni_agrees: Callable[[], bool]) -> bool:
        """Patroni queries no rivals if this node is the primary, or the named candidate of a failover."""
        self._deadline = self._deadline or time.monotonic() + PREFERENCE_TIMEOUT
        self.rivals = []
        agreed = patroni_agrees() and self._enough_members_responded()
        if not self.rivals or self._node.in_standby_cluster or time.monotonic() > self._deadline:
            return agreed
        # Read after the rivals' positions, so that two nodes that replay side by side do not both yield
        received, replayed = read_positions(self._node)
        if replayed < replayable(received):
            return agreed and not self._yield_to_rival(replayed)
        if not agreed:
            self._choose_wal_source(max(received, replayed), replayed)
        return agreed

    def _enough_members_responded(self) -> bool:
        """While a request is in the store, no node has been promoted since it was made."""
        node = self._node
        sync = node.store.final_sync_state
        if not (sync and sync["quorum"] and node.in_synchronous_mode):
            return True
        if node.store.is_failover_due or node.postgres.is_primary():
            return True
        responded = [node.name, *(each.name for each in self.rivals)]
        if decisions.is_sync_quorum(responded, members=sync["members"], quorum=sync["quorum"]):
            return True
        logger.info("waiting for a synchronous standby, which may have been promoted")
        return False

    def _yield_to_rival(self, replayed: int) -> bool:
        """Return whether there is one to yield to."""
        names = [each.name for each in self.rivals if each.is_fit and each.replayed > replayed]
        if names:
            logger.info("leaving the leader lock to %s, which has replayed more WAL", " or ".join(names))
            self._retry_soon()
        return bool(names)

    def _choose_wal_source(self, received: int, replayed: int) -> None:
        """A replica also sends the WAL that it has not replayed yet."""
        rival = max(self.rivals, key=lambda each: each.received)
        if rival.received > received and rival.replayed < replayed:
            logger.info("streaming the last WAL from %s, which has a replay backlog", rival.name)
            self.wal_source = rival
            self._retry_soon()

    def _retry_soon(self) -> None:
        threading.Timer(RETRY_INTERVAL, self._node.wake_ha_loop).start()
