"""Run Patroni on a replica-only host: guard.py, with a monitor for a node that has no vote and may be delayed."""

from __future__ import annotations

import logging
import math
import os
import signal
import sys
import time
from collections import deque
from typing import Any

import guard
import node_hooks
from node_monitor import Monitor, repeat
from node_probes import Clock, Stopwatch
from node_staleness import MAX_POSITIONS, Staleness

REPLAY_GRACE = 5.0
"""Seconds from the end of the local WAL until a delayed replica must stream again."""
RESTART_AFTER = 30.0
NO_QUORUM = "Raft has no quorum, and this replica keeps no log of its own: waiting"
LIMITS = {
    "max_connections": "max_connections",
    "max_wal_senders": "max_wal_senders",
    "max_worker_processes": "max_worker_processes",
    "max_prepared_transactions": "max_prepared_xacts",
    "max_locks_per_transaction": "max_locks_per_xact",
}
"""The parameters that must be as high as the primary's, and their names in pg_controldata."""

logger = logging.getLogger("kbpg")
format_common_metrics = node_hooks.format_metrics


class DelayedStaleness(Staleness):
    """Expects each position of the primary `apply_delay` seconds later, so `delay` is only what exceeds that."""

    def __init__(self, apply_delay: int) -> None:
        super().__init__()
        self.apply_delay, self._due = apply_delay, 0
        self._held: deque[tuple[int, float]] = deque()

    def primary_is_at(self, position: int, now: float) -> None:
        with self._lock:
            held = self._held
            while held and held[-1][0] > position:  # lost in a failover or a restore
                held.pop()
            if not held or now - held[-1][1] >= self.apply_delay / MAX_POSITIONS:
                held.append((position, now))
            while held and now - held[0][1] >= self.apply_delay:
                self._due = held.popleft()[0]
            self._due = min(self._due, position)
        if self._due:
            super().primary_is_at(self._due, now)


class ReplicaMonitor(Monitor):
    staleness: DelayedStaleness

    def __init__(self, ha: Any, clock: Clock) -> None:
        super().__init__(ha, clock)
        self.staleness = DelayedStaleness(0)
        self._clock, self._replayed_at, self._replaying = clock, -math.inf, False
        self._store_seen, self._left_behind = clock.now(), Stopwatch(clock)
        self._timeline: tuple[float, int | None] = -math.inf, None
        self._cached_timeline = self._node.replica_cached_timeline
        self._resume_if_paused = self._node.handle_parameter_change

    def start(self) -> None:
        self._node.get_replica_timeline = self.read_timeline
        self._node.replica_cached_timeline = self.recent_timeline
        self._node.handle_parameter_change = self.resume_unless_paused_on_purpose
        self._follow_configuration()
        super().start()
        repeat(5.0, self.restart_if_left_behind)

    def _follow_configuration(self) -> None:
        seconds = int(self._ha.patroni.config.get("kbpg", {}).get("apply_delay", 0))
        if seconds != self.staleness.apply_delay:
            self.staleness = DelayedStaleness(seconds)

    def read_timeline(self) -> int | None:
        """Use the socket. Patroni would log in with the replication password, which a delayed replica gets late."""
        from patroni.postgresql.connection import get_connection_cursor

        try:
            with get_connection_cursor(
                **self._node.connection_pool.conn_kwargs, replication="database"
            ) as cursor:
                cursor.execute("IDENTIFY_SYSTEM")
                return int(cursor.fetchone()[1])
        except Exception as error:  # noqa: BLE001 (Patroni expects None)
            logger.warning("could not read the timeline: %s", error)
            return None

    def recent_timeline(self, primary_timeline: int | None) -> int | None:
        """Until a delayed replica reaches a failover, Patroni would connect again for every health check."""
        if not self.staleness.apply_delay or time.monotonic() - self._timeline[0] > 1:
            self._timeline = time.monotonic(), self._cached_timeline(primary_timeline)
        return self._timeline[1]

    def resume_unless_paused_on_purpose(self) -> None:
        """Patroni ends every pause, because PostgreSQL pauses by itself when the primary has raised a limit."""
        node = self._node
        if self.staleness.apply_delay and not node.is_starting() and node.replay_paused():
            required = node.controldata()
            running = node.query("select name, setting::int from pg_settings where name = any(%s)", [*LIMITS])
            if all(value >= int(required.get(f"{LIMITS[name]} setting", 0)) for name, value in running):
                return
        self._resume_if_paused()

    def check_wal(self) -> None:
        """After a restart or a failover, PostgreSQL streams again only once it has replayed all local WAL."""
        self._follow_configuration()
        before, was_replaying = self.wal.sample, self._replaying
        super().check_wal()
        now = self.wal.sample
        if now.replay_held or (before.replayed and now.replayed and now.replayed > before.replayed):
            self._replayed_at = self._clock.now()
        active = self._clock.now() - self._replayed_at < REPLAY_GRACE
        self._replaying = bool(self.staleness.apply_delay and now.replayed and active)
        if was_replaying and not active and now.replayed and not now.last_message:
            # It may have had more WAL than the new primary. Older Patroni versions check that only at the failover
            self._ha._rewind.trigger_check_diverged_lsn()

    def store_has_responded(self) -> None:
        self._store_seen = self._clock.now()
        super().store_has_responded()

    @property
    def is_isolated(self) -> bool:
        return bool(self._clock.now() - self._store_seen > self._ha.dcs.ttl)

    def restart_if_left_behind(self) -> None:
        """A Raft client ignores a cluster that was rebuilt, whose term is lower. Docker starts Patroni again."""
        config = self._ha.patroni.config
        stuck = self.is_isolated and config.get("raft") and not self._ha.is_paused()
        self._left_behind.observe(stuck and any(guard.ask_partners(config, guard.has_quorum)))
        if self._left_behind.seconds > RESTART_AFTER and not self._ha._async_executor.busy:
            logger.warning("Raft has a quorum, but this replica cannot use it: restarting")
            os.kill(os.getpid(), signal.SIGTERM)

    def report(self) -> dict[str, Any]:
        return super().report() | {
            "replica_only": True,
            "isolated": self.is_isolated,
            "apply_delay": self.staleness.apply_delay,
            "replaying": self._replaying,
        }


def format_metrics(monitor: Monitor) -> str:
    report = monitor.report()
    gauges = {"apply_delay_seconds": report["apply_delay"], "replaying_delayed_wal": report["replaying"]}
    return format_common_metrics(monitor) + "".join(
        f"# TYPE kbpg_node_{name} gauge\nkbpg_node_{name} {value:d}\n" for name, value in gauges.items()
    )


def main() -> None:
    """A host that is getting a vote may restart with its new configuration before its container is replaced."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # until Patroni handles it

    from patroni.config import Config

    if Config(sys.argv[-1]).get("tags", {}).get("nofailover"):
        guard.LOST_LOG = NO_QUORUM
        vars(node_hooks).update(Monitor=ReplicaMonitor, format_metrics=format_metrics)
    guard.main()


if __name__ == "__main__":
    main()
