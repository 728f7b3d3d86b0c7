"""Connections to the primary of the source or the target."""

from __future__ import annotations

import math
import os
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from typing import Any, TypeVar

import psycopg
from psycopg.conninfo import make_conninfo
from psycopg.sql import SQL, Composable

from kbpg.common.wait import Poll

APPLICATION = "kbpg migration"
ALLOW_DDL = "kbpg.allow_ddl"
"""With this setting, a superuser passes the DDL block of an upgrade."""
SETTINGS = {
    "search_path": "pg_catalog,pg_temp",
    "role": "none",
    "default_transaction_read_only": "off",
    "default_transaction_isolation": "read committed",
    "statement_timeout": "0",
    "lock_timeout": "0",
    "idle_in_transaction_session_timeout": "0",
    "idle_session_timeout": "0",
    "transaction_timeout": "0",
    "jit": "off",
    "quote_all_identifiers": "off",
    "standard_conforming_strings": "on",
    "client_min_messages": "error",
    "row_security": "off",
    # Both servers must print every value alike, for checksums
    "datestyle": "iso",
    "intervalstyle": "postgres",
    "timezone": "UTC",
    "extra_float_digits": "3",
    "bytea_output": "hex",
    "lc_monetary": "C",
}
SUPERUSER_SETTINGS = {
    "session_replication_role": "replica",  # the users' triggers do not fire
    ALLOW_DDL: "on",
    "temp_file_limit": "-1",
    "log_statement": "none",  # ALTER ROLE contains a password verifier
    "log_min_error_statement": "panic",
    "log_min_duration_statement": "-1",
    "pg_stat_statements.track_utility": "off",
    "pgaudit.log": "none",
}
NETWORK = {
    "connect_timeout": "10",
    "keepalives_idle": "10",
    "keepalives_interval": "5",
    "keepalives_count": "4",
}
SEND_TIMEOUT_MS = 10_000
"""For the agent's own sessions, so that a cutover notices a lost server."""
_SETTING_SINCE = {"idle_session_timeout": 14, "transaction_timeout": 17}
POLL_INTERVAL = 0.002
T = TypeVar("T")


def on_each(items: Iterable[Any], function: Callable[..., T], *arguments: object) -> list[T]:
    """Call `function(item, *arguments)` in parallel. An interruption does not wait for the calls."""
    pool = ThreadPoolExecutor()
    try:
        jobs = [pool.submit(function, each, *arguments) for each in items]
        wait(jobs)
        return [job.result() for job in jobs]
    finally:
        pool.shutdown(wait=False)


class SqlConnection:
    """An autocommit connection. The `{}` in a statement are filled with literals or identifiers."""

    def __init__(self, connection: psycopg.Connection[Any], *, is_external: bool) -> None:
        self.connection = connection
        self.is_external = is_external
        self.database = connection.info.dbname
        self.major = connection.info.server_version // 10000
        self._prepared = 0

    def format(self, statement: str, *values: Any) -> str:
        return SQL(statement).format(*values).as_string(self.connection)

    def prepare(self, query: str) -> str:
        """Return a statement that runs the query, and plans it only the first time."""
        self._prepared += 1
        self.run(f"prepare query_{self._prepared} as {query}")
        return f"execute query_{self._prepared}"

    def rows(self, statement: str | Composable, *values: Any) -> list[Any]:
        query = SQL(statement).format(*values) if isinstance(statement, str) and values else statement
        text = query if isinstance(query, str) else query.as_string(self.connection)
        cursor = self.connection.execute(text)
        return [] if cursor.description is None else cursor.fetchall()

    def run(self, statement: str | Composable, *values: Any) -> None:
        self.rows(statement, *values)

    def column(self, statement: str | Composable, *values: Any) -> list[Any]:
        return [row[0] for row in self.rows(statement, *values)]

    def value(self, statement: str | Composable, *values: Any) -> Any:
        """Return the first value, or None without a row."""
        return next(iter(self.column(statement, *values)), None)

    @contextmanager
    def without_send_timeout(self) -> Iterator[None]:
        """For COPY: the timeout also counts the time in which a busy server reads nothing."""
        with socket.socket(fileno=os.dup(self.connection.fileno())) as stream:
            if stream.family == socket.AF_UNIX:
                yield
                return
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)
            try:
                yield
            finally:
                stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, SEND_TIMEOUT_MS)

    def repeat_until_no_rows(self, statement: str, *values: Any, seconds: float = math.inf) -> None:
        Poll(seconds, POLL_INTERVAL).until(lambda: not self.rows(statement, *values))


class Server:
    """`parameters` are libpq's. Their `dbname` is used for statements that concern the whole server.

    The source of an import `is_external`: it may be a standby, and is read as the user that was given for it.
    """

    def __init__(self, parameters: Mapping[str, str], *, is_external: bool = False) -> None:
        self._is_external = is_external
        self.parameters = {**NETWORK, **parameters}
        self._sessions: dict[str, SqlConnection] = {}

    def conninfo(self, database: str) -> str:
        return make_conninfo("", **{**self.parameters, "dbname": database})

    def open(self, database: str) -> SqlConnection:
        session = SqlConnection(self.connect(database), is_external=self._is_external)
        superuser = session.connection.info.parameter_status("is_superuser") == "on"
        settings = SETTINGS | (SUPERUSER_SETTINGS if superuser else {})
        session.run(
            SQL(";").join(
                SQL("select pg_catalog.set_config({}, {}, false)").format(*pair)
                for pair in settings.items()
                if session.major >= _SETTING_SINCE.get(pair[0], 0)
            )
        )
        return session

    def connect(self, database: str, replication: str | None = None) -> psycopg.Connection[Any]:
        return psycopg.connect(
            self.conninfo(database),
            application_name=APPLICATION,
            client_encoding="UTF8",
            tcp_user_timeout=SEND_TIMEOUT_MS,
            replication=replication,
            autocommit=True,
            prepare_threshold=None,
        )

    def database(self, name: str) -> SqlConnection:
        """Return the session for a database. One that is lost stays lost, so that a failover is not missed."""
        if name not in self._sessions:
            self._sessions[name] = self.open(name)
        return self._sessions[name]

    @property
    def main(self) -> SqlConnection:
        return self.database(self.parameters["dbname"])

    def close(self, name: str) -> None:
        if session := self._sessions.pop(name, None):
            session.connection.close()

    def epoch(self) -> str:
        """Return a value that changes with every restart, switchover and failover."""
        query = "select pg_postmaster_start_time() || left(pg_walfile_name(pg_current_wal_lsn()), 8)"
        return str(self.main.value(query))

    def stop_earlier_agents(self) -> None:
        """Terminate the sessions of an agent that an interrupted command left running. Call this first."""
        query = (
            "select pg_terminate_backend(pid) from pg_stat_activity"
            " where application_name = {} and usename = session_user and pid <> pg_backend_pid()"
        )
        self.main.repeat_until_no_rows(query, APPLICATION)
