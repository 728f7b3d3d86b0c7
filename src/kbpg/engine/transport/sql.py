"""Run SQL on a host: psycopg over a forwarded local port."""

import os
import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, cast

lazy import psycopg
lazy from psycopg.sql import SQL, Composed

from kbpg.common.errors import HostError
from kbpg.common.parallel import call_later
from kbpg.common.secret import Secret, mask_sql_passwords
from kbpg.engine.transport.host import Reader, journaled_change
from kbpg.on_host.lenient_text import lenient_adapters
from kbpg.on_host.own_sessions import (
    TRANSACTION_TIMEOUT,
    format_options,
)

type Connection = psycopg.Connection[Any]
"""For the fields of a dataclass, which would import psycopg to evaluate their annotations."""

AUTHENTICATION_FAILED = "authentication failed"
"""Part of the error for a wrong password, from PostgreSQL ("password authentication failed for user", auth_failed in
auth.c) and PgBouncer ("SASL authentication failed"). PostgreSQL sends the same for an expired password:
get_role_password in crypt.c reports the reason only to the server log. kbpg's servers use English messages."""
ERRORS_AFTER_AUTHENTICATION = ("permission denied for database", "too many connections for")
"""Login errors that PostgreSQL raises after accepting the password: no CONNECT privilege (CheckMyDatabase), or the
connection limit of the role (InitializeSessionUserId) or of the database."""


@dataclass(frozen=True)
class Login:
    """Connection parameters: a user and password, a database, and a port on the host.

    `former` is the old password, which may still be in effect during an unfinished rotation. `connect` tries it if
    `password` is rejected. `address` is where the host connects to, if not to its own address. `settings` are sent
    as startup options, except through PgBouncer.
    """

    user: str
    password: Secret
    database: str
    port: int
    former: Secret | None = None
    address: str | None = None
    settings: Mapping[str, str] = field(default_factory=dict, compare=False, repr=False)

    def __str__(self) -> str:
        return f"{self.user}@{self.database}:{self.port}"


CONNECT_TIMEOUT = 5
"""Seconds. A PostgreSQL that accepts connections responds within milliseconds."""
STATEMENT_TIMEOUT = 30_000
"""The statement_timeout for kbpg's own statements, in milliseconds."""
NO_LOGGING_SETTINGS = {
    "log_statement": "none",
    "log_min_duration_statement": "-1",
    "log_min_duration_sample": "-1",
    "log_transaction_sample_rate": "0",
    "log_min_error_statement": "panic",
    "pg_stat_statements.track_utility": "off",
    "pgaudit.log": "none",
    "track_activities": "off",
}
"""Superuser settings that hide a session's statements, which may contain a password verifier.

They keep statements out of the server log, including slow, failed and lock-waiting ones (manual, 20.8).
pg_stat_statements and pg_stat_activity show statement text to every member of pg_monitor, and pgaudit writes it to
the log. If an extension is not loaded, its setting is a placeholder without effect.

Patroni does the same at bootstrap, when it creates the superuser, replication and pg_rewind roles with plaintext
passwords: see `SET log_statement TO none` and more in `create_or_update_role` of patroni/postgresql/bootstrap.py
(3.3.11 and 4.1.5).
"""
SAFE_SEARCH_PATH = {"search_path": "pg_catalog,pg_temp"}
"""Settings that make it safe for a superuser to query another user's database. Its owner can define functions and
operators in schema public and set its search_path, and these would otherwise run as the superuser."""
TLS_UNSUPPORTED_ERROR = "server does not support SSL"
"""libpq's error if the server has TLS turned off, which happens while `tls` is being changed."""
PROBE_MARK = "with kbpg_probe as (select) "
"""Begins a query that runs as an application's role, so that `kbpg queries` hides it. A comment would not do: the
query would share its entry in pg_stat_statements with the application's own."""
PING = PROBE_MARK + "select 1"
SESSION_DEADLINE = 60.0
"""Seconds after which the client closes a connection, because a frozen server enforces no timeout."""


@contextmanager
def connect(
    reader: Reader,
    login: Login,
    *,
    pooled: bool = False,
    unlogged: bool = False,
    catalog: bool = False,
    seconds: float = SESSION_DEADLINE,
) -> Iterator[Connection]:
    """Open an autocommit connection to `login.port` on the host, as `login.user`.

    `pooled`: connect through PgBouncer, which accepts neither startup options nor named prepared statements.
    `unlogged`: start with `NO_LOGGING_SETTINGS`; for a superuser, and not with `pooled`. `catalog`: start with
    `SAFE_SEARCH_PATH`; not with `pooled`. If the password is rejected, `login.former` from an unfinished rotation is
    tried. The connection is closed after `seconds`, whatever it is waiting for, so that a frozen server cannot block
    kbpg. Raises `psycopg.Error` or `HostError`.
    """
    settings = _startup_settings(login, pooled=pooled, unlogged=unlogged, catalog=catalog)
    with reader.forward_port(login.port, address=login.address) as port:
        try:
            connection = _log_in(reader, login, port, settings)
        except psycopg.OperationalError as error:
            if login.former is None or AUTHENTICATION_FAILED not in str(error):
                raise
            connection = _log_in(reader, replace(login, password=login.former), port, settings)
        with connection, disconnect_after(connection, seconds):
            yield connection


def _startup_settings(
    login: Login, *, pooled: bool, unlogged: bool = False, catalog: bool = False
) -> dict[str, str]:
    if pooled:
        return {}
    return {
        **login.settings,
        "statement_timeout": str(STATEMENT_TIMEOUT),
        "role": "none",  # the owner of a database can set another default role
        **(NO_LOGGING_SETTINGS if unlogged else {}),
        **(SAFE_SEARCH_PATH if catalog else {}),
    }


def _log_in(reader: Reader, login: Login, local: int, settings: Mapping[str, str], **more: Any) -> Connection:
    """The server may be older than the inventory says, as before an upgrade."""
    attempt = partial(connect_via_local_port, reader, login, local, application_name="kbpg", **more)
    try:
        return attempt(options=format_options(settings) or None)
    except psycopg.OperationalError as error:
        if TRANSACTION_TIMEOUT not in str(error):
            raise
    known = {name: value for name, value in settings.items() if name != TRANSACTION_TIMEOUT}
    return attempt(options=format_options(known) or None)


def connect_via_local_port(
    reader: Reader, login: Login, local: int, *, named: bool = True, **more: Any
) -> Connection:
    """Connect to a local port that is forwarded to `login.port` on the host.

    If the service is expected to use TLS and does, its certificate must match the host's address. With `named` off,
    the certificate of any host in the cluster is accepted. `more` are libpq options; all others have their defaults,
    because kbpg removes libpq's variables from the environment. Raises `psycopg.Error`.
    """
    trust = reader.trust
    checked = "verify-full" if named else "verify-ca"
    secure = trust is not None and trust.expects_tls(reader.name, login.port)
    while True:
        # Never send a cleartext password to an unverified server (libpq manual, 34.1.2)
        ways: dict[str, Any] = {"host": "127.0.0.1", "sslmode": "prefer", "require_auth": "!password"}
        if trust and secure:
            ways = {"host": reader.address, "sslmode": checked, "sslrootcert": str(trust.ca_file)}
        try:
            return psycopg.connect(
                **ways,
                hostaddr="127.0.0.1",
                port=local,
                user=login.user,
                password=login.password.reveal(),
                dbname=login.database,
                connect_timeout=max(CONNECT_TIMEOUT, int(reader.min_timeout)),
                gssencmode="disable",
                autocommit=True,
                prepare_threshold=None,
                context=lenient_adapters(),
                **more,
            )
        except psycopg.OperationalError as error:
            if not trust or not secure or TLS_UNSUPPORTED_ERROR not in str(error):
                raise
            trust.remember_tls_support(reader.name, login.port, secure := False)


def accepts_password(
    reader: Reader,
    login: Login,
    query: str,
    *,
    pooled: bool = False,
    replication: bool = False,
    seconds: float = SESSION_DEADLINE,
) -> bool:
    """Return whether `login.password` is accepted. `login.former` is not tried.

    `query`, unless empty, is run too, because PgBouncer accepts a client before it connects to PostgreSQL. PostgreSQL
    checks the password before any other property of a role, so the `ERRORS_AFTER_AUTHENTICATION` mean that it is
    correct. Raises `psycopg.Error`, `OSError` or `HostError` if the result is inconclusive.
    """
    try:
        with reader.forward_port(login.port, address=login.address) as port:
            settings = _startup_settings(login, pooled=pooled)
            connection = _log_in(reader, login, port, settings, replication="true" if replication else None)
            with connection, disconnect_after(connection, seconds):
                if query:
                    connection.execute(query.encode())
        return True
    except psycopg.Error as error:
        if AUTHENTICATION_FAILED in str(error):
            return False
        if any(refusal in str(error) for refusal in ERRORS_AFTER_AUTHENTICATION):
            return True
        raise


@contextmanager
def disconnect_after(connection: Connection, seconds: float) -> Iterator[None]:
    """Shut down the connection's socket after `seconds`. A waiting caller gets `psycopg.OperationalError`."""
    stream = socket.socket(fileno=os.dup(connection.fileno()))
    timer = call_later(seconds, _shut_down_socket, stream)
    try:
        yield
    finally:
        timer.cancel()
        stream.close()


def disconnect(connection: Connection) -> None:
    """Shut down the connection's socket now, which wakes a thread that is waiting for a result."""
    with socket.socket(fileno=os.dup(connection.fileno())) as stream:
        _shut_down_socket(stream)


def _shut_down_socket(stream: socket.socket) -> None:
    with suppress(OSError):
        stream.shutdown(socket.SHUT_RDWR)


def fetch_rows(connection: Connection, query: str) -> list[tuple[Any, ...]]:
    return cast(list[tuple[Any, ...]], connection.execute(query.encode()).fetchall())


def execute(
    reader: Reader,
    login: Login,
    *statements: SQL | Composed,
    seconds: float = SESSION_DEADLINE,
    run: Callable[[Connection, SQL | Composed], object] = lambda connection, each: connection.execute(each),
) -> None:
    """Run modifying statements with `run`, each in its own transaction, and record them in the journal.

    `login` is a superuser's and bypasses PgBouncer. The statements are kept out of the server log, because any of
    them may set a password verifier. Raises `HostError` with the server's message, which names the object and
    contains no password.
    """
    try:
        with connect(reader, login, unlogged=True, seconds=seconds) as connection:
            for statement in statements:
                with journaled_change(
                    reader, ("SQL", login.database, _redact_statement(statement, connection))
                ):
                    run(connection, statement)
    except (OSError, psycopg.Error) as error:
        raise HostError(reader.name, f"SQL statement failed: {short_error_message(error)}") from error


def _redact_statement(statement: SQL | Composed, connection: Connection) -> str:
    return mask_sql_passwords(statement.as_string(connection))


def is_timeout(error: Exception, seconds: float) -> bool:
    """Return whether a session that failed after `seconds` was too slow, rather than refused.

    A connection that is lost late and without a message has met a deadline: kbpg's own, or a proxy's.
    """
    if isinstance(error, TimeoutError | psycopg.errors.ConnectionTimeout):
        return True
    has_message = getattr(error, "sqlstate", None) or "FATAL:" in str(error)
    return seconds >= CONNECT_TIMEOUT and not has_message


def short_error_message(error: Exception) -> str:
    """Return the reason from a database error: the server's message, else libpq's first line."""
    lines = [line.strip() for line in str(error).splitlines() if line.strip()]
    error_lines = [line for line in lines if "FATAL:" in line or "ERROR:" in line]
    text = (error_lines or lines or [type(error).__name__])[0]
    _, _, reason = text.rpartition("failed: ")
    return reason.removeprefix("FATAL:").removeprefix("ERROR:").strip()
