"""PAUSE and RESUME on one PgBouncer process."""

import re
import time
from concurrent.futures import Future
from contextlib import suppress

lazy import psycopg

from kbpg.cluster.pool_freeze import PoolFreeze
from kbpg.common.errors import KbpgError
from kbpg.common.parallel import run_in_background
from kbpg.common.wait import Poll
from kbpg.engine.transport import sql
from kbpg.services.pgbouncer import ProcessConsole

LOGIN_TIMEOUT = 2.0
"""Seconds to wait for server logins in progress. They take milliseconds unless the server is overloaded."""
CONSOLE_POLL_INTERVAL = 0.005
"""Seconds between queries to the console while waiting for a login or a pause."""
RESUME_TIMEOUT = 3.0
"""Seconds for RESUME, before the guard is told to do it."""
ALREADY_PAUSED = re.compile("already (suspended/)?paused")
"""From admin_cmd_pause in PgBouncer's src/admin.c. Version 1.26 has no SUSPEND."""


def await_no_server_login(console: ProcessConsole) -> bool:
    """Wait briefly until the process is not logging in to a server. Return False if it still is.

    PAUSE aborts such a login, and PgBouncer counts that as a failure. After RESUME it then rejects every client
    that is not queued yet, until another login succeeds (`per_loop_pause` and `check_fast_fail` in 1.24.1).
    """
    # If the console is broken, the next command fails too and reports it
    with suppress(OSError, psycopg.Error), sql.disconnect_after(console.connection, RESUME_TIMEOUT):
        for _ in Poll(LOGIN_TIMEOUT, CONSOLE_POLL_INTERVAL):
            if not any(row["sv_login"] for row in console.show("POOLS")):
                return True
        return False
    return True


class ProcessPause:
    """PAUSE blocks its connection until the open transactions have ended, so RESUME needs a second one."""

    def __init__(self, for_pause: ProcessConsole, for_resume: ProcessConsole) -> None:
        self._for_pause = for_pause
        self._for_resume = for_resume
        self._reply: Future[None] | None = None
        self.freeze = PoolFreeze(for_resume)

    def await_no_server_login(self) -> bool:
        return await_no_server_login(self._for_pause)

    def send_pause(self) -> None:
        self._reply = run_in_background(self._for_pause.execute, "PAUSE")

    def end_freeze_once_paused(self) -> None:
        """PAUSE is in effect long before its reply, if a transaction is open."""
        if self._reply is None or not self.freeze.is_active:
            return
        console = self._for_resume
        with suppress(OSError, psycopg.Error), sql.disconnect_after(console.connection, RESUME_TIMEOUT):
            for _ in Poll(LOGIN_TIMEOUT, CONSOLE_POLL_INTERVAL):
                if self._reply.done() or console.is_paused():
                    break
        self.freeze.end()

    def wait_until_paused(self, ends: float) -> bool:
        """Return whether all transactions finished by `ends` (monotonic). Raises `psycopg.Error` if PAUSE failed."""
        assert self._reply is not None  # noqa: S101 (`send_pause` is called first)
        try:
            self._reply.result(max(0.0, ends - time.monotonic()))
        except TimeoutError:
            return False
        return True

    def resume(self) -> bool:
        """End the pause, and return whether that succeeded. A pause that someone else started is left in place."""
        self.freeze.end()
        return self._send_resume() and not self.freeze.is_active

    def _send_resume(self) -> bool:
        if self._reply is None:
            return True
        if self._reply.done() and ALREADY_PAUSED.search(str(self._reply.exception())):
            return True
        try:
            with sql.disconnect_after(self._for_resume.connection, RESUME_TIMEOUT):
                self._for_resume.execute("RESUME")
        except OSError, psycopg.Error, KbpgError:
            return (
                False  # also for "not paused": PAUSE may still be on its way, which only the guard can stop
            )
        return True

    def abandon_reply(self) -> None:
        """PgBouncer never answers a PAUSE that RESUME has overtaken, and closing would wait for that answer."""
        if self._reply is not None and not self._reply.done():
            with suppress(Exception):
                sql.disconnect(self._for_pause.connection)
