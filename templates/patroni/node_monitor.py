"""Run the probes inside Patroni, and decide when a stalled primary is fenced. `ha` is its `patroni.ha.Ha`."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import node_fencing
from node_probes import MB, SAMPLE_QUERY, Clock, Disk, Sample, Stopwatch, Wal, ping_postmaster
from node_staleness import Staleness

STALL_THRESHOLD = 5.0
"""Seconds without progress that count as a stall."""
FULL_DISK_TIMEOUT = 4.0
"""A query whose temporary files fill the disk fails, and frees the space, sooner than this."""
SHUTDOWN_TIMEOUT = 25.0
"""Seconds for a former primary to shut down. It waits for the archiver, and up to 20 s for unreachable replicas."""
ELECTION_DELAY = 5.0
"""Seconds for which a stalled replica leaves the leader lock to the others."""
FENCING_CAUSES = {
    "full": "its disk is full",
    "disk": "its disk does not complete writes",
    "wal": "PostgreSQL cannot flush WAL",
    "postmaster": "the postmaster does not accept connections",
}

logger = logging.getLogger("kbpg")


def repeat(interval: float, check: Callable[[], None]) -> None:
    def run() -> None:
        reported = ""
        while True:
            try:
                check()
            except Exception as error:  # the thread must outlive any failure
                if repr(error) != reported:
                    logger.exception("%s failed", check.__name__)
                reported = repr(error)
            time.sleep(interval)

    threading.Thread(target=run, name=check.__name__, daemon=True).start()


class Monitor:
    def __init__(self, ha: Any, clock: Clock) -> None:
        self._ha, self._node = ha, ha.state_handler
        self.disk, self.wal = Disk(clock, Path(self._node.data_dir).parent), Wal(clock)
        self.postmaster, self.staleness = Stopwatch(clock), Staleness()
        self.fence = node_fencing.Fence(ha, self._disk_works)
        self._takeover_possible, self._unlocked, self._stopping = (Stopwatch(clock) for _ in range(3))
        self._no_failover = ""

    def start(self) -> None:
        repeat(1.0, self.disk.check)
        repeat(1.0, self.check_wal)
        repeat(5.0, self.check_postmaster)  # PostgreSQL logs each of these connections
        repeat(5.0, self.keep_reserve)
        repeat(1.0, self.fence_if_stalled)
        repeat(1.0, self.limit_shutdown)

    # --- Probes ---

    def check_wal(self) -> None:
        try:
            running = self._node.state == "running"
            sample = Sample(*self._ha.patroni.api.query(SAMPLE_QUERY)[0]) if running else Sample()
        except Exception:  # noqa: BLE001 (Patroni reports a PostgreSQL that it cannot query)
            sample = Sample()
        if sample.last_message not in (None, self.wal.sample.last_message) or self._ha.failsafe_is_active():
            self.staleness.in_contact(time.monotonic())
        if self._ha.failsafe_is_active() and sample.replayed:  # nothing is published then
            self.staleness.primary_is_at(sample.flushed, time.monotonic())
        self.wal.observe(sample, self.staleness.replayed(sample.replayed or sample.flushed))

    def check_postmaster(self) -> None:
        port = self._node.connection_pool.conn_kwargs["port"]
        ping_postmaster(f"/run/postgresql/.s.PGSQL.{port}", self.postmaster)

    def keep_reserve(self) -> None:
        if self._node.state == "running":  # a clone or a restore may need the space
            self.disk.keep_reserve(self._ha.patroni.config.get("kbpg", {}).get("disk_reserve", 0))

    def store_has_responded(self) -> None:
        cluster, now = self._ha.cluster, time.monotonic()
        self.staleness.in_contact(now)
        self._unlocked.observe(cluster.is_unlocked())
        if not cluster.is_unlocked():
            self.staleness.primary_is_at(cluster.status.last_lsn, now)

    # --- Their results ---

    def durations(self) -> dict[str, float]:
        """Return for how many seconds each kind of stall has lasted, causes before their effects."""
        return {
            "full": self.disk.full.seconds,
            "disk": min(self.disk.blocked.seconds, self.wal.unchanged.seconds),
            "wal": self.wal.blocked.seconds,
            "postmaster": self.postmaster.seconds,
            "replay": self.wal.replay_blocked.seconds,
            "receiver": self.wal.receiver_blocked.seconds,
            "probe": self.disk.denied.seconds,
        }

    def stall(self) -> tuple[str, float]:
        found = self.durations().items()
        return next(
            (each for each in found if each[1] > (0 if each[0] == "full" else STALL_THRESHOLD)), ("", 0)
        )

    def _disk_works(self) -> bool:
        return (
            self.disk.blocked.seconds < STALL_THRESHOLD
            and not self.disk.full.seconds
            and self.disk.free >= 32 * MB
        )

    @property
    def is_impaired(self) -> bool:
        """A WAL receiver without progress may be the primary's fault."""
        return self.stall()[0] in (*FENCING_CAUSES, "replay")

    def report(self) -> dict[str, Any]:
        cause, seconds = self.stall()
        return {
            "stall": cause,
            "stall_seconds": round(seconds, 1),
            "disk_error": self.disk.error,
            "no_failover": self._no_failover,
            "fit": not self.is_impaired and self.disk.has_space,
            "fenced": self.fence.reason,
            "fencings": node_fencing.recent_fencings(),
            "delay": round(self.staleness.delay, 1) if self.wal.sample.replayed else 0,
        }

    def may_serve_reads(self, limit: float, *, primary_exists: bool) -> bool:
        unverified = self.staleness.unverified(time.monotonic()) - self._ha.dcs.loop_wait
        return bool(
            max(self.staleness.delay, self.postmaster.seconds, unverified if primary_exists else 0) < limit
        )

    def is_cut_off(self, limit: float) -> bool:
        """Return whether this replica has heard from neither the store nor the primary, and is no member any more."""
        return bool(self.staleness.without_contact(time.monotonic()) > max(limit, self._ha.dcs.ttl))

    # --- Decisions ---

    def yields_election(self) -> bool:
        is_replica = self.wal.sample.replayed is not None
        return is_replica and self.is_impaired and self._unlocked.seconds < ELECTION_DELAY

    def fence_if_stalled(self) -> None:
        """A replica must be able to take over for half of the timeout: shared storage recovers host by host."""
        timeout = float(self._ha.patroni.config.dynamic_configuration.get("stall_timeout") or 0)
        durations = self.durations()
        limits = dict.fromkeys(FENCING_CAUSES, timeout) | {"full": FULL_DISK_TIMEOUT}
        due = [cause for cause, limit in limits.items() if durations[cause] > limit / 4]
        if not (timeout and due and self._ha.is_leader()):
            self._no_failover = "" if timeout else "timers.stall_timeout is 0"
            self._takeover_possible.observe(False)
            return
        before, self._no_failover = self._no_failover, node_fencing.why_not_fence(self._ha)
        if self._no_failover not in ("", before):
            logger.warning(
                "not fencing this primary although %s: %s", FENCING_CAUSES[due[0]], self._no_failover
            )
        self._takeover_possible.observe(not self._no_failover)
        durations = self.durations()  # the stall may have ended while the others were queried
        for cause in due:
            if durations[cause] >= limits[cause] and self._takeover_possible.seconds >= limits[cause] / 2:
                self.fence.request(FENCING_CAUSES[cause], automatic=True)
                return

    def limit_shutdown(self) -> None:
        """Patroni's `primary_stop_timeout` would also apply before a switchover's candidate has all WAL."""
        ha, node = self._ha, self._node
        former_primary = node.role != "replica" and not ha.is_leader()
        self._stopping.observe(
            node.state == "stopping" and former_primary and not ha.patroni.received_sigterm
        )
        if self._stopping.seconds > SHUTDOWN_TIMEOUT:
            logger.warning("the former primary has not finished its shutdown: killing it")
            self._stopping.observe(False)
            node_fencing.kill_postgres()
