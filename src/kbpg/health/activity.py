"""Query the primary for current sessions and lock waits."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

lazy import psycopg

from kbpg.cluster.replicas import find_primary
from kbpg.common.errors import HostError
from kbpg.engine.model import Runtime
from kbpg.engine.transport import sql
from kbpg.services import pgbouncer
from kbpg.services.sessions import Backend

_SESSIONS_QUERY = """
select pid, coalesce(usename, ''), coalesce(datname, ''), coalesce(application_name, ''),
       coalesce(host(client_addr), 'local'), coalesce(state, ''),
       extract(epoch from clock_timestamp() - xact_start)::float8,
       extract(epoch from clock_timestamp() - query_start)::float8,
       coalesce(wait_event_type || ': ' || wait_event, ''), pg_blocking_pids(pid), textsend(query),
       coalesce((select pg_encoding_to_char(encoding) from pg_database where oid = datid), 'UTF8')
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
    rows = query_node(runtime, find_primary(runtime), _SESSIONS_QUERY)
    found = [_parse_session(row) for row in rows]
    behind = _client_addresses_by_backend_pid(runtime)
    return [replace(each, client=behind.get(each.pid, each.client)) for each in found]


def _parse_session(row: tuple[Any, ...]) -> ActiveSession:
    """The statement is in the encoding of the session's database."""
    *columns, statement, encoding = row
    try:
        columns.append(statement.decode(encoding.replace("WIN", "cp"), errors="replace"))
    except LookupError:  # such as SQL_ASCII
        columns.append(statement.decode(errors="replace"))
    return ActiveSession(*columns)


def _client_addresses_by_backend_pid(runtime: Runtime) -> dict[int, str]:
    """Return the client address that each PgBouncer connection to the primary is serving, by backend pid."""
    found: dict[int, str] = {}
    for name in (name for name in runtime.context.proxy_names if name in runtime.hosts):
        with suppress(HostError):  # the clients of an unresponsive PgBouncer stay unknown
            clients = pgbouncer.run_show_command(runtime.context, runtime.hosts[name], "CLIENTS")
            servers = pgbouncer.run_show_command(runtime.context, runtime.hosts[name], "SERVERS")
            for server, address in pgbouncer.client_addresses(clients, servers).items():
                if server.port == runtime.context.inventory.ports.primary:
                    found[server.pid] = f"{address} via {name}"
    return found


def find_blocking_sessions(
    found: Sequence[ActiveSession],
) -> Iterator[tuple[ActiveSession, list[ActiveSession]]]:
    """Yield each session at the root of a lock wait chain, with all sessions it blocks directly or indirectly."""
    for each in found:
        if not each.blocked_by and (waiting := queue_behind(each.pid, found)):
            yield each, waiting


def queue_behind[Session: (ActiveSession, Backend)](pid: int, sessions: Sequence[Session]) -> list[Session]:
    queue: list[Session] = []
    reached = {pid}
    while more := [
        each for each in sessions if each.pid not in reached and not reached.isdisjoint(each.blocked_by)
    ]:
        queue += more
        reached |= {each.pid for each in more}
    return queue


def query_node(runtime: Runtime, node: str, query: str) -> list[tuple[Any, ...]]:
    """Return the rows of a query that runs as the superuser. Raises `HostError`."""
    host = runtime.hosts[node]
    try:
        with sql.connect(host, runtime.context.superuser_login()) as connection:
            return sql.fetch_rows(connection, query)
    except (OSError, psycopg.Error) as error:
        raise HostError(host.name, sql.short_error_message(error)) from error
