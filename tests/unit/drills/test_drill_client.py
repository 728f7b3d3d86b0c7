"""How a drill client classifies writes as acknowledged, refused or unknown."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any, cast

import psycopg
import pytest
from tests.fakes.waiting import HANG_TIMEOUT, until

from kbpg.common.parallel import run_in_background
from kbpg.drills.workload import SYNC_WAIT_CANCELLED_WARNING, AccessPath, AttemptOutcome, Client, Workload

Answer = Callable[["Server", str], None]


class Server:
    """A fake psycopg connection whose statements are answered by a function."""

    def __init__(self, answer: Answer) -> None:
        self.answer, self.said = answer, list[str]()
        self.closed = self.broken = False
        self.notices: list[Callable[[Any], None]] = []

    def add_notice_handler(self, handler: Callable[[Any], None]) -> None:
        self.notices.append(handler)

    def execute(self, statement: str, values: object = None) -> Any:
        self.said.append(statement.split()[0])
        self.answer(self, statement)
        return SimpleNamespace(fetchone=lambda: (1.5, 7))

    def breaks(self) -> None:
        self.closed = self.broken = True
        raise psycopg.OperationalError("server closed the connection unexpectedly\nmore")


def tried(answer: Answer, *, pairs: bool = False, access: AccessPath = AccessPath.POOLED) -> Any:
    """Return a client's first attempt against a server with these responses, and its statements."""
    server = Server(answer)

    @contextmanager
    def connect(failed: int) -> Iterator[psycopg.Connection[Any]]:
        yield cast("psycopg.Connection[Any]", server)

    client = Client(1, access, connect, time.monotonic, pause=0.001, pairs=pairs)
    running = run_in_background(client.run)
    until(lambda: bool(client.attempts), "the attempts")
    client.request_stop()
    running.result(HANG_TIMEOUT)
    return client.attempts[0], server.said


def nothing(server: Server, statement: str) -> None:
    pass


def refuse(server: Server, statement: str) -> None:
    raise psycopg.errors.ReadOnlySqlTransaction("cannot execute INSERT in a read-only transaction")


def at(word: str, then: Callable[[Server], None]) -> Answer:
    def answer(server: Server, statement: str) -> None:
        if statement.startswith(word):
            then(server)

    return answer


def cancelled(server: Server) -> None:
    """The commit returns, with a warning that no replica has confirmed it."""
    for handler in server.notices:
        handler(SimpleNamespace(message_primary=f"{SYNC_WAIT_CANCELLED_WARNING} due to user request"))


def test_acknowledged_write_has_the_server_time_and_timeline() -> None:
    attempt, said = tried(nothing)
    assert (attempt.outcome, attempt.at, attempt.timeline) == (AttemptOutcome.ACKNOWLEDGED, 1.5, 7)
    assert said[0] == "insert"


@pytest.mark.parametrize(
    ("answer", "pairs", "outcome"),
    [
        (refuse, False, AttemptOutcome.REFUSED),
        # The connection was lost during the only statement, which may have committed
        (at("insert", Server.breaks), False, AttemptOutcome.UNKNOWN),
        # Nothing can have been committed before the COMMIT
        (at("insert", Server.breaks), True, AttemptOutcome.REFUSED),
        (at("commit", Server.breaks), True, AttemptOutcome.UNKNOWN),
        (at("commit", lambda server: refuse(server, "")), True, AttemptOutcome.REFUSED),
        (at("insert", cancelled), False, AttemptOutcome.UNKNOWN),
        (at("commit", cancelled), True, AttemptOutcome.UNKNOWN),
    ],
)
def test_failed_write_is_classified_as_refused_or_unknown(
    answer: Answer, pairs: bool, outcome: AttemptOutcome
) -> None:
    attempt, _ = tried(answer, pairs=pairs)
    assert attempt.outcome is outcome
    assert list(attempt.row_numbers) == ([1, 2] if pairs else [1])


def test_no_write_is_tried_twice() -> None:
    server = Server(refuse)

    @contextmanager
    def connect(failed: int) -> Iterator[psycopg.Connection[Any]]:
        yield cast("psycopg.Connection[Any]", server)

    client = Client(1, AccessPath.POOLED, connect, time.monotonic, pause=0.001)
    running = run_in_background(client.run)
    until(lambda: len(client.attempts) >= 20, "the attempts")
    client.request_stop()
    running.result(HANG_TIMEOUT)
    numbers = [attempt.first for attempt in client.attempts]
    assert len(set(numbers)) == len(numbers)


def test_client_tries_the_next_address_after_a_connection_failure() -> None:
    asked: list[int] = []

    def connect(failed: int) -> Any:
        asked.append(failed)
        raise psycopg.OperationalError("connection refused")

    client = Client(1, AccessPath.POOLED, connect, time.monotonic, pause=0.001)
    running = run_in_background(client.run)
    until(lambda: len(asked) >= 3, "the attempts")
    client.request_stop()
    running.result(HANG_TIMEOUT)
    assert asked[:3] == [0, 1, 2]
    assert {attempt.outcome for attempt in client.attempts} == {AttemptOutcome.NO_CONNECTION}
    assert all(attempt.rows == 0 for attempt in client.attempts)


def test_workload_has_clients_for_every_access_path(small_context: Any) -> None:
    from kbpg.drills.workload import ClientMix

    workload = Workload(small_context, ClientMix(3, 2, 1), time.monotonic)
    ways = [client.access for client in workload.clients]
    assert ways == [AccessPath.POOLED] * 3 + [AccessPath.DIRECT] * 2 + [AccessPath.READS]
    assert len({client.number for client in workload.clients}) == 6


@pytest.fixture
def small_context() -> Any:
    from tests.fakes.small_cluster import context

    return context()
