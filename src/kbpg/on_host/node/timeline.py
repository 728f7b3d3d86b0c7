"""Promote no node while another one has a later timeline of the same cluster.

The consensus store normally prevents that, but not if it was restored from a snapshot. So this queries the db hosts
of the node's own configuration, which answer GET /timeline from their disks.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from kbpg.common import wal
from kbpg.on_host.node import decisions
from kbpg.on_host.node.adapter.node import PRIMARY_ROLES, STANDBY_LEADER, Node
from kbpg.on_host.node.decisions import TimelineReport
from kbpg.on_host.node.first_primary import is_deliberate_promotion

CONNECT_TIMEOUT = 1.0
READ_TIMEOUT = 2.0

logger = logging.getLogger("kbpg")


def latest_timeline(data_directory: Path) -> int:
    """Return the latest of which the node has WAL, or 0. History files may be those of abandoned timelines."""
    try:
        names = [each.name for each in (data_directory / "pg_wal").iterdir()]
    except OSError:
        return 0
    return max((wal.timeline_of(name) for name in names if wal.is_segment(name)), default=0)


class TimelineCheck:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._first_check: float | None = None
        self._has_seen_primary = False
        self._passed_at = -math.inf
        self.later_timeline: str | None = None
        """Why this node was last kept from becoming the primary; None once the cluster has one."""

    def observe_cluster(self, *, is_streaming: bool) -> None:
        node = self._node
        if not node.store.has_leader_key:
            return
        has_primary = (
            node.postgres.role in (*PRIMARY_ROLES, STANDBY_LEADER) if node.has_lock else is_streaming
        )
        if has_primary:
            self._has_seen_primary = True
            self.later_timeline = None

    def may_take_lock(self, others_agree: Callable[[], bool]) -> bool:
        """Both checks run at once, so that an unreachable host delays a failover only once."""
        node = self._node
        if node.postgres.is_primary() or node.in_standby_cluster or is_deliberate_promotion(node):
            agreed = others_agree()
        else:
            with ThreadPoolExecutor() as pool:
                check = pool.submit(self._check)
                agreed = others_agree() and check.result()
        self._passed_at = time.monotonic() if agreed else -math.inf
        return agreed

    def may_promote(self) -> bool:
        """A node also has the lock without an election: after its restart, or in a store that is out of date."""
        return time.monotonic() - self._passed_at < self._node.store.ttl or self._check()

    def own_report(self) -> TimelineReport:
        postgres = self._node.postgres
        timeline = latest_timeline(postgres.data_directory)
        return TimelineReport(timeline, postgres.system_identifier if timeline else None)

    def _fetch_report(self, host: str) -> TimelineReport:
        """An earlier kbpg version answers with Patroni's status, which has the same keys while PostgreSQL runs."""
        try:
            body = self._node.fetch(
                host, "/timeline", connect_timeout=CONNECT_TIMEOUT, read_timeout=READ_TIMEOUT
            )
            return TimelineReport(int(body.get("timeline") or 0), body.get("database_system_identifier"))
        except Exception as error:  # noqa: BLE001 (however it fails, that host has not answered)
            return TimelineReport(refused=isinstance(error.__cause__, ConnectionRefusedError))

    def _check(self) -> bool:
        hosts = self._node.settings.other_db_hosts
        with ThreadPoolExecutor() as pool:
            others = dict(zip(hosts, pool.map(self._fetch_report, hosts), strict=True))
        self.later_timeline = decisions.find_later_timeline(self.own_report(), others)
        if self.later_timeline:
            logger.warning("not becoming the primary: %s", self.later_timeline)
            return False
        self._first_check = self._first_check or time.monotonic()
        waited = time.monotonic() - self._first_check
        starting = decisions.hosts_to_wait_for(others, has_seen_primary=self._has_seen_primary, waited=waited)
        if starting:
            logger.info("waiting for Patroni on %s, which may have a later timeline", ", ".join(starting))
        return not starting
