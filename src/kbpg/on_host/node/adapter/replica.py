"""The hooks for a replica-only host."""

from __future__ import annotations

import logging
from collections.abc import Callable

from patroni.postgresql import Postgresql
from patroni.postgresql.connection import get_connection_cursor

from kbpg.on_host.node.adapter.hooks import process
from kbpg.on_host.node.adapter.patching import HookSet

HOOKS = HookSet()

logger = logging.getLogger("kbpg")


@HOOKS.replaces(Postgresql, Postgresql.get_replica_timeline)
def get_replica_timeline(server: Postgresql, _: Callable[[], int | None]) -> int | None:
    """Use the socket. Patroni would log in with the replication password, which a delayed replica gets late."""
    try:
        with get_connection_cursor(**server.connection_pool.conn_kwargs, replication="database") as cursor:
            cursor.execute("IDENTIFY_SYSTEM")
            row = cursor.fetchone()
            return int(row[1]) if row else None
    except Exception as error:  # noqa: BLE001 (Patroni expects None)
        logger.warning("could not read the timeline: %s", error)
        return None


@HOOKS.replaces(Postgresql, Postgresql.replica_cached_timeline)
def replica_cached_timeline(
    _: Postgresql, original: Callable[[int | None], int | None], primary_timeline: int | None
) -> int | None:
    return process.replica.recent_timeline(lambda: original(primary_timeline))


@HOOKS.replaces(Postgresql, Postgresql.handle_parameter_change)
def resume_replay(_: Postgresql, original: Callable[[], None]) -> None:
    if not process.replica.is_paused_on_purpose():
        original()
