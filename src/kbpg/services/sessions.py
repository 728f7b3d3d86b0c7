"""A node's sessions, without the text of their statements, and the commands that terminate them."""

from collections.abc import Sequence
from typing import NamedTuple

from kbpg.services.psql_command import kbpg_psql_command
from kbpg.services.templates import sql_literal

SESSIONS_QUERY = """
select pid, coalesce(usename::text, backend_type), coalesce(datname::text, ''), application_name,
       coalesce(state, ''), coalesce(xact_start, backend_start)::text,
       coalesce(extract(epoch from now() - xact_start)::int, 0), backend_type = 'client backend',
       case when wait_event_type = 'Lock' then pg_blocking_pids(pid) else '{}' end,
       case when wait_event_type = 'Lock' and wait_event not in ('advisory', 'virtualxid')
            then coalesce(extract(epoch from now() - query_start)::float8, 0) else 0 end,
       coalesce(age(backend_xid), 0),
       case when backend_type = 'client backend'
             and pid not in (select v.pid from pg_catalog.pg_stat_progress_vacuum v)
            then coalesce(age(backend_xmin), 0) else 0 end,
       coalesce(state_change::text, ''), coalesce(extract(epoch from now() - state_change)::float8, 0)
  from pg_catalog.pg_stat_activity where datid is not null and leader_pid is null
"""


class Backend(NamedTuple):
    """`since` is the start of its transaction, or else of the session. `waited` is its seconds in a lock queue.

    It entered its `state` at `state_since`, which was `state_seconds` ago.
    """

    pid: int
    role: str
    database: str
    application: str
    state: str
    since: str = ""
    open_seconds: int = 0
    is_client: bool = True
    blocked_by: tuple[int, ...] = ()
    waited: float = 0.0
    xid_age: int = 0
    xmin_age: int = 0
    state_since: str = ""
    state_seconds: float = 0.0

    @property
    def is_idle_in_transaction(self) -> bool:
        return self.state.startswith("idle in transaction")

    def __str__(self) -> str:
        application = f", {self.application}" if self.application else ""
        age = f", transaction open for {self.open_seconds} s" if self.open_seconds else ""
        return f"pid {self.pid} ({self.role} in {self.database}{application}; {self.state}{age})"


def terminate_statement(session: Backend, *, wait: bool = True) -> str:
    """It has no effect once the transaction has ended: a pooled session then serves another client."""
    since = sql_literal(session.since).strip()
    same = f"pid = {session.pid} and coalesce(xact_start, backend_start) = {since}"
    milliseconds = 5000 if wait else 0
    return f"select pg_terminate_backend(pid, {milliseconds}) from pg_stat_activity where {same}"  # noqa: S608


def terminate_idle_statement(sessions: Sequence[Backend]) -> str:
    """It spares each of these sessions that has run a statement since it was seen idle."""
    pids = ", ".join(str(each.pid) for each in sessions)
    latest = min(sessions, key=lambda each: each.state_seconds)
    unchanged = f"pid in ({pids}) and state_change <= {sql_literal(latest.state_since).strip()}"
    return f"select count(pg_terminate_backend(pid)) from pg_stat_activity where {unchanged}"  # noqa: S608


def terminate_command(host: str, session: Backend) -> str:
    return kbpg_psql_command(terminate_statement(session), host=host)
