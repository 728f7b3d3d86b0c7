"""The clients that write and read during a drill, and the comparison of their attempts with the stored rows."""

import contextlib
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from itertools import pairwise
from typing import Any

import psycopg

from kbpg.common.errors import HostError, NotConverged
from kbpg.common.parallel import Task, join_tasks, run_in_background
from kbpg.common.wait import Poll
from kbpg.engine.context import Context
from kbpg.engine.transport.sql import disconnect
from kbpg.inventory.client_timeouts import FAST_DETECTION_OPTIONS
from kbpg.inventory.types import DRILL_DATABASE
from kbpg.services.client_sessions import DRILL_APPLICATION
from kbpg.services.connection_strings import ca_file_path, tls_verify_options

# --- Attempts ---


class AccessPath(StrEnum):
    POOLED = "pooled"
    """PgBouncer on 6432."""
    DIRECT = "direct"
    """HAProxy on 5432."""
    READS = "reads"
    """HAProxy on 5433, read-only."""
    INSIDE = "inside"
    """Directly to the old primary, bypassing the proxies, like a session that is still connected to it."""


class AttemptOutcome(StrEnum):
    ACKNOWLEDGED = "acknowledged"
    REFUSED = "refused"
    """The transaction definitely did not commit."""
    UNKNOWN = "unknown"
    """The connection was lost before the reply, or the server did not wait for a replica: the row may exist."""
    NO_CONNECTION = "no connection"
    """The client could not connect, so it sent nothing."""


@dataclass(frozen=True, slots=True)
class Attempt:
    """One transaction: rows `first` to `first + rows - 1` of a client. `begun` and `ended` use the drill's clock.

    Reads and failed connection attempts have no rows. For an acknowledged write, `at` is the Unix time on the
    server's clock and `timeline` is the server's timeline, both at the last row. `held` is the seconds that the
    client slept within the transaction.
    """

    client: int
    first: int
    rows: int
    begun: float
    ended: float
    outcome: AttemptOutcome
    error: str = ""
    at: float = 0.0
    timeline: int = 0
    held: float = 0.0
    proxy: str = ""

    @property
    def row_numbers(self) -> range:
        return range(self.first, self.first + self.rows)


# --- One client ---
# A write is never retried: the next attempt uses the next row number. A commit counts as acknowledged only if the
# server confirmed it after a replica had it. One that returns with the warning that the wait for synchronous
# replication was cancelled is `UNKNOWN` (PostgreSQL, src/backend/replication/syncrep.c, SyncRepWaitForLSN).


Connect = Callable[[int], AbstractContextManager[psycopg.Connection[Any]]]
"""Opens an autocommit connection. Receives the number of failures so far, so that it can try another address."""
CLIENT_ERRORS = (OSError, psycopg.Error, HostError)

TABLE = "written"
RETRY_INTERVAL = 0.1
"""Seconds between connection attempts."""
SYNC_WAIT_CANCELLED_WARNING = "canceling wait for synchronous replication"
"""The server's warning (SQLSTATE 01000) that a commit may exist only on the primary."""
INSERT_SQL = (
    f"insert into public.{TABLE} (client, n) values (%s, %s)"  # noqa: S608 (a constant)
    " returning extract(epoch from clock_timestamp())::float8,"
    " ('x' || left(pg_walfile_name(pg_current_wal_insert_lsn()), 8))::bit(32)::int"
)
"""Returns the server's time and its timeline, which is the start of the current WAL file's name."""
LAST_ROW_SQL = f"select max(n) from public.{TABLE} where client = %s"  # noqa: S608


@dataclass(eq=False)
class Client:
    """A client that writes or reads numbered rows until `request_stop`, and records each attempt.

    `clock` returns the seconds since the drill began, and `pause` is the seconds between attempts. With `pairs`,
    each transaction writes two rows in two statements, and sleeps for `hold()` seconds between them. Only `run`
    appends to `attempts`; others may read it.
    """

    number: int
    access: AccessPath
    connect: Connect
    clock: Callable[[], float]
    pause: float
    pairs: bool = False
    hold: Callable[[], float] | None = None
    retry_interval: float = RETRY_INTERVAL

    def __post_init__(self) -> None:
        self.name = f"{self.access} client {self.number}"
        self.attempts = list[Attempt]()
        self.last_success = float("-inf")
        self.proxy = ""
        """`connect` may name the proxy that it tries."""
        self.is_holding = False
        self._held = 0.0
        self._is_returning = False
        self._rows = 2 if self.pairs else 1
        self._ends = threading.Event()
        self._failed = 0
        self._next = 1
        self._connection: psycopg.Connection[Any] | None = None
        self._warned = False

    def run(self) -> None:
        while not self._ends.is_set():
            begun = self.clock()
            stack = ExitStack()
            try:
                connection = stack.enter_context(self.connect(self._failed))
            except CLIENT_ERRORS as error:
                self._failed += 1
                self._record_attempt(begun, 0, AttemptOutcome.NO_CONNECTION, error)
                self._ends.wait(self.retry_interval)
                continue
            with contextlib.suppress(*CLIENT_ERRORS), stack:
                self._connection = connection
                connection.add_notice_handler(self._handle_server_notice)
                self._run_attempts(connection)

    @property
    def last_error(self) -> str:
        return (self.attempts[-1].error if self.attempts else "") or "no response"

    def success_begun_after(self, since: float) -> Attempt | None:
        last = self.attempts[-1] if self.attempts else None
        return last if last and last.begun > since and last.outcome is AttemptOutcome.ACKNOWLEDGED else None

    def return_to_first_address(self) -> bool:
        """If a failure has moved the client, make it reconnect after its next success. Return whether it has to."""
        self._is_returning = self._failed > 0
        return self._is_returning

    def request_stop(self) -> None:
        """Make the client stop after its current attempt."""
        self._ends.set()

    def abort_connection(self) -> None:
        """Shut down the socket, so that a commit that waits for a frozen server ends as `UNKNOWN`."""
        connection = self._connection
        with contextlib.suppress(*CLIENT_ERRORS):
            if connection is not None:
                disconnect(connection)

    def _run_attempts(self, connection: psycopg.Connection[Any]) -> None:
        attempt = self._attempt_read if self.access is AccessPath.READS else self._attempt_write
        while not self._ends.is_set() and not connection.closed:
            if not attempt(connection):
                self._failed += 1
                return
            if self._is_returning:
                self._failed = 0
                self._is_returning = False
                return
            self._ends.wait(self.pause)

    def _attempt_write(self, connection: psycopg.Connection[Any]) -> bool:
        """Write the next rows in one transaction; return whether the connection is still usable."""
        begun = self.clock()
        first = self._next
        self._next += self._rows
        self._warned = deciding = False
        returned: tuple[float, int] = (0.0, 0)
        try:
            if self._rows == 1:
                deciding = True
                returned = connection.execute(INSERT_SQL, (self.number, first)).fetchone() or returned
            else:
                connection.execute("begin")
                connection.execute(INSERT_SQL, (self.number, first))
                if self.hold:
                    self._hold_transaction(connection, self.hold())
                returned = connection.execute(INSERT_SQL, (self.number, first + 1)).fetchone() or returned
                deciding = True
                connection.execute("commit")
        except CLIENT_ERRORS as error:
            # An ERROR leaves the connection open, and means that nothing was committed
            known = not deciding or not connection.broken
            self._record_attempt(
                begun, first, AttemptOutcome.REFUSED if known else AttemptOutcome.UNKNOWN, error
            )
            return False
        self._record_attempt(
            begun,
            first,
            AttemptOutcome.UNKNOWN if self._warned else AttemptOutcome.ACKNOWLEDGED,
            returned=returned,
        )
        return True

    def _hold_transaction(self, connection: psycopg.Connection[Any], seconds: float) -> None:
        connection.execute("set local idle_in_transaction_session_timeout = 0")
        begun = self.clock()
        self.is_holding = True
        self._ends.wait(seconds)
        self.is_holding = False
        self._held = self.clock() - begun

    def _attempt_read(self, connection: psycopg.Connection[Any]) -> bool:
        begun = self.clock()
        try:
            connection.execute(LAST_ROW_SQL, (0,)).fetchone()
        except CLIENT_ERRORS as error:
            self._record_attempt(begun, 0, AttemptOutcome.REFUSED, error)
            return False
        self._record_attempt(begun, 0, AttemptOutcome.ACKNOWLEDGED)
        return True

    def _handle_server_notice(self, notice: psycopg.errors.Diagnostic) -> None:
        if SYNC_WAIT_CANCELLED_WARNING in (notice.message_primary or ""):
            self._warned = True

    def _record_attempt(
        self,
        begun: float,
        first: int,
        outcome: AttemptOutcome,
        error: Exception | None = None,
        returned: tuple[float, int] = (0.0, 0),
    ) -> None:
        ended = self.clock()
        rows = self._rows if first else 0
        text = _first_line(error)
        self.attempts.append(
            Attempt(
                self.number,
                first,
                rows,
                begun,
                ended,
                outcome,
                text,
                *returned,
                self._held,
                self.proxy,
            )
        )
        self._held = 0.0
        if outcome is AttemptOutcome.ACKNOWLEDGED:
            self.last_success = ended


def _first_line(error: Exception | None) -> str:
    return next(iter(str(error).strip().splitlines()), type(error).__name__) if error else ""


def monotonic_since(start: float) -> Callable[[], float]:
    return lambda: time.monotonic() - start


# --- Verification: lost rows, duplicates and split brain ---


@dataclass(frozen=True)
class StoredRow:
    client: int
    n: int
    copies: int


@dataclass(frozen=True)
class TimelineWritePeriod:
    """The time between a timeline's first and last acknowledged write, by the servers' clocks (Unix time)."""

    first: float
    last: float


@dataclass(frozen=True)
class RowVerification:
    """The result of the verification; all counts are rows.

    `lost` were acknowledged but are missing; `refused_there` were refused but exist. `aside_there` exist although
    the drill discarded their timeline, and are in no other count. `terms` is keyed by timeline.
    """

    acknowledged: int
    unknown: int
    lost: int
    duplicated: int
    refused_there: int
    unknown_there: int
    terms: Mapping[int, TimelineWritePeriod]
    aside_there: int = 0

    @property
    def problems(self) -> list[str]:
        counts = {
            "acknowledged rows were lost": self.lost,
            "rows are duplicated": self.duplicated,
            "rows exist although their transactions were reported as failed": self.refused_there,
            "rows written to the restored data still exist after the undo": self.aside_there,
        }
        found = [f"{count} {what}" for what, count in counts.items() if count]
        return [*found, *self.describe_timeline_overlaps()]

    def describe_timeline_overlaps(self) -> Iterable[str]:
        """Yield a message for each timeline on which a write was acknowledged after the next one had begun.

        The hosts' clocks agree to within `prepare.max_clock_skew`; lab hosts share one clock.
        """
        ordered = sorted(self.terms.items())
        for (old, before), (new, after) in pairwise(ordered):
            if before.last >= after.first:
                seconds = before.last - after.first
                yield f"timeline {old} still accepted writes {seconds:.3f} s after timeline {new} had begun"


def compare_attempts_with_rows(
    attempts: Iterable[Attempt], rows: Sequence[StoredRow], set_aside: Collection[int] = ()
) -> RowVerification:
    """Compare all attempts with the rows that were read from the primary afterwards.

    Rows that were acknowledged on a timeline in `set_aside` must not exist.
    """
    rows_by_outcome: dict[AttemptOutcome, set[tuple[int, int]]] = {
        outcome: set() for outcome in AttemptOutcome
    }
    aside = set[tuple[int, int]]()
    terms: dict[int, TimelineWritePeriod] = {}
    for attempt in attempts:
        numbers = ((attempt.client, n) for n in attempt.row_numbers)
        (aside if attempt.timeline in set_aside else rows_by_outcome[attempt.outcome]).update(numbers)
        if attempt.timeline and attempt.outcome is AttemptOutcome.ACKNOWLEDGED:
            known = terms.get(attempt.timeline, TimelineWritePeriod(attempt.at, attempt.at))
            terms[attempt.timeline] = TimelineWritePeriod(
                min(known.first, attempt.at), max(known.last, attempt.at)
            )
    there = {(row.client, row.n) for row in rows}
    return RowVerification(
        acknowledged=len(rows_by_outcome[AttemptOutcome.ACKNOWLEDGED]),
        unknown=len(rows_by_outcome[AttemptOutcome.UNKNOWN]),
        lost=len(rows_by_outcome[AttemptOutcome.ACKNOWLEDGED] - there),
        duplicated=sum(row.copies > 1 for row in rows),
        refused_there=len(rows_by_outcome[AttemptOutcome.REFUSED] & there),
        unknown_there=len(rows_by_outcome[AttemptOutcome.UNKNOWN] & there),
        terms=dict(sorted(terms.items())),
        aside_there=len(aside & there),
    )


# --- All clients ---


CONNECT_TIMEOUT = 2
"""Seconds; libpq's minimum. The next attempt goes to the other address."""
STOP_TIMEOUT = 5.0
"""Seconds for running attempts to finish before their connections are shut down."""
POLL_INTERVAL = 0.05


@dataclass(frozen=True)
class ClientMix:
    """The number of clients on each access path, and the seconds that each waits between attempts."""

    pooled: int = 12
    direct: int = 4
    reads: int = 4
    pause: float = 0.01

    def to_json(self) -> dict[str, Any]:
        pause = round(self.pause * 1000, 3)
        return {
            "pooled": self.pooled,
            "direct": self.direct,
            "reads": self.reads,
            "row_pause_ms": pause,
        }


class Workload:
    def __init__(self, context: Context, crowd: ClientMix, clock: Callable[[], float]) -> None:
        self.clock = clock
        ports = context.inventory.ports
        ways = (
            (AccessPath.POOLED, crowd.pooled, ports.pgbouncer),
            (AccessPath.DIRECT, crowd.direct, ports.primary),
            (AccessPath.READS, crowd.reads, ports.replicas),
        )
        self.clients: list[Client] = []
        self._running: dict[Client, Task[None]] = {}
        for access, count, port in ways:
            for index in range(count):
                connect = partial(connect_through_proxies, context, port, index)
                self._add_client(access, connect, crowd.pause, pairs=index % 3 == 2)

    def start(self) -> None:
        for client in self.clients:
            self._start_client(client)

    def start_extra_client(self, access: AccessPath, connect: Connect, pause: float) -> None:
        self._start_client(self._add_client(access, connect, pause))

    def _start_client(self, client: Client) -> None:
        self._running[client] = run_in_background(client.run, unattended=True)

    def _add_client(
        self, access: AccessPath, connect: Connect, pause: float, *, pairs: bool = False
    ) -> Client:
        number = len(self.clients) + 1
        client = Client(number, access, connect, self.clock, pause=pause, pairs=pairs)
        self.clients.append(client)
        return client

    def wait_for_clients_to_succeed(self, since: float, deadline: float) -> None:
        """Wait until every client except those of `AccessPath.INSIDE` has succeeded after `since`.

        Raises `NotConverged` if `deadline` passes first. Both times are on the drill's clock.
        """
        clients = [each for each in self.clients if each.access is not AccessPath.INSIDE]
        for _ in Poll(deadline - self.clock(), POLL_INTERVAL):
            if not (stuck := [each.name for each in clients if each.last_success <= since]):
                return
        shown = ", ".join(stuck[:3]) + (f" and {len(stuck) - 3} more" if len(stuck) > 3 else "")
        raise NotConverged(
            f"timed out waiting for clients to complete a query: {shown}", hint="kbpg diagnose"
        )

    def stop(self) -> None:
        """Stop all clients; those still waiting for a reply are disconnected."""
        for client in self._running:
            client.request_stop()
        join_tasks(self._running.values(), STOP_TIMEOUT)
        for client, task in self._running.items():
            if not task.done():
                client.abort_connection()
                join_tasks([task], STOP_TIMEOUT)

    def attempts(self, *accesses: AccessPath) -> list[Attempt]:
        return [
            each for client in self.clients if client.access in accesses for each in list(client.attempts)
        ]


def connect_through_proxies(context: Context, port: int, first: int, failed: int) -> psycopg.Connection[Any]:
    """Connect as an application does: to proxy number `first`, moving on to the next after each failure.

    Raises `OSError` or `psycopg.Error`.
    """
    proxies = context.inventory.proxies
    address = proxies[(first + failed) % len(proxies)].address
    return connect_as_application(context, str(address), port)


def connect_as_application(context: Context, address: str, port: int) -> psycopg.Connection[Any]:
    """Connect to the drill database as the application user, with the TCP options of `--fast-detection`."""
    credentials = context.credentials
    encryption = tls_verify_options(ca_file_path(context.inventory))
    options: dict[str, Any] = {**encryption, **FAST_DETECTION_OPTIONS}
    return psycopg.connect(
        host=address,
        port=port,
        dbname=DRILL_DATABASE,
        user=credentials.app_user,
        password=credentials.app_password.reveal(),
        connect_timeout=CONNECT_TIMEOUT,
        application_name=DRILL_APPLICATION,
        gssencmode="disable",
        **options,
        autocommit=True,
        prepare_threshold=None,
    )
