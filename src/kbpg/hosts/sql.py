"""SQL through a stream that a host opens: psycopg over a local forwarder."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, cast

from kbpg.errors import HostError
from kbpg.hosts.host import Reader, noted
from kbpg.secret import Secret, without_passwords

if TYPE_CHECKING:  # 0.1 s that commands without a database do not pay: functions import it
    import psycopg
    from psycopg.sql import SQL, Composed

REFUSED = "authentication failed"
"""What PostgreSQL ("password authentication failed for user", auth_failed in auth.c) and PgBouncer ("SASL
authentication failed") say to a wrong password, and PostgreSQL to one that has expired: get_role_password in crypt.c
tells that to its log alone. kbpg's servers speak English."""
PASSWORD_TAKEN = ("permission denied for database", "too many connections for")
"""How PostgreSQL refuses a login after its password was the right one: no right to connect (CheckMyDatabase), the
limit of the role (InitializeSessionUserId) or of the database is reached."""


@dataclass(frozen=True)
class Login:
    """Who asks SQL questions, and where: a port on the host, a database, a user and the password.

    `former` is the password that may still be in force while a rotation is not ended: it is tried where `password` is
    refused (`sql.connect`).
    """

    user: str
    password: Secret
    database: str
    port: int
    former: Secret | None = None

    def __str__(self) -> str:
        return f"{self.user}@{self.database}:{self.port}"


CONNECT_TIMEOUT = 5
"""Seconds; a PostgreSQL that accepts connections answers in milliseconds."""
STATEMENT_TIMEOUT = 30_000
"""Milliseconds a statement of kbpg's own may take before the server ends it."""
UNLOGGED = {
    "log_statement": "none",
    "log_min_duration_statement": "-1",
    "log_min_duration_sample": "-1",
    "log_transaction_sample_rate": "0",
    "log_min_error_statement": "panic",
    "pg_stat_statements.track_utility": "off",
    "pgaudit.log": "none",
    "track_activities": "off",
}
"""Settings, the superuser's to make, with which nobody can read a session's statements: one may hold a verifier.

PostgreSQL's log gets none by itself, for taking long, with an error or with a wait for a lock (manual, 20.8).
pg_stat_statements and pg_stat_activity show the text of statements to every member of pg_monitor, and pgaudit writes
it into the log. Where an extension is not loaded, its setting is a placeholder that does nothing.

Patroni does the same as a cluster is born, where it makes the superuser and the roles of replication and pg_rewind
with their plaintext: `SET log_statement TO none` and more in `create_or_update_role` of
patroni/postgresql/bootstrap.py, read in 3.3.11 and 4.1.5.
"""
CATALOG = {"search_path": "pg_catalog,pg_temp"}
"""Settings with which a superuser may ask questions in a database of somebody else: who owns it may define functions
and operators in its schema public, and set its search path, and what is found there would run as the superuser."""
NO_TLS = "server does not support SSL"
"""What libpq says where a server has TLS switched off: while `tls` is being changed."""
SESSION_DEADLINE = 60.0
"""Seconds until a connection is cut from this side: a server that is frozen keeps no time."""


@contextmanager
def connect(
    reader: Reader,
    login: Login,
    *,
    pooled: bool = False,
    unlogged: bool = False,
    catalog: bool = False,
    seconds: float = SESSION_DEADLINE,
) -> Iterator[psycopg.Connection[Any]]:
    """Open an autocommit connection to `login.port` on the host, as `login.user`.

    `pooled`: through PgBouncer, which takes neither start-up options nor statements prepared by name. `unlogged`: a
    superuser's, not `pooled`, with `UNLOGGED` from the start. `catalog`: not `pooled`, with `CATALOG`. Where the
    password is refused, `login.former` is tried, if there is one: a rotation of it is not ended. After `seconds` the
    connection is cut, whatever it waits for: a frozen server does not hold kbpg for ever. Raises `psycopg.Error` or
    `HostError`.
    """
    with reader.forward(login.port) as port:
        connection = _opened(reader, port, login, _options(pooled=pooled, unlogged=unlogged, catalog=catalog))
        with connection, cut_after(connection, seconds):
            yield connection


def _options(*, pooled: bool, unlogged: bool = False, catalog: bool = False) -> str | None:
    if pooled:
        return None
    settings = {
        "statement_timeout": str(STATEMENT_TIMEOUT),
        "role": "none",  # a database may have another one set, by its owner
        **(UNLOGGED if unlogged else {}),
        **(CATALOG if catalog else {}),
    }
    return " ".join(f"-c {name}={value}" for name, value in settings.items())


def _opened(reader: Reader, port: int, login: Login, options: str | None) -> psycopg.Connection[Any]:
    """Connect, with the password of before where this one is refused. Raises `psycopg.Error`."""
    import psycopg

    try:
        return through(reader, login, port, application_name="kbpg", options=options)
    except psycopg.OperationalError as error:
        if login.former is None or REFUSED not in str(error):
            raise
        return through(
            reader, replace(login, password=login.former), port, application_name="kbpg", options=options
        )


def through(
    reader: Reader, login: Login, local: int, *, named: bool = True, **more: Any
) -> psycopg.Connection[Any]:
    """Connect to a port of this machine that leads to `login.port` of the host.

    Where the host's services are expected to speak TLS, and do, this one must prove itself by the host's address.
    With `named` off, any host of the cluster will do. `more` are libpq's options; what nobody says is its default, as
    kbpg has taken its variables out of the environment. Raises `psycopg.Error`.
    """
    import psycopg

    # A server that has not proved who it is does not get the password itself (libpq's manual, 34.1.2; new in 16)
    not_in_clear = {"require_auth": "!password"} if psycopg.pq.version() >= 160000 else {}
    trust, checked = reader.trust, "verify-full" if named else "verify-ca"
    secure = trust is not None and trust.speaks(reader.name, login.port)
    while True:
        ways: dict[str, Any] = {"host": "127.0.0.1", "sslmode": "prefer", **not_in_clear}
        if trust and secure:
            ways = {"host": reader.address, "sslmode": checked, "sslrootcert": str(trust.ca)}
        try:
            return psycopg.connect(
                **ways,
                hostaddr="127.0.0.1",
                port=local,
                user=login.user,
                password=login.password.reveal(),
                dbname=login.database,
                connect_timeout=CONNECT_TIMEOUT,
                gssencmode="disable",
                autocommit=True,
                prepare_threshold=None,
                **more,
            )
        except psycopg.OperationalError as error:
            if not trust or not secure or NO_TLS not in str(error):
                raise
            trust.learn(reader.name, login.port, secure := False)


def lets_in(
    reader: Reader,
    login: Login,
    query: str,
    *,
    pooled: bool = False,
    replication: bool = False,
    seconds: float = SESSION_DEADLINE,
) -> bool:
    """Return whether `login.password`, and no other, is taken (True) or refused (False).

    `query` is run too ("": none), because PgBouncer lets a client in before PostgreSQL is asked. PostgreSQL looks at
    the password before anything else of a role, so another refusal (`PASSWORD_TAKEN`) tells the right one. Raises
    `psycopg.Error`, `OSError` or `HostError` where neither is told.
    """
    import psycopg

    try:
        with reader.forward(login.port) as port:
            connection = through(
                reader,
                login,
                port,
                application_name="kbpg",
                options=_options(pooled=pooled),
                replication="true" if replication else None,
            )
            with connection, cut_after(connection, seconds):
                if query:
                    connection.execute(query.encode())
        return True
    except psycopg.Error as error:
        if REFUSED in str(error):
            return False
        if any(refusal in str(error) for refusal in PASSWORD_TAKEN):
            return True
        raise


@contextmanager
def cut_after(connection: psycopg.Connection[Any], seconds: float) -> Iterator[None]:
    """End the connection's stream at the deadline; whoever waits on it gets a `psycopg.OperationalError`."""
    stream = socket.socket(fileno=os.dup(connection.fileno()))
    timer = threading.Timer(seconds, _shut, (stream,))
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        stream.close()


def _shut(stream: socket.socket) -> None:
    with suppress(OSError):
        stream.shutdown(socket.SHUT_RDWR)


def ask(connection: psycopg.Connection[Any], query: str) -> list[tuple[Any, ...]]:
    """Run one query that only reads and return its rows."""
    return cast(list[tuple[Any, ...]], connection.execute(query.encode()).fetchall())


def execute(
    reader: Reader, login: Login, *statements: SQL | Composed, seconds: float = SESSION_DEADLINE
) -> None:
    """Run statements that change something, each in its own transaction, and note them in the journal.

    `login` is a superuser's, past PgBouncer. PostgreSQL's log gets none of them: any may set a password's verifier.
    Raises `HostError` with the server's message, which names the object and holds no password.
    """
    import psycopg

    try:
        with connect(reader, login, unlogged=True, seconds=seconds) as connection:
            for statement in statements:
                with noted(reader, ("SQL", login.database, _shown(statement, connection))):
                    connection.execute(statement)
    except (OSError, psycopg.Error) as error:
        raise HostError(reader.name, f"a change in PostgreSQL failed: {short(error)}") from error


def _shown(statement: SQL | Composed, connection: psycopg.Connection[Any]) -> str:
    """Return a statement as the journal may have it: without verifiers of passwords."""
    return without_passwords(statement.as_string(connection))


def short(error: Exception) -> str:
    """Return the sentence of a database error that says why: the server's own, or libpq's first."""
    lines = [line.strip() for line in str(error).splitlines() if line.strip()]
    told = [line for line in lines if "FATAL:" in line or "ERROR:" in line]
    text = (told or lines or [type(error).__name__])[0]
    _, _, reason = text.rpartition("failed: ")
    return reason.removeprefix("FATAL:").removeprefix("ERROR:").strip()
