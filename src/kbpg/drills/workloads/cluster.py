"""What the workloads need from the cluster: disk space, connections, pgvector and a table."""

from typing import Any

import psycopg
from psycopg.sql import SQL, Identifier

from kbpg.common.errors import HostError, NotConverged, Refused
from kbpg.common.meter import format_bytes
from kbpg.common.wait import Poll
from kbpg.drills import database
from kbpg.drills.observer import DrillCluster
from kbpg.drills.workloads.catalogue import DIRECT_CONNECTIONS, REPORT_ROWS, REPORT_TABLE, WAL_PER_MINUTE
from kbpg.drills.workloads.clients import numbered_rows
from kbpg.engine.transport import sql
from kbpg.engine.transport.host import Writer
from kbpg.inventory.model import Inventory
from kbpg.services.layout import host_paths, repository_path
from kbpg.services.machine import DiskFact

SPARE_DISK_SPACE = 1 << 30
"""Bytes for the tables, and as a margin."""
REPLAY_TIMEOUT = 120.0


def connection_limit_problem(inventory: Inventory) -> str:
    """Return why the workloads would take more than half of the direct connections, or ""."""
    limit = inventory.haproxy.max_direct_connections
    if not limit or limit >= 2 * DIRECT_CONNECTIONS:
        return ""
    return f"haproxy.max_direct_connections is {limit}, and the workloads need {DIRECT_CONNECTIONS} of them"


def require_disk_space(drill_cluster: DrillCluster, minutes: float) -> None:
    """Raise `Refused` unless each db host and the repository host could keep all WAL of the drill."""
    context = drill_cluster.context
    needed = SPARE_DISK_SPACE + int(minutes * WAL_PER_MINUTE)
    paths = [(name, host_paths(context).data_mount) for name in context.db_names]
    if repository := context.inventory.repository_host:
        paths.append((repository.name, repository_path(context)))
    for name, path in paths:
        disk = drill_cluster.runtime.read(DiskFact(path), name)
        if disk is None:
            raise Refused(f"could not read the free disk space at {path} on {name}", hint="kbpg diagnose")
        if disk.free < needed:
            raise Refused(
                f"the workloads need {format_bytes(needed)} of disk space, "
                f"but {name} has {format_bytes(disk.free)} free at {path}",
                hint="free disk space, or use fewer --minutes",
            )


def create_objects(drill_cluster: DrillCluster) -> None:
    """Create pgvector and the report's table in the drill database, and wait until the replicas have them."""
    table = Identifier("public", REPORT_TABLE)
    user = Identifier(drill_cluster.context.credentials.app_user)
    drill_cluster.execute_on_primary(
        database.superuser_login(drill_cluster.context),
        SQL("create extension vector schema public"),
        SQL("create table {} {}").format(table, numbered_rows(REPORT_ROWS)),
        SQL("alter table {} owner to {}").format(table, user),
        SQL("grant all on schema public to {}").format(user),
    )
    _await_replay(drill_cluster)


def drop_objects(drill_cluster: DrillCluster) -> None:
    """Undo `create_objects`, and wait until the replicas have caught up."""
    drill_cluster.execute_on_primary(
        database.superuser_login(drill_cluster.context),
        SQL("drop extension vector"),
        SQL("drop table {}").format(Identifier("public", REPORT_TABLE)),
    )
    _await_replay(drill_cluster)


def wal_position(drill_cluster: DrillCluster) -> int:
    return int(
        _fetch_value(drill_cluster, drill_cluster.current_primary(), "select pg_current_wal_lsn() - '0/0'")
    )


def _await_replay(drill_cluster: DrillCluster) -> None:
    """Wait until the replicas, except delayed ones, have replayed all WAL so far. Raises `KbpgError`."""
    primary = drill_cluster.current_primary()
    position = wal_position(drill_cluster)
    query = f"select pg_last_wal_replay_lsn() - '0/0' >= {position}"
    behind = [name for name in drill_cluster.context.topology.current if name != primary]
    for _ in Poll(REPLAY_TIMEOUT, 0.5):
        behind = [name for name in behind if not _fetch_value(drill_cluster, name, query)]
        if not behind:
            return
    raise NotConverged(
        f"timed out after {REPLAY_TIMEOUT:g} s waiting for {', '.join(behind)} to replay WAL",
        hint="kbpg diagnose",
    )


def _fetch_value(drill_cluster: DrillCluster, name: str, query: str) -> Any:
    def fetch(host: Writer) -> Any:
        try:
            with sql.connect(host, drill_cluster.context.superuser_login(), catalog=True) as connection:
                return sql.fetch_rows(connection, query)[0][0]
        except (OSError, psycopg.Error) as error:
            raise HostError(name, f"query failed: {sql.short_error_message(error)}") from error

    return drill_cluster.links.call_on_host(name, fetch)
