"""Answer HAProxy's health checks cheaply: on a connection that stays open, and without a query where possible.

Patroni's status query reads pg_authid, so a lock on that table would make a healthy primary miss its checks.
`handler` is Patroni's `patroni.api.RestApiHandler`. See docs/adr/0037-closing-sessions.md.
"""

from __future__ import annotations

import time
from typing import Any

CHECK_HEADER = "Kbpg-Check"
"""Set by haproxy.cfg."""
IDLE_TIMEOUT = 5.0
"""Seconds until an unused connection is closed. Each one holds a thread, for which Patroni waits when it exits."""
CONNECTION_LIFETIME = 60.0
"""Seconds until HAProxy must connect again, and so sees a new certificate or TLS mode."""


def sampled_status(patroni: Any) -> dict[str, Any] | None:
    """Return the status from the monitor's last sample, or None if only a query can tell.

    That is the case while the role changes, and on a replica that was behind when it was sampled.
    """
    node, sample, cluster = patroni.postgresql, patroni.ha.kbpg.wal.sample, patroni.dcs.cluster
    if node.state != "running" or not sample.flushed or not cluster:
        return None
    status = {"state": node.state, "server_version": node.server_version}
    if node.role in ("primary", "master") and sample.replayed is None:
        return status | {"role": node.role}
    is_current = sample.replayed is not None and sample.replayed >= cluster.status.last_lsn
    if node.role == "replica" and is_current and not patroni.ha.is_leader():
        return status | {"role": node.role, "xlog": {"replayed_location": sample.replayed}}
    return None


def may_stay_open(handler: Any) -> bool:
    opened = vars(handler).setdefault("first_check", time.monotonic())
    return time.monotonic() - opened < CONNECTION_LIFETIME and not handler.server.patroni.received_sigterm


def extend_api(cls: Any) -> None:
    """This must be the first extension, so that it sees the final body of a response."""
    get_status, write_response = cls.get_postgresql_status, cls.write_response

    def get_status_without_query(handler: Any, *arguments: Any, **options: Any) -> Any:
        status = sampled_status(handler.server.patroni) if CHECK_HEADER in handler.headers else None
        return status or get_status(handler, *arguments, **options)

    def write_and_stay_open(
        handler: Any,
        code: int,
        body: str,
        content_type: str = "text/html",
        headers: dict[str, str] | None = None,
    ) -> None:
        headers = dict(headers or {})
        if CHECK_HEADER in handler.headers and may_stay_open(handler):
            handler.connection.settimeout(IDLE_TIMEOUT)
            headers["Connection"] = "keep-alive"
            headers["Content-Length"] = str(len(body.encode()))
        write_response(handler, code, body, content_type, headers)

    cls.get_postgresql_status = get_status_without_query
    cls.write_response = write_and_stay_open
