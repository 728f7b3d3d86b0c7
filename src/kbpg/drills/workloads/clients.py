"""One run of each workload. Each function raises if anything goes wrong."""

import secrets
import time
from collections.abc import Callable, Iterator
from concurrent import futures
from contextlib import contextmanager
from typing import Any

import psycopg
from psycopg.sql import SQL, Composed, Identifier, Literal

from kbpg.common.parallel import run_in_background
from kbpg.common.wait import Poll
from kbpg.drills.workloads.outcomes import RecoveryConflict, WorkloadError, expect
from kbpg.drills.workloads.routes import Connection, Route

COPY_ROWS = 40_000
"""Rows of 1 kB."""
VECTORS = 5_000
RESULT_ROWS = 8_000
"""Rows of 8 kB: more than all socket buffers between the server and the client hold."""
STATEMENT_BYTES = 20_000_000
LONG_WAIT = 45.0
"""Seconds; longer than the 30 s of `max_standby_streaming_delay` and of common TCP timeouts."""
IDLE_WAIT = 65.0
"""Seconds; longer than the one minute after which many proxies close an idle connection."""
LOCK_WAIT_TIMEOUT = 120.0
NOTIFICATION_TIMEOUT = 60.0

_BLOCKS_ANOTHER_SESSION = SQL(
    "select exists (select from pg_locks where not granted and pg_backend_pid() = any (pg_blocking_pids(pid)))"
)


def copy_with_conflict(route: Route, wait: float = 8.0) -> None:
    """COPY 40 MB, whose first row waits `wait` seconds for another transaction that has inserted the same key."""
    with (
        route.connect() as loader,
        route.connect() as blocker,
        _scratch_table(loader, SQL("(id int primary key, payload text)")) as table,
    ):
        _begin_without_timeouts(blocker)
        blocker.execute(SQL("insert into {} values (0)").format(table))
        loading = run_in_background(_copy_rows, loader, table)
        try:
            blocked = _await_lock_wait(blocker, loading.done)
            time.sleep(wait)
            blocker.execute("rollback")
        finally:
            blocker.close()
            loading.result()
        if not blocked:
            raise WorkloadError("COPY did not wait for the conflicting row")
        expect("rows copied", count_rows(loader, table), COPY_ROWS)


def _copy_rows(connection: Connection, table: Identifier) -> None:
    _begin_without_timeouts(connection)
    with connection.cursor().copy(SQL("copy {} from stdin").format(table)) as copy:
        for number in range(COPY_ROWS):
            copy.write_row((number, secrets.token_hex(500)))
    connection.execute("commit")


def _await_lock_wait(blocker: Connection, has_ended: Callable[[], bool]) -> bool:
    """Return whether another session began to wait for a lock of `blocker`."""
    for _ in Poll(LOCK_WAIT_TIMEOUT, 0.25):
        if _fetch_value(blocker, _BLOCKS_ANOTHER_SESSION):
            return True
        if has_ended():
            break
    return False


def build_hnsw_index(route: Route) -> None:
    """Index vectors of 64 dimensions. The database needs the extension `vector`."""
    # The reference to n makes the subquery run for each row
    vectors = SQL(
        "as select array(select random() + n * 0 from generate_series(1, 64))::vector(64) as embedding"
        " from generate_series(1, {}) as n"
    )
    with route.connect() as connection, _scratch_table(connection, vectors.format(VECTORS)) as table:
        connection.execute(SQL("create index on {} using hnsw (embedding vector_l2_ops)").format(table))


def vacuum_full(route: Route, table: str, wait: float = 5.0) -> None:
    """Rewrite an existing table after `wait` seconds, when a report that began with it holds a lock."""
    name = Identifier(table)
    file_number = SQL("select pg_relation_filenode({})").format(name.as_string())
    with route.connect() as connection:
        before = _fetch_value(connection, file_number)
        time.sleep(wait)
        connection.execute(SQL("vacuum full {}").format(name))
        if _fetch_value(connection, file_number) == before:
            raise WorkloadError("VACUUM FULL skipped the table")


def read_slowly(route: Route, wait: float = LONG_WAIT) -> None:
    """Read the first row of a 64 MB result, stop reading for `wait` seconds, and read the rest."""
    query = SQL("select repeat('x', 8000) from generate_series(1, {})").format(RESULT_ROWS)
    with route.connect() as connection:
        _begin_without_timeouts(connection)
        rows = connection.cursor().stream(query)
        next(rows)
        time.sleep(wait)
        expect("rows read", 1 + sum(1 for _ in rows), RESULT_ROWS)
        connection.execute("commit")


def send_large_statement(route: Route) -> None:
    statement = SQL("select length({})").format(Literal("x" * STATEMENT_BYTES))
    with route.connect() as connection:
        expect("bytes received by the server", _fetch_value(connection, statement), STATEMENT_BYTES)


def run_long_report(route: Route, table: str = "pg_class", seconds: float = LONG_WAIT) -> None:
    with route.connect() as connection:
        query_slowly(connection, table, seconds)


def query_slowly(connection: Connection, table: str, seconds: float) -> None:
    """Hold a snapshot and a lock on `table` in one query. Raises `RecoveryConflict` if a replica cancels it."""
    query = SQL("select (select count(*) from {}), pg_sleep({})").format(Identifier(table), seconds)
    try:
        _begin_without_timeouts(connection)
        connection.execute(query)
        connection.execute("commit")
    except (psycopg.errors.SerializationFailure, psycopg.errors.DeadlockDetected) as error:
        raise RecoveryConflict(error.diag.message_primary) from error


def stay_idle(route: Route, seconds: float = IDLE_WAIT) -> None:
    with route.connect() as connection:
        connection.execute("select 1")
        time.sleep(seconds)
        connection.execute("select 1")


def listen(route: Route, wait: float = IDLE_WAIT) -> None:
    """LISTEN, and receive a notification that is sent `wait` seconds later."""
    payload = secrets.token_hex(4)
    with route.connect() as listener:
        listener.execute("listen kbpg_drill")
        time.sleep(wait)
        with route.connect() as notifier:
            notifier.execute("select pg_notify('kbpg_drill', %s)", (payload,))
        received = listener.notifies(timeout=NOTIFICATION_TIMEOUT, stop_after=1)
        if payload not in [each.payload for each in received]:
            raise WorkloadError(f"the notification did not arrive within {NOTIFICATION_TIMEOUT:g} s")


def await_own_notification(connection: Connection, idle: float) -> None:
    """LISTEN, stay idle for `idle` seconds, and check that the session still receives notifications."""
    connection.execute("listen kbpg_mixed")
    list(connection.notifies(timeout=idle))
    connection.execute("notify kbpg_mixed")
    if not list(connection.notifies(timeout=NOTIFICATION_TIMEOUT, stop_after=1)):
        raise WorkloadError(f"the notification did not arrive within {NOTIFICATION_TIMEOUT:g} s")


def log_in_at_once(route: Route, clients: int, logins_each: int = 5) -> None:
    """Have `clients` concurrent clients log in repeatedly, and run one query in each session."""

    def log_in() -> None:
        for _ in range(logins_each):
            with route.connect() as connection:
                connection.execute("select 1")

    running = [run_in_background(log_in) for _ in range(clients)]
    futures.wait(running)
    for client in running:
        client.result()


# --- Tables and transactions ---


@contextmanager
def _scratch_table(connection: Connection, definition: SQL | Composed) -> Iterator[Identifier]:
    """Create a table with a unique name. After an error it is left until the drill database is dropped."""
    table = Identifier(f"scratch_{secrets.token_hex(4)}")
    connection.execute(SQL("create table {} {}").format(table, definition))
    yield table
    connection.execute(SQL("drop table {}").format(table))


def numbered_rows(count: int) -> Composed:
    return SQL("as select id, md5(id::text) as payload from generate_series(1, {}) as id").format(count)


def count_rows(connection: Connection, table: Identifier) -> int:
    return int(_fetch_value(connection, SQL("select count(*) from {}").format(table)))


def _fetch_value(connection: Connection, query: SQL | Composed) -> Any:
    return connection.execute(query).fetchall()[0][0]


def _begin_without_timeouts(connection: Connection) -> None:
    """Begin a transaction that is exempt from the timeouts which the inventory may set for the role."""
    connection.execute("begin")
    connection.execute("set local statement_timeout = 0")
    connection.execute("set local idle_in_transaction_session_timeout = 0")
