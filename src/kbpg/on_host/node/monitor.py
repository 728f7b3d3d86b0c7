"""Run the probes inside Patroni, report their results, and have a stalled primary fenced."""

from __future__ import annotations

import logging
import os
import signal
import time
from contextlib import suppress

from kbpg.on_host.node import decisions, fencing
from kbpg.on_host.node.adapter.node import REPLICA, Document, Node
from kbpg.on_host.node.decisions import FENCING_CAUSES, STALL_THRESHOLD, Stall
from kbpg.on_host.node.probes import MB, SAMPLE_QUERY, Clock, Disk, Sample, Stopwatch, Wal, ping_postmaster
from kbpg.on_host.node.shutdown import ShutdownTimer, find_stopping_postmaster
from kbpg.on_host.node.staleness import Staleness
from kbpg.on_host.node.threads import failing_threads, repeat

logger = logging.getLogger("kbpg")


class Monitor:
    def __init__(self, node: Node, clock: Clock) -> None:
        self._node = node
        self._postgres = node.postgres
        self.disk = Disk(clock, node.postgres.data_directory.parent)
        self.wal = Wal(clock)
        self.postmaster = Stopwatch(clock)
        self.staleness = Staleness()
        self.fence = fencing.Fence(node, self._disk_works)
        self._takeover_possible = Stopwatch(clock)
        self._unlocked = Stopwatch(clock)
        self._shutdown = ShutdownTimer(clock)
        self._stopping = Stopwatch(clock)
        self._no_failover: str | None = None

    def start(self) -> None:
        repeat(1.0, self.disk.check)
        repeat(1.0, self.check_wal)
        repeat(5.0, self.check_postmaster)  # PostgreSQL logs each of these connections
        repeat(5.0, self.keep_reserve)
        repeat(1.0, self.fence_if_stalled)
        repeat(1.0, self.limit_shutdown)
        repeat(1.0, self.finish_smart_shutdown)

    # --- Probes ---

    def check_wal(self) -> None:
        try:
            running = self._postgres.is_running
            sample = Sample(*self._postgres.query_from_thread(SAMPLE_QUERY)[0]) if running else Sample()
        except Exception:  # noqa: BLE001 (Patroni reports a PostgreSQL that it cannot query)
            sample = Sample()
        if sample.last_message not in (None, self.wal.sample.last_message) or self._node.in_failsafe_mode:
            self.staleness.in_contact(time.monotonic())
        if self._node.in_failsafe_mode and sample.replayed:  # nothing is published then
            self.staleness.primary_is_at(sample.flushed, time.monotonic())
        self.wal.observe(sample, self.staleness.replayed(sample.replayed or sample.flushed))

    def check_postmaster(self) -> None:
        ping_postmaster(f"/run/postgresql/.s.PGSQL.{self._postgres.port}", self.postmaster)

    def keep_reserve(self) -> None:
        if self._postgres.is_running:  # a clone or a restore may need the space
            self.disk.keep_reserve(self._node.settings.disk_reserve)

    def store_has_responded(self) -> None:
        leader_lsn = self._node.store.leader_lsn
        now = time.monotonic()
        self.staleness.in_contact(now)
        self._unlocked.observe(leader_lsn is None)
        if leader_lsn is not None:
            self.staleness.primary_is_at(leader_lsn, now)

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

    def stall(self) -> Stall | None:
        return decisions.find_stall(self.durations())

    def _disk_works(self) -> bool:
        return (
            self.disk.blocked.seconds < STALL_THRESHOLD
            and not self.disk.full.seconds
            and self.disk.free >= 32 * MB
        )

    def report(self) -> Document:
        """The controller and the other nodes read this, also those of other kbpg versions."""
        stall = self.stall()
        return {
            "stall": stall.cause if stall else "",
            "stall_seconds": round(stall.seconds, 1) if stall else 0,
            "disk_error": self.disk.error,
            "no_failover": self._no_failover or "",
            "fit": not decisions.is_impaired(stall) and self.disk.has_space,
            "fenced": self.fence.reason or "",
            "fencings": fencing.recent_fencings(),
            "delay": round(self.staleness.delay, 1) if self.wal.sample.replayed else 0,
            "failing_threads": failing_threads(),
        }

    def gauges(self) -> dict[str, float]:
        report = self.report()
        return {
            "recent_fencings": report["fencings"],
            "replay_delay_seconds": report["delay"],
            "lock_waiters": self.wal.sample.lock_waiters,
        }

    # --- What follows from them ---

    def may_serve_reads(self, limit: float, *, primary_exists: bool) -> bool:
        return not decisions.is_stale(
            limit,
            delay=self.staleness.delay,
            postmaster_blocked_for=self.postmaster.seconds,
            unverified_for=self.staleness.unverified(time.monotonic()) - self._node.store.loop_wait,
            primary_exists=primary_exists,
        )

    def is_cut_off(self, limit: float) -> bool:
        seconds = self.staleness.without_contact(time.monotonic())
        return decisions.is_cut_off(limit, without_contact_for=seconds, ttl=self._node.store.ttl)

    def yields_election(self) -> bool:
        is_replica = self.wal.sample.replayed is not None
        return decisions.yields_election(
            self.stall(), is_replica=is_replica, unlocked_for=self._unlocked.seconds
        )

    def fence_if_stalled(self) -> None:
        timeout = self._node.settings.stall_timeout
        causes = decisions.suspected_causes(self.durations(), timeout)
        if not (timeout and causes and self._node.is_leader):
            self._no_failover = None if timeout else "timers.stall_timeout is 0"
            self._takeover_possible.observe(False)
            return
        obstacle = fencing.why_not_fence(self._node)
        if obstacle and obstacle != self._no_failover:
            logger.warning("not fencing this primary although %s: %s", FENCING_CAUSES[causes[0]], obstacle)
        self._no_failover = obstacle
        self._takeover_possible.observe(not obstacle)
        possible_for = self._takeover_possible.seconds
        durations = self.durations()  # the stall may have ended while the others were queried
        for cause in causes:
            stall = Stall(cause, durations[cause])
            if decisions.must_fence(stall, stall_timeout=timeout, takeover_possible_for=possible_for):
                self.fence.request(FENCING_CAUSES[cause], automatic=True)
                return

    def limit_shutdown(self) -> None:
        """Patroni's `primary_stop_timeout` would also apply before a switchover's candidate has all WAL."""
        is_former_primary = self._postgres.role != REPLICA and not self._node.is_leader
        is_stopping = self._postgres.state == "stopping"
        if not (is_stopping and is_former_primary) or self._node.is_exiting:
            self._shutdown.reset()
        elif self._shutdown.has_stalled():
            logger.warning("the former primary has not finished its shutdown: killing it")
            self._shutdown.reset()
            fencing.kill_postgres()

    def finish_smart_shutdown(self) -> None:
        """The postmaster ignores SIGINT during a fast or immediate shutdown, the only ones that kbpg requests."""
        postmaster = find_stopping_postmaster(self._postgres.data_directory)
        self._stopping.observe(postmaster)
        if postmaster and decisions.must_shut_down_fast(
            stopping_for=self._stopping.seconds,
            patroni_state=self._postgres.state,
            is_paused=self._node.is_paused,
        ):
            logger.warning("PostgreSQL is in a shutdown that Patroni has not requested: making it a fast one")
            self._stopping.observe(False)
            with suppress(ProcessLookupError):
                os.kill(postmaster, signal.SIGINT)
