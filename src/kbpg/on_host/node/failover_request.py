"""Let a requested switchover or failover neither lose a commit nor take effect late.

Patroni keeps a request in the store until a node acts on it, and promotes a named candidate without comparing its
WAL. Here, a request begins to take effect only while its sender waits for the response, and a candidate must win the
comparison of an ordinary election. The exception is a failover that is requested from the candidate itself: kbpg has
then compared the nodes' WAL on disk, or the user has accepted the loss.
See docs/adr/0047-promotion-rule.md.
"""

from __future__ import annotations

import logging
import select
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from kbpg.on_host.node.adapter.node import Node
from kbpg.on_host.node.election import read_positions

CANDIDATE_TIMEOUT = 10.0
"""Seconds for a candidate to hear from enough nodes. The former primary responds once it runs as a replica."""

logger = logging.getLogger("kbpg")


def _is_open(connection: socket.socket) -> bool:
    """A sender has nothing to add to its request, so a connection that can be read has been closed."""
    poll = select.poll()
    poll.register(connection, select.POLLIN)
    return not poll.poll(0)


class FailoverRequests:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._senders: set[socket.socket] = set()
        self._candidate_since: float | None = None

    @contextmanager
    def serving(self, connection: socket.socket) -> Iterator[None]:
        self._senders.add(connection)
        try:
            yield
        finally:
            self._senders.remove(connection)

    def begin_cycle(self) -> None:
        if self._node.store.failover_candidate != self._node.name:
            self._candidate_since = None

    def step_down(self, patroni_steps_down: Callable[[], str | None]) -> str | None:
        """Patroni calls this in every cycle in which the node has the leader lock."""
        store = self._node.store
        if store.is_failover_due and store.failover_candidate != self._node.name and not self._is_awaited():
            self._cancel("its sender is not waiting for this node")
            return None
        return patroni_steps_down()

    def may_take_lock(self, others_agree: Callable[[], bool]) -> bool:
        node = self._node
        is_named = node.store.failover_candidate == node.name
        if not is_named or node.in_standby_cluster:
            return others_agree()
        is_failover = not node.store.is_switchover_requested
        if is_failover and self._is_awaited():
            return others_agree()
        if node.postgres.is_running and node.postgres.is_primary():
            return others_agree()
        if is_failover and (node.is_paused or node.store.is_empty):
            self._cancel("its sender is not waiting for this node")
            return False
        return self._has_every_commit() and others_agree()

    def _is_awaited(self) -> bool:
        return any(map(_is_open, self._senders.copy()))

    def _has_every_commit(self) -> bool:
        """Otherwise this cancels the request, at once or after a timeout. An ordinary election follows."""
        node = self._node
        self._candidate_since = self._candidate_since or time.monotonic()
        if node.postgres.is_running:
            # A primary that steps down publishes the position of its shutdown checkpoint
            if max(read_positions(node)) < (node.store.published_lsn or 0):
                self._cancel("this node lacks WAL of the former primary")
                return False
            if node.wins_wal_comparison():
                return True
        if time.monotonic() - self._candidate_since > CANDIDATE_TIMEOUT:
            self._cancel("another node may have commits that this one lacks")
        return False

    def _cancel(self, reason: str) -> None:
        logger.warning("cancelling the requested switchover or failover: %s", reason)
        self._node.store.delete_failover_request()
