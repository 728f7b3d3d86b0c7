"""The hooks that make a former primary rejoin by itself. See docs/adr/0040-rewinds.md."""

from __future__ import annotations

import logging
import math
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import patroni.postgresql  # noqa: F401 (patroni.ha cannot be imported first)
from patroni.dcs import Leader
from patroni.ha import Ha
from patroni.postgresql import Postgresql
from patroni.postgresql.connection import get_connection_cursor
from patroni.postgresql.rewind import Rewind

from kbpg.on_host.node import rewind
from kbpg.on_host.node.adapter.node import PRIMARY_ROLES, STANDBY_LEADER, Document
from kbpg.on_host.node.adapter.patching import HookSet
from kbpg.on_host.node.decisions import FENCING_CAUSES
from kbpg.on_host.node.probes import MB
from kbpg.on_host.node.rewind_files import SOURCE_FILES_QUERY, FileSizes, SavedWal, free_bytes_after_rewind
from kbpg.on_host.node.site import RESTORE_SCRIPT

HOOKS = HookSet()
UNFINISHED = "pg_rewind failed after it had changed the data directory"
SPACE_CHECK_INTERVAL = 10.0

logger = logging.getLogger("kbpg")


# --- Running pg_rewind ---


class SpaceShortage:
    """Postpones a rewind that does not fit on the disk. Patroni would give up, and start the diverged server."""

    def __init__(self) -> None:
        self._message: str | None = None
        self._found_at = 0.0

    def record(self, missing_bytes: int) -> None:
        self._found_at = time.monotonic()
        self._message = (
            "Can not run pg_rewind: No space left on device: "
            f"free {math.ceil(missing_bytes / MB)} MB more, or replace the data with kbpg reinit"
        )

    def enforce(self, ha: Ha) -> str | None:
        """Return why the rewind must wait, or make Patroni try again."""
        if self._message and time.monotonic() - self._found_at >= SPACE_CHECK_INTERVAL:
            self._message = None
            ha._rewind.trigger_check_diverged_lsn()
        return self._message


space_shortage = SpaceShortage()


@HOOKS.replaces(Rewind, Rewind.pg_rewind)
def pg_rewind(rewinder: Rewind, _: Callable[[Document], bool], conn_kwargs: Document) -> bool:
    server = rewinder._postgresql
    data_directory = Path(server.data_dir)
    SavedWal(data_directory).remove()
    source_files = _list_files(conn_kwargs)
    if not source_files:
        return False
    free_bytes = free_bytes_after_rewind(data_directory, source_files)
    if free_bytes < 0:
        space_shortage.record(-free_bytes)
        return False
    succeeded = _prepare_pg_rewind(server, conn_kwargs, free_bytes).run(source_files)
    if succeeded:
        _write_wal_record(conn_kwargs)
    return succeeded


def _list_files(source: Document) -> FileSizes | None:
    try:
        with get_connection_cursor(**source | rewind.CONNECTION_LIMITS) as cursor:
            cursor.execute(SOURCE_FILES_QUERY)
            return {os.fsdecode(path): size for path, size in cursor.fetchall()}
    except Exception as error:  # noqa: BLE001 (Patroni finds out whether the source is down)
        logger.warning("could not list the files on the source of the rewind: %s", error)
        return None


def _prepare_pg_rewind(server: Postgresql, source: Document, free_bytes: int) -> rewind.PgRewind:
    environment = server.config.write_pgpass(source) | rewind.ENVIRONMENT
    return rewind.PgRewind(
        data_directory=Path(server.data_dir),
        source=source,
        restore_command=f"sh {RESTORE_SCRIPT} %f %p {server.scope}" if RESTORE_SCRIPT.exists() else None,
        free_bytes=free_bytes,
        find_program=server.pgcommand,
        call=partial(server.cancellable.call, env=environment),
    )


def _write_wal_record(source: Document) -> None:
    """Make the source of a rewind commit an empty transaction.

    The rewound node is consistent at the source's insert position. On an idle source, that may lie beyond the last
    record that is flushed, or beyond the header of a page that has no record yet.
    """
    try:
        with get_connection_cursor(**source) as cursor:
            cursor.execute("select pg_catalog.pg_current_xact_id() where not pg_catalog.pg_is_in_recovery()")
    except Exception as error:  # noqa: BLE001 (the rewind has succeeded, and any later write will do)
        logger.warning("could not write a WAL record on the source of the rewind: %s", error)


# --- After a pg_rewind that has not finished ---


@HOOKS.replaces(Postgresql, Postgresql.start)
def start(
    server: Postgresql, original: Callable[..., bool | None], *arguments: Any, **options: Any
) -> bool | None:
    if rewind.is_unfinished(Path(server.data_dir)):
        logger.error("not starting PostgreSQL: %s", UNFINISHED)
        return False
    return original(*arguments, **options)


@HOOKS.replaces(Ha, Ha.recover)
def recover(ha: Ha, original: Callable[[], str]) -> str:
    """Patroni calls this in every cycle in which PostgreSQL is down."""
    data_directory = Path(ha.state_handler.data_dir)
    if not rewind.is_unfinished(data_directory):
        return original()
    SavedWal(data_directory).remove()
    if ha.has_lock(False):  # a standby leader keeps it during a rewind
        ha.release_leader_key_voluntarily()
        return f"{UNFINISHED}: released the leader lock"
    if obstacle := _why_not_clone(ha) or ha.reinitialize():
        return f"{UNFINISHED}; not replacing it yet: {obstacle}"
    return "reinitializing, because pg_rewind has left the data directory unusable"


def _why_not_clone(ha: Ha) -> str | None:
    leader = ha.cluster.leader
    if ha.is_paused():
        return "Patroni is paused"
    if not leader or not leader.conn_url:
        return "there is no primary"
    if not _is_healthy_leader(ha.fetch_node_status(leader.member).data):
        return f"{leader.name} is not a healthy primary"
    identifier = _fetch_system_identifier(ha, leader)
    if not identifier:
        return f"{leader.name} accepts no replication connection"
    if identifier != ha.state_handler.sysid:
        return f"{leader.name} has another system identifier"
    return None


def _is_healthy_leader(status: Document) -> bool:
    """A standby leader that streams stands for the other site's primary."""
    if status.get("state") != "running" or status.get("kbpg", {}).get("stall") in FENCING_CAUSES:
        return False
    if status.get("role") == STANDBY_LEADER:
        return status.get("replication_state") == "streaming"
    return status.get("role") in PRIMARY_ROLES


def _fetch_system_identifier(ha: Ha, leader: Leader) -> str | None:
    try:
        with ha.state_handler.get_replication_connection_cursor(**leader.conn_kwargs()) as cursor:
            cursor.execute("IDENTIFY_SYSTEM")
            return os.fsdecode(cursor.fetchall()[0][0])  # bytes, as the connection has no encoding
    except Exception as error:  # noqa: BLE001 (however it fails, the leader is not verified)
        logger.warning("could not read the system identifier of %s: %s", leader.name, error)
        return None
