"""The monitor of a replica-only host, which has no vote and may be delayed."""

from __future__ import annotations

import logging
import math
import os
import signal
import time
from collections.abc import Callable

from kbpg.on_host.node.adapter.node import Document, Node
from kbpg.on_host.node.monitor import Monitor
from kbpg.on_host.node.probes import Clock, Stopwatch
from kbpg.on_host.node.staleness import DelayedStaleness
from kbpg.on_host.node.threads import repeat

REPLAY_GRACE = 5.0
"""Seconds from the end of the local WAL until a delayed replica must stream again."""
RESTART_AFTER = 30.0
LIMITS = {
    "max_connections": "max_connections",
    "max_wal_senders": "max_wal_senders",
    "max_worker_processes": "max_worker_processes",
    "max_prepared_transactions": "max_prepared_xacts",
    "max_locks_per_transaction": "max_locks_per_xact",
}
"""The parameters that must be as high as the primary's, and their names in pg_controldata."""

logger = logging.getLogger("kbpg")


class ReplicaMonitor(Monitor):
    staleness: DelayedStaleness

    def __init__(self, node: Node, clock: Clock) -> None:
        super().__init__(node, clock)
        self.staleness = DelayedStaleness(0)
        self._clock = clock
        self._replayed_at = -math.inf
        self._replaying = False
        self._store_seen = clock.now()
        self._left_behind = Stopwatch(clock)
        self._timeline: int | None = None
        self._timeline_read_at = -math.inf

    def start(self) -> None:
        self._follow_configuration()
        super().start()
        repeat(5.0, self.restart_if_left_behind)

    def _follow_configuration(self) -> None:
        seconds = self._node.settings.apply_delay
        if seconds != self.staleness.apply_delay:
            self.staleness = DelayedStaleness(seconds)

    def recent_timeline(self, read_timeline: Callable[[], int | None]) -> int | None:
        """Until a delayed replica reaches a failover, Patroni would connect again for every health check."""
        now = time.monotonic()
        if not self.staleness.apply_delay or now - self._timeline_read_at > 1:
            self._timeline = read_timeline()
            self._timeline_read_at = now
        return self._timeline

    def is_paused_on_purpose(self) -> bool:
        """Patroni ends every pause, because PostgreSQL pauses by itself when the primary has raised a limit."""
        postgres = self._postgres
        if not self.staleness.apply_delay or postgres.is_starting or not postgres.is_replay_paused():
            return False
        required = postgres.control_data()
        running = postgres.query("select name, setting::int from pg_settings where name = any(%s)", [*LIMITS])
        return all(value >= int(required.get(f"{LIMITS[name]} setting", 0)) for name, value in running)

    def check_wal(self) -> None:
        """After a restart or a failover, PostgreSQL streams again only once it has replayed all local WAL."""
        self._follow_configuration()
        before = self.wal.sample
        was_replaying = self._replaying
        super().check_wal()
        now = self.wal.sample
        if now.replay_held or (before.replayed and now.replayed and now.replayed > before.replayed):
            self._replayed_at = self._clock.now()
        active = self._clock.now() - self._replayed_at < REPLAY_GRACE
        self._replaying = bool(self.staleness.apply_delay and now.replayed and active)
        if was_replaying and not active and now.replayed and not now.last_message:
            # It may have had more WAL than the new primary. Older Patroni versions check that only at the failover
            self._postgres.check_for_divergence()

    def store_has_responded(self) -> None:
        self._store_seen = self._clock.now()
        super().store_has_responded()

    @property
    def is_isolated(self) -> bool:
        return self._clock.now() - self._store_seen > self._node.store.ttl

    def restart_if_left_behind(self) -> None:
        """A Raft client ignores a cluster that was rebuilt, whose term is lower. Docker starts Patroni again."""
        stuck = self.is_isolated and not self._node.is_paused
        self._left_behind.observe(stuck and self._node.settings.partners_have_quorum())
        if self._left_behind.seconds > RESTART_AFTER and not self._node.actions.is_busy:
            logger.warning("Raft has a quorum, but this replica cannot use it: restarting")
            os.kill(os.getpid(), signal.SIGTERM)

    def report(self) -> Document:
        return super().report() | {
            "replica_only": True,
            "isolated": self.is_isolated,
            "apply_delay": self.staleness.apply_delay,
            "replaying": self._replaying,
        }

    def gauges(self) -> dict[str, float]:
        return super().gauges() | {
            "apply_delay_seconds": self.staleness.apply_delay,
            "replaying_delayed_wal": self._replaying,
        }
