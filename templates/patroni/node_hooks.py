"""Attach the monitor to Patroni's HA loop and REST API.

The API gains `kbpg` in a node's status, `kbpg_node_*` in /metrics, the parameters `delay` and `primaries` of
/replica, and POST /fence.
"""

from __future__ import annotations

import logging
import time
from typing import Any

from node_monitor import Monitor
from node_probes import Clock

FENCE_TIMEOUT = 4.0

logger = logging.getLogger("kbpg")


def extend_ha(cls: Any) -> None:
    init, run_cycle = cls.__init__, cls.run_cycle
    touch_member, is_healthiest_node = cls.touch_member, cls.is_healthiest_node

    def init_with_monitor(ha: Any, *arguments: Any) -> None:
        init(ha, *arguments)
        ha.kbpg = Monitor(ha, Clock())
        ha.kbpg.start()

    def touch_and_record(ha: Any) -> Any:
        if written := touch_member(ha):
            ha.kbpg.store_has_responded()
        return written

    cls.__init__, cls.touch_member = init_with_monitor, touch_and_record
    cls.run_cycle = lambda ha: ha.kbpg.fence.run_cycle(lambda: run_cycle(ha))
    cls.is_healthiest_node = lambda ha: not ha.kbpg.yields_election() and is_healthiest_node(ha)


def extend_rewind(cls: Any) -> None:
    pg_rewind = cls.pg_rewind

    def rewind_and_advance_source(rewind: Any, source: dict[str, Any]) -> Any:
        succeeded = pg_rewind(rewind, source)
        if succeeded:
            write_wal_record(source)
        return succeeded

    cls.pg_rewind = rewind_and_advance_source


def write_wal_record(source: dict[str, Any]) -> None:
    """Make the source of a rewind commit an empty transaction.

    The rewound node is consistent at the source's insert position. On an idle source, that may lie beyond the last
    record that is flushed, or beyond the header of a page that has no record yet.
    """
    from patroni.postgresql.connection import get_connection_cursor

    try:
        with get_connection_cursor(**source) as cursor:
            cursor.execute("select pg_catalog.pg_current_xact_id() where not pg_catalog.pg_is_in_recovery()")
    except Exception as error:  # noqa: BLE001 (the rewind has succeeded, and any later write will do)
        logger.warning("could not write a WAL record on the source of the rewind: %s", error)


def format_metrics(monitor: Monitor) -> str:
    report = monitor.report()
    gauges = {
        "stall_seconds": {f'{{cause="{cause}"}}': seconds for cause, seconds in monitor.durations().items()},
        "recent_fencings": {"": report["fencings"]},
        "replay_delay_seconds": {"": report["delay"]},
        "lock_waiters": {"": monitor.wal.sample.lock_waiters},
    }
    return "".join(
        f"# TYPE kbpg_node_{name} gauge\n"
        + "".join(f"kbpg_node_{name}{labels} {value:g}\n" for labels, value in values.items())
        for name, values in gauges.items()
    )


def _parameter(handler: Any, name: str) -> int:
    text = handler.path_query.get(name, [""])[0]
    return int(text) if text.isdecimal() else 0


def _fence(handler: Any) -> None:
    """Respond with 200 only once PostgreSQL has been killed."""
    fence, ends = handler.server.patroni.ha.kbpg.fence, time.monotonic() + FENCE_TIMEOUT
    fence.request("kbpg failover --fence", automatic=False)
    while not (fenced := fence.reason) and time.monotonic() < ends:
        time.sleep(0.05)
    handler.write_response(*((200, "fenced") if fenced else (503, "not fenced")))


def extend_api(cls: Any, check_access: Any) -> None:
    get_status, write_response = cls.get_postgresql_status, cls.write_response

    def get_status_with_report(handler: Any, *arguments: Any, **options: Any) -> Any:
        status, monitor = get_status(handler, *arguments, **options), handler.server.patroni.ha.kbpg
        if replayed := status.get("xlog", {}).get("replayed_location"):
            monitor.staleness.replayed(replayed)
            limit, primaries = _parameter(handler, "delay"), _parameter(handler, "primaries")
            if limit and primaries and monitor.is_cut_off(limit):
                status["state"] = "isolated"  # haproxy.cfg closes its sessions then
            elif limit and not monitor.may_serve_reads(limit, primary_exists=primaries > 0):
                status["state"] = "stale"
        return status | {"kbpg": monitor.report()}

    def write_with_metrics(handler: Any, code: int, body: str, *arguments: Any, **options: Any) -> None:
        if handler.path == "/metrics":
            body += format_metrics(handler.server.patroni.ha.kbpg)
        write_response(handler, code, body, *arguments, **options)

    cls.get_postgresql_status, cls.write_response = get_status_with_report, write_with_metrics
    cls.do_POST_fence = check_access(_fence)
    cls.disable_nagle_algorithm = (
        True  # responses would wait for a delayed ACK, and a switchover needs several
    )
