"""What kbpg adds to the responses of Patroni's REST API: `kbpg` in the status, metrics, and stricter read checks.

HAProxy's health checks are answered on a connection that stays open, and without a query where possible. Patroni's
status query reads pg_authid, so a lock on that table would make a healthy primary miss its checks.
See docs/adr/0037-closing-sessions.md.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from kbpg.on_host.node import decisions
from kbpg.on_host.node.adapter.node import PRIMARY_ROLES, REPLICA, STANDBY_LEADER, Document, Node
from kbpg.on_host.node.extension import Extension
from kbpg.on_host.node.probes import Sample

CHECK_HEADER = "Kbpg-Check"
"""Set by haproxy.cfg."""
IDLE_TIMEOUT = 5.0
"""Seconds until an unused connection is closed. Each one holds a thread, for which Patroni waits when it exits."""
CONNECTION_LIFETIME = 60.0
"""Seconds until HAProxy must connect again, and so sees a new certificate or TLS mode."""
WAL_END_KNOWN_QUERY = """
select not pg_is_in_recovery() or pg_last_wal_receive_lsn() is not null
    or exists (select from pg_stat_get_activity(null)
                where backend_type = 'startup'
                  and wait_event in ('RecoveryRetrieveRetryInterval', 'RecoveryWalStream'))
"""


@dataclass(frozen=True)
class Request:
    path: str
    query: Mapping[str, list[str]]
    is_health_check: bool

    @property
    def delay_limit(self) -> int:
        """The age in seconds from which a replica's data is stale; 0 for no limit."""
        return self._number("delay")

    @property
    def primary_exists(self) -> bool:
        """Whether the proxy can reach a primary."""
        return self._number("primaries") > 0

    def _number(self, name: str) -> int:
        text = self.query.get(name, [""])[0]
        return int(text) if text.isdecimal() else 0


def sampled_status(node: Node, sample: Sample) -> Document | None:
    """Return the status from the monitor's last sample, or None if only a query can tell.

    That is the case while the role changes, and on a replica that was behind when it was sampled.
    """
    postgres = node.postgres
    published_lsn = node.store.published_lsn
    if not postgres.is_running or not sample.flushed or published_lsn is None:
        return None
    status: Document = {"state": postgres.state, "server_version": postgres.version}
    if postgres.role in PRIMARY_ROLES and sample.replayed is None:
        return status | {"role": postgres.role}
    is_current = sample.replayed is not None and sample.replayed >= published_lsn
    if postgres.role == REPLICA and is_current and not node.is_leader:
        return status | {"role": postgres.role, "xlog": {"replayed_location": sample.replayed}}
    return None


def is_wal_end_known(node: Node) -> bool:
    """After a restart, a replica reports only the WAL that it has replayed, although its disk may have more.

    It starts to stream, or waits for WAL, only when it has replayed all of that.
    """
    if node.postgres.role in PRIMARY_ROLES:
        return True
    try:
        return node.postgres.is_running and bool(node.postgres.query_from_thread(WAL_END_KNOWN_QUERY)[0][0])
    except Exception:  # noqa: BLE001 (PostgreSQL has just stopped, or does not respond)
        return False


class Connection:
    """One client's connection, from its first request on."""

    def __init__(self, extension: Extension) -> None:
        self._extension = extension
        self._opened = time.monotonic()
        self._last_status: Document = {}

    def may_stay_open(self) -> bool:
        return time.monotonic() - self._opened < CONNECTION_LIFETIME and not self._extension.node.is_exiting

    def status(self, request: Request, query_status: Callable[[], Document]) -> Document:
        """Patroni fails the check of /replica for any state but `running`."""
        extension = self._extension
        monitor = extension.monitor
        sampled = sampled_status(extension.node, monitor.wal.sample) if request.is_health_check else None
        # Checked before the positions are read, because replay may finish in between
        wal_end_known = not request.is_health_check and is_wal_end_known(extension.node)
        status = sampled or query_status()
        if replayed := status.get("xlog", {}).get("replayed_location"):
            monitor.staleness.replayed(replayed)
            limit = request.delay_limit
            if limit and request.primary_exists and monitor.is_cut_off(limit):
                status["state"] = "isolated"  # haproxy.cfg closes its sessions then
            elif limit and not monitor.may_serve_reads(limit, primary_exists=request.primary_exists):
                status["state"] = "stale"
        report = monitor.report() | {"later_timeline": extension.timelines.later_timeline}
        report["sync"] = extension.node.store.final_sync_state
        report["wal_end_known"] = wal_end_known
        self._last_status = status | {"kbpg": report}
        return self._last_status

    def status_code(self, request: Request, patroni_code: int) -> int:
        """At a standby site, the leader passes the check of /replica too, and no node does if the site is stale."""
        site = self._extension.site
        if request.path != "/replica" or not site.is_standby:
            return patroni_code
        limit = request.delay_limit
        if limit and decisions.is_site_stale(
            limit, lag=site.lag.seconds, primary_exists=request.primary_exists
        ):
            return 503
        status = self._last_status
        is_leader = status.get("role") == STANDBY_LEADER and status.get("state") == "running"
        return 200 if is_leader and self._extension.node.serves_reads else patroni_code


def format_metrics(extension: Extension) -> str:
    lines = _format_gauges("kbpg_site", extension.site.gauges())
    lines.append("# TYPE kbpg_node_stall_seconds gauge\n")
    for cause, seconds in extension.monitor.durations().items():
        lines.append(f'kbpg_node_stall_seconds{{cause="{cause}"}} {seconds:g}\n')
    lines += _format_gauges("kbpg_node", extension.monitor.gauges())
    return "".join(lines)


def _format_gauges(prefix: str, gauges: Mapping[str, float]) -> list[str]:
    lines = []
    for name, value in gauges.items():
        number = f"{value:d}" if isinstance(value, int) else f"{value:g}"
        lines += [f"# TYPE {prefix}_{name} gauge\n", f"{prefix}_{name} {number}\n"]
    return lines
