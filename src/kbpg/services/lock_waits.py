"""Run DDL that may need another transaction's lock.

Clients queue behind a waiting statement, and behind the locks that it already has. So each attempt waits only
briefly, and is repeated.
"""

import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

lazy import psycopg
lazy from psycopg.sql import SQL, Composed

from kbpg.common.errors import HostError
from kbpg.common.local import format_kbpg_command
from kbpg.common.parallel import run_in_background
from kbpg.common.wait import Poll
from kbpg.engine.model import Runtime
from kbpg.engine.transport import sql
from kbpg.engine.transport.sql import Connection, Login
from kbpg.services.sessions import SESSIONS_QUERY, Backend, terminate_command

MAX_WAIT = 60.0
RETRY_INTERVAL = 1.0
BLOCKER_INTERVAL = 0.05
ATTEMPT_SETTINGS = {"lock_timeout": "200ms", "deadlock_timeout": "100ms"}
"""After `deadlock_timeout`, PostgreSQL cancels an autovacuum that holds the lock."""
_CATALOG_CONFLICTS = ("tuple concurrently", "cache lookup failed")
"""Internal errors of a statement whose object another transaction has just changed or dropped."""


def execute_ddl(runtime: Runtime, host: str, login: Login, statements: Sequence[SQL | Composed]) -> None:
    """Like `sql.execute`. If a lock is still held after `MAX_WAIT`, the `HostError` names its session."""
    sql.execute(
        runtime.hosts[host],
        replace(login, settings={**login.settings, **ATTEMPT_SETTINGS}),
        *statements,
        seconds=sql.SESSION_DEADLINE + MAX_WAIT,
        run=_LockWait(runtime, host).run,
    )


def _attempt(connection: Connection, statement: SQL | Composed) -> bool:
    """Return false if the statement was rolled back because of another transaction."""
    try:
        connection.execute(statement)
    except psycopg.Error as error:
        is_locked = isinstance(error, psycopg.errors.LockNotAvailable | psycopg.errors.DeadlockDetected)
        if not is_locked and not str(error).startswith(_CATALOG_CONFLICTS):
            raise
        connection.rollback()  # the statement may contain a BEGIN
        return False
    return True


class _LockWait:
    def __init__(self, runtime: Runtime, host: str) -> None:
        self._runtime = runtime
        self._host = host
        self._deadline = time.monotonic() + MAX_WAIT
        self._blocker: Backend | None = None

    def run(self, connection: Connection, statement: SQL | Composed) -> None:
        if _attempt(connection, statement):
            return
        login = self._runtime.context.superuser_login()
        host = self._runtime.hosts[self._host]
        with sql.connect(host, login, catalog=True, seconds=sql.SESSION_DEADLINE + MAX_WAIT) as observer:
            for _ in Poll(self._deadline - time.monotonic(), RETRY_INTERVAL, after_miss=self._runtime.heed):
                if self._observed_attempt(connection, statement, observer):
                    return
        raise self._timeout_error()

    def _observed_attempt(
        self, connection: Connection, statement: SQL | Composed, observer: Connection
    ) -> bool:
        """PostgreSQL shows what blocks a statement only while it is waiting."""
        pid = connection.info.backend_pid
        attempt = run_in_background(_attempt, connection, statement)
        with suppress(psycopg.Error):  # the statement's own result counts
            for _ in Poll(0, BLOCKER_INTERVAL, over=attempt.done):
                self._note_blocker(observer, pid)
        return attempt.result()

    def _note_blocker(self, observer: Connection, waiter: int) -> None:
        [(pids,)] = sql.fetch_rows(observer, f"select pg_blocking_pids({waiter})")
        if not pids:
            return
        sessions = [Backend(*row) for row in sql.fetch_rows(observer, SESSIONS_QUERY) if row[0] in pids]
        blocker = max(sessions, key=lambda each: each.open_seconds, default=None)
        if blocker and not self._blocker:
            self._runtime.report(f"waiting up to {MAX_WAIT:.0f} s for a lock held by {blocker}")
        self._blocker = blocker

    def _timeout_error(self) -> HostError:
        message = f"timed out after {MAX_WAIT:.0f} s waiting for a lock"
        kbpg = format_kbpg_command(self._runtime.context.inventory.path)
        if self._blocker is None:
            return HostError(self._host, message, hint=f"a prepared transaction may hold it: {kbpg} diagnose")
        command = terminate_command(self._host, self._blocker).replace("{kbpg}", kbpg, 1)
        return HostError(
            self._host,
            f"{message} held by {self._blocker}",
            hint=f"run this command again when that transaction has finished; to roll it back: {command}",
        )
