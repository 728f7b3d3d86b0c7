"""The collector's session on one node. Every statement text is scrubbed before it leaves this module."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import psycopg
from psycopg.conninfo import make_conninfo
from psycopg.rows import namedtuple_row
from psycopg.sql import SQL, Identifier

from kbpg.on_host.history.minute import Counters, Entry, Reading, SessionGroup, SlowCall, Wait
from kbpg.on_host.history.model import CPU, Blocker, Statement
from kbpg.on_host.history.scrub import ELLIPSIS, MAX_LENGTH, scrub
from kbpg.on_host.lenient_text import lenient_adapters
from kbpg.on_host.own_sessions import (
    OWN_SETTINGS,
    disable_transaction_timeout,
    format_options,
)
from kbpg.on_host.protocol import AgentError

APPLICATION_NAME = "kbpg-history"
MAX_GROUPS = 200
"""Different waits per sample; those with the most sessions are kept."""
TRUNCATED_BYTES = 1020
"""By default, pg_stat_activity cuts a text at the last whole character within 1023 bytes."""
MAX_LOCK_QUEUES = 10
MAX_QUEUE_DEPTH = 6
"""With `MAX_LOCK_QUEUES`, this limits the calls of pg_blocking_pids, each of which locks the lock manager."""

_SESSION_SETTINGS = {
    **OWN_SETTINGS,
    "search_path": "pg_catalog",
    "default_transaction_read_only": "on",
    "statement_timeout": "20s",
    # If the collector freezes or its host dies, these release the session's snapshot and its connection slot
    "tcp_user_timeout": "30s",
    "idle_session_timeout": "60s",
    "work_mem": "32MB",  # pg_stat_statements would write its result to a temporary file
    "jit": "off",
}
_CLIENT_SETTINGS = {
    "application_name": APPLICATION_NAME,
    "connect_timeout": "10",
    "keepalives_idle": "10",
    "keepalives_interval": "5",
    "tcp_user_timeout": "30000",
    "options": format_options(_SESSION_SETTINGS),
}

_PADDING = "   "
"""left() fails if a statement in another encoding seems to end in the middle of a UTF-8 character."""
_SESSIONS = f"""
select pid, application_name, state, backend_type, query_start, wait_event_type, wait_event,
       coalesce(usename::text, backend_type) as role, coalesce(datname::text, '') as database,
       nullif(query_id, 0) as queryid, left(query || '{_PADDING}', 1024) as query
  from pg_stat_activity
"""  # noqa: S608
_SAMPLE = f"""
select floor(date_part('epoch', now()))::bigint as at, pg_is_in_recovery() as in_recovery,
       (select sender_host from pg_stat_wal_receiver) as upstream,
       pg_has_role('pg_read_all_stats', 'usage') as is_permitted, waits.*
  from (select) as node left join (
    select role, database, queryid, min(query collate "C") as query, wait_event_type, wait_event,
           count(*) as sessions,
           (array_agg(pid order by query_start)
              filter (where wait_event_type = 'Lock' and query_start < now() - interval '250 ms'))[1] as blocked_pid,
           json_object_agg(concat(pid, ' ', query_start), (date_part('epoch', now() - query_start) * 1e6)::bigint)
              filter (where backend_type = 'client backend' and queryid is not null
                        and query_start < now() - interval '250 ms') as slow_calls
      from ({_SESSIONS}) as sessions
     where state in ('active', 'fastpath function call') and backend_type <> 'walsender'
       and wait_event_type is distinct from 'Activity' and application_name <> '{APPLICATION_NAME}'
     group by role, database, queryid, case when queryid is null then query end, wait_event_type, wait_event
     order by count(*) desc limit {MAX_GROUPS}
  ) as waits on true
"""  # noqa: S608
_BLOCKERS = f"""
with recursive queue (waiter, blocker, depth) as (
    select pid, pid, 0 from unnest(%s::int[]) as pid
     union all
    select waiter, (pg_blocking_pids(blocker))[1], depth + 1
      from queue where blocker > 0 and depth < {MAX_QUEUE_DEPTH}
)
select distinct on (waiter) waiter, blocker, sessions.*
  from queue left join ({_SESSIONS}) as sessions on pid = blocker
 where blocker <> waiter and (pid is not null or blocker = 0)
 order by waiter, depth desc
"""  # noqa: S608
_OWN_ACTIVITY = (
    "select 1 from pg_stat_get_activity(pg_backend_pid()) where state = 'active' and query_id <> 0"
)
_EXTENSION = """
select nspname as schema, string_to_array(extversion, '.')::int[] >= '{1,11}' as has_stats_since
  from pg_extension join pg_namespace n on n.oid = extnamespace
 where extname = 'pg_stat_statements' and current_setting('shared_preload_libraries') ~ 'pg_stat_statements'
"""
_ENTRIES = SQL("""
select rolname, datname, queryid, date_part('epoch', {since}), calls, (total_exec_time * 1000)::bigint, rows,
       shared_blks_hit, shared_blks_read, temp_blks_written * 8192
  from {schema}.pg_stat_statements(false) cross join {schema}.pg_stat_statements_info
  join pg_roles r on r.oid = userid join pg_database d on d.oid = dbid
 where toplevel and queryid is not null
""")
_EVICTIONS = SQL("select dealloc, date_part('epoch', stats_reset) from {schema}.pg_stat_statements_info")
_TEXTS = SQL("""
select rolname as role, datname as database, queryid, left(query, %s) as query
  from {schema}.pg_stat_statements(true) join pg_roles r on r.oid = userid join pg_database d on d.oid = dbid
  join unnest(%s::text[], %s::text[], %s::bigint[]) as missing (rolname, datname, queryid)
       using (rolname, datname, queryid)
 where toplevel and left(query, 100) ~ %s
""")
_PREPARED_TRANSACTION = Blocker(0, "", "prepared transaction", Statement("", "", None, None))
_scrub_sampled = lru_cache(maxsize=1024)(scrub)


@dataclass(frozen=True)
class Sample:
    """The keys of `slow_calls` identify an execution from one sample to the next."""

    at: int
    is_primary: bool
    groups: list[SessionGroup]
    slow_calls: dict[str, SlowCall]


class Source:
    """It never leaves a transaction open. Methods raise `psycopg.Error` or `AgentError`."""

    def __init__(self, parameters: Mapping[str, str], site_addresses: Collection[str]) -> None:
        self.role = parameters["user"]
        self._site_addresses = site_addresses
        self._connection = psycopg.connect(
            make_conninfo("", **_CLIENT_SETTINGS, **parameters), autocommit=True, context=lenient_adapters()
        )
        disable_transaction_timeout(self._connection)

    def close(self) -> None:
        self._connection.close()

    def sample(self) -> Sample:
        rows = self._fetch(_SAMPLE)
        node = rows[0]
        if not node.is_permitted:
            raise AgentError("the collector's role is not a member of pg_monitor")
        blockers = self._find_blockers([row.blocked_pid for row in rows if row.blocked_pid])
        groups = [
            SessionGroup(_wait(row), row.sessions, blockers.get(row.blocked_pid))
            for row in rows
            if row.sessions
        ]
        slow_calls = {
            execution: SlowCall(_statement(row).key, microseconds)
            for row in rows
            for execution, microseconds in (row.slow_calls or {}).items()
        }
        is_standby_leader = node.upstream is not None and node.upstream not in self._site_addresses
        return Sample(node.at, not node.in_recovery or is_standby_leader, groups, slow_calls)

    def sees_own_statement(self) -> bool:
        """It is not prepared, because it would then keep a queryid that new statements no longer get."""
        return bool(self._connection.execute(_OWN_ACTIVITY, prepare=False).fetchall())

    def read_entries(self) -> Reading:
        """Return pg_stat_statements without its texts, which are in a file that can be large."""
        extension = self._find_extension()
        since = "stats_since" if extension.has_stats_since else "stats_reset"
        query = _ENTRIES.format(schema=Identifier(extension.schema), since=Identifier(since))
        entries = {
            Statement(role, database, queryid, None): Entry(started, Counters(*counters))
            for role, database, queryid, started, *counters in self._connection.execute(query).fetchall()
        }
        ((evictions, reset_at),) = self._connection.execute(
            _EVICTIONS.format(schema=Identifier(extension.schema))
        )
        return Reading(entries, evictions, reset_at)

    def read_texts(self, statements: Collection[Statement], beginning: str = "") -> Iterator[Statement]:
        """Return those of the statements that pg_stat_statements still has, with their texts.

        `beginning` is a regular expression that these must match.
        """
        rows = self._fetch(
            _TEXTS.format(schema=Identifier(self._find_extension().schema)),
            MAX_LENGTH + 1,
            [statement.role for statement in statements],
            [statement.database for statement in statements],
            [statement.queryid for statement in statements],
            beginning,
        )
        return (Statement(row.role, row.database, row.queryid, scrub(row.query)) for row in rows)

    def _find_extension(self) -> Any:
        for extension in self._fetch(_EXTENSION):
            return extension
        raise AgentError("pg_stat_statements is not preloaded, or not installed in the database postgres")

    def _find_blockers(self, pids: list[int]) -> dict[int, Blocker]:
        """Return the session at the head of each one's lock queue."""
        rows = self._fetch(_BLOCKERS, pids[:MAX_LOCK_QUEUES]) if pids else []
        return {row.waiter: _blocker(row) for row in rows}

    def _fetch(self, query: Any, *parameters: object) -> list[Any]:
        return self._connection.cursor(row_factory=namedtuple_row).execute(query, parameters).fetchall()


def _statement(session: Any) -> Statement:
    query = (session.query or "").removesuffix(_PADDING)
    text = _scrub_sampled(query) if query else None
    if text and len(query.encode()) >= TRUNCATED_BYTES:
        text = text.removesuffix(ELLIPSIS) + ELLIPSIS
    return Statement(session.role, session.database, session.queryid, text)


def _wait(session: Any) -> Wait:
    return Wait(_statement(session), session.wait_event_type or CPU, session.wait_event or CPU)


def _blocker(session: Any) -> Blocker:
    if session.blocker == 0:
        return _PREPARED_TRANSACTION
    return Blocker(session.pid, session.application_name, session.state or "", _statement(session))
