"""Query the primary for current sessions, lock waits and the most expensive statements."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from kbpg.cluster.replicas import find_primary
from kbpg.engine.model import Runtime
from kbpg.errors import HostError, Refused
from kbpg.hosts import sql
from kbpg.inventory.types import METRICS_ROLE
from kbpg.services import pgbouncer
from kbpg.services.layout import POOLER_USER, REPLICATION_USER, REWIND_USER

# --- Sessions ---


_SESSIONS_QUERY = """
select pid, coalesce(usename, ''), coalesce(datname, ''), coalesce(application_name, ''),
       coalesce(host(client_addr), 'local'), coalesce(state, ''),
       extract(epoch from clock_timestamp() - xact_start)::float8,
       extract(epoch from clock_timestamp() - query_start)::float8,
       coalesce(wait_event_type || ': ' || wait_event, ''), pg_blocking_pids(pid), query
  from pg_stat_activity
 where backend_type = 'client backend' and pid <> pg_backend_pid()
   and (state <> 'idle' or state is null)
 order by xact_start nulls last
"""


@dataclass(frozen=True)
class ActiveSession:
    """A session that is active, waiting, or has an open transaction.

    `client` is its address; for a PgBouncer connection, the application's address if PgBouncer reports it.
    `open_seconds` is the age of its transaction and `seconds` that of its last statement, None if there is none.
    `blocked_by` are the pids of the sessions that block it.
    """

    pid: int
    role: str
    database: str
    application: str
    client: str
    state: str
    open_seconds: float | None
    seconds: float | None
    waits_for: str
    blocked_by: Sequence[int]
    statement: str


def list_active_sessions(runtime: Runtime) -> list[ActiveSession]:
    """Return the non-idle sessions on the primary, oldest transaction first. Raises `HostError`."""
    found = [ActiveSession(*row) for row in _query_primary(runtime, _SESSIONS_QUERY)]
    behind = _client_addresses_by_backend_pid(runtime)
    return [replace(each, client=behind.get(each.pid, each.client)) for each in found]


def _client_addresses_by_backend_pid(runtime: Runtime) -> dict[int, str]:
    """Return the client address that each PgBouncer server connection is serving, by backend pid."""
    found: dict[int, str] = {}
    for name in (name for name in runtime.context.proxy_names if name in runtime.hosts):
        with suppress(HostError):  # the clients of an unresponsive PgBouncer stay unknown
            clients = pgbouncer.run_show_command(runtime.context, runtime.hosts[name], "CLIENTS")
            by_link = {(client["process"], client["ptr"]): client["addr"] for client in clients}
            for server in pgbouncer.run_show_command(runtime.context, runtime.hosts[name], "SERVERS"):
                if address := by_link.get((server["process"], server["link"])):
                    found[int(server["remote_pid"])] = f"{address} via {name}"
    return found


def find_blocking_sessions(
    found: Sequence[ActiveSession],
) -> Iterator[tuple[ActiveSession, list[ActiveSession]]]:
    """Yield each session at the root of a lock wait chain, with all sessions it blocks directly or indirectly."""
    by_pid: Mapping[int, ActiveSession] = {each.pid: each for each in found}
    for each in found:
        if each.blocked_by:
            continue
        waiting, reached = list[ActiveSession](), {each.pid}
        while more := [one for one in found if one.pid not in reached and reached & {*one.blocked_by}]:
            waiting += more
            reached |= {one.pid for one in more}
        if waiting:
            yield by_pid[each.pid], waiting


# --- pg_stat_statements ---


STATEMENT_SORT_ORDERS = {
    "total": ("total_exec_time", "total time"),
    "mean": ("mean_exec_time", "mean time"),
    "calls": ("calls", "calls"),
    "rows": ("rows", "rows"),
    "temp": ("temp_blks_written", "temporary files"),
}
"""The sort orders for statements: the column and a description."""
_STATEMENTS_QUERY = """
select coalesce(rolname, ''), coalesce(datname, ''), calls, total_exec_time / 1000, mean_exec_time / 1000, rows,
       temp_blks_written * 8192, query
  from pg_stat_statements s
  left join pg_roles r on r.oid = s.userid left join pg_database d on d.oid = s.dbid
 where query <> '<insufficient privilege>' and not coalesce({hidden}, false)
 order by {order} desc limit {limit}
"""
# The statements of kbpg, Patroni, the exporters and PgBouncer. Its session reset runs as each client's role
_INTERNAL_STATEMENTS_FILTER = rf"""
rolname in ('{POOLER_USER}', '{METRICS_ROLE}', '{REPLICATION_USER}', '{REWIND_USER}')
or (rolname = current_user and (datname = 'postgres' or query ~* '\mpg_'))
or query in ('CLOSE ALL', 'SET SESSION AUTHORIZATION DEFAULT', 'RESET ALL', 'UNLISTEN *', 'DISCARD TEMP',
             'DISCARD SEQUENCES')
or query ~ '^(SELECT pg_catalog\.(pg_advisory_unlock_all|set_config|pg_terminate_backend)\(|SET application_name=)'
"""


@dataclass(frozen=True)
class StatementStats:
    """A normalized statement and its cost: time, rows, and bytes of temporary files."""

    role: str
    database: str
    calls: int
    total_seconds: float
    mean_seconds: float
    rows: int
    temporary_bytes: int
    text: str


def list_top_statements(runtime: Runtime, order: str, limit: int, *, internal: bool) -> list[StatementStats]:
    """`order` is a key of `STATEMENT_SORT_ORDERS`. Raises `Refused`, `HostError`.

    The cluster's own statements are included only with `internal`.
    """
    hidden = "false" if internal else _INTERNAL_STATEMENTS_FILTER
    query = _STATEMENTS_QUERY.format(order=STATEMENT_SORT_ORDERS[order][0], limit=int(limit), hidden=hidden)
    try:
        return [StatementStats(*row) for row in _query_primary(runtime, query)]
    except HostError as error:
        if "pg_stat_statements must be loaded" in error.reason:
            why = "pg_stat_statements is not in the inventory's shared_preload_libraries"
            raise Refused(f"statement statistics are not available: {why}") from error
        if 'relation "pg_stat_statements" does not exist' not in error.reason:
            raise
        raise Refused("the pg_stat_statements extension is not installed yet", hint="kbpg step 05") from error


def reset_statement_stats(runtime: Runtime) -> None:
    """Reset pg_stat_statements on the primary. Raises `HostError`."""
    from psycopg.sql import SQL

    sql.execute(
        runtime.hosts[find_primary(runtime)],
        runtime.context.superuser_login(),
        SQL("select pg_stat_statements_reset()"),
    )


def _query_primary(runtime: Runtime, query: str) -> list[tuple[Any, ...]]:
    """Return the rows of a query on the primary. Raises `HostError`."""
    import psycopg

    host = runtime.hosts[find_primary(runtime)]
    try:
        with sql.connect(host, runtime.context.superuser_login()) as connection:
            return list(sql.fetch_rows(connection, query))
    except (OSError, psycopg.Error) as error:
        raise HostError(host.name, sql.short_error_message(error)) from error
