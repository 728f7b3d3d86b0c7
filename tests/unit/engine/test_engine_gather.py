"""Gathering facts: batching and caching of queries, each transport, and the handling of unusable results."""

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest
from psycopg import errors
from tests.fakes.clock import Clock
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import CountingHost, ValueFact, answer_value, context, hosts, put, run

from kbpg.common.errors import ConnectionLost
from kbpg.common.secret import Secret
from kbpg.engine.facts import (
    CallFact,
    Condition,
    Fact,
    Facts,
    FactStore,
    FactTimeout,
    LocalFact,
    NotKnown,
    RestFact,
    ShellFact,
    SqlFact,
)
from kbpg.engine.gather import gather, make_cluster_runtime
from kbpg.engine.model import CONTROLLER, Runtime
from kbpg.engine.transport.host import Output, Reader
from kbpg.engine.transport.sql import Login
from kbpg.services.sql_facts import RowsFact

PASSWORD = Secret("a-very-secret-password")
SUPERUSER = Login("kb_admin", PASSWORD, "postgres", 5432)
APPLICATION = Login("kb_app", PASSWORD, "keybuzz", 6432)


def reason(knowledge: FactStore, host: str, fact: Fact[Any]) -> str:
    """Return why the fact is unknown."""
    with pytest.raises(NotKnown) as silence:
        knowledge.get(host, fact.key)
    return silence.value.reason


def gathered(on: dict[str, CountingHost], wanted: dict[str, Sequence[Fact[Any]]]) -> FactStore:
    knowledge = FactStore()
    gather(on, knowledge, wanted)
    return knowledge


# --- shell -------------------------------------------------------------------------------------------


def test_shell_facts_of_a_host_share_one_execution() -> None:
    scenario = hosts(["db-1", "db-2"])
    put(scenario["db-1"], a="1", b="2")
    a, b = ValueFact("a"), ValueFact("b")
    knowledge = gathered(scenario, {"db-1": [a, b, ValueFact("a")], "db-2": [b]})
    assert scenario["db-1"].reads == [("value:a", "value:b")]
    assert scenario["db-2"].reads == [("value:b",)]
    assert (knowledge.get("db-1", a.key), knowledge.get("db-2", b.key)) == ("1", None)


def test_cached_facts_are_not_queried_again() -> None:
    scenario = hosts(["db-1"])
    a, b = ValueFact("a"), ValueFact("b")
    knowledge = gathered(scenario, {"db-1": [a]})
    gather(scenario, knowledge, {"db-1": [a]})
    assert scenario["db-1"].reads == [("value:a",)]
    gather(scenario, knowledge, {"db-1": [a, b]})
    assert scenario["db-1"].reads == [("value:a",), ("value:b",)]


class Odd(ValueFact):
    """A query whose parser raises an exception."""

    error: Exception = KeyError("missing")

    def parse(self, output: Output) -> str | None:
        raise self.error


@pytest.mark.parametrize(
    "error",
    [
        *(KeyError("x"), IndexError("x"), TypeError("x"), ValueError("x"), AttributeError("x")),
        *(OverflowError("x"), UnicodeDecodeError("utf-8", b"x", 0, 1, "x")),
    ],
    ids=lambda error: type(error).__name__,
)
def test_parse_error_makes_only_that_fact_unknown(error: Exception) -> None:
    scenario = hosts(["db-1"])
    odd, good = Odd("odd"), ValueFact("good")
    object.__setattr__(odd, "error", error)
    knowledge = gathered(scenario, {"db-1": [odd, good]})
    assert reason(knowledge, "db-1", odd).startswith(f"unexpected response ({type(error).__name__}: ")
    assert knowledge.get("db-1", good.key) is None


def test_not_known_reason_is_stored() -> None:
    scenario = hosts(["db-1"])
    put(scenario["db-1"], a="?")
    knowledge = gathered(scenario, {"db-1": [ValueFact("a")]})
    assert reason(knowledge, "db-1", ValueFact("a")) == "waits for something"


def test_lost_host_makes_only_its_own_facts_unknown() -> None:
    scenario = hosts(["db-1", "db-2"])

    def lost(host: FakeHost, question: Any) -> Output:
        raise ConnectionLost("db-1", "the connection is lost")

    scenario["db-1"].answers = {ValueFact: lost}
    a = ValueFact("a")
    knowledge = gathered(scenario, {"db-1": [a], "db-2": [a], "db-9": [a]})
    assert reason(knowledge, "db-1", a) == "the connection is lost"
    assert knowledge.get("db-2", a.key) is None
    assert reason(knowledge, "db-9", a) == "db-9 is not connected"


Places = Callable[[dict[str, CountingHost]], Runtime]
"""Creates a `Runtime`, outside a run or inside one."""


def _of_run(on: dict[str, CountingHost]) -> Runtime:
    return run(on).reading.make_runtime("db-1")


def _of_operation(on: dict[str, CountingHost]) -> Runtime:
    return make_cluster_runtime(context(), on, FakeHost("controller"))


@pytest.mark.parametrize("place", [_of_run, _of_operation])
def test_previous_result_stays_available_during_a_refresh(place: Places) -> None:
    """Fixes on other hosts read it concurrently, and must not find it missing."""
    scenario, a, b = hosts(["db-1"]), ValueFact("a"), ValueFact("b")
    runtime = place(scenario)
    meanwhile: list[str | None] = []

    def answer(host: FakeHost, question: Any) -> Output:
        meanwhile.append(runtime.facts.get_or_none(a, "db-1"))
        return answer_value(host, question)

    put(scenario["db-1"], a="1", b="1")
    scenario["db-1"].answers = {ValueFact: answer}
    runtime.refresh_facts({"db-1": [a, b]})
    put(scenario["db-1"], a="2", b="2")
    facts = runtime.refresh_facts({"db-1": [a]})
    assert meanwhile == [None, None, "1"]
    assert (facts.get(a, "db-1"), facts.get(b, "db-1")) == ("2", "1")
    put(scenario["db-1"], a="?")
    with pytest.raises(NotKnown, match="waits for something"):
        runtime.refresh_facts({"db-1": [a]}).get(a, "db-1")


# --- the controller, other protocols -----------------------------------------------------------------


@dataclass(frozen=True)
class Here(LocalFact[str]):
    answer: str | None

    @property
    def key(self) -> str:
        return "here"

    def read(self) -> str:
        if self.answer is None:
            raise NotKnown("not yet")
        return self.answer


def test_controller_facts_are_read_locally() -> None:
    assert gathered({}, {CONTROLLER: [Here("yes")]}).get(CONTROLLER, "here") == "yes"
    assert reason(gathered({}, {CONTROLLER: [Here(None)]}), CONTROLLER, Here(None)) == "not yet"


@dataclass(frozen=True)
class Call(CallFact[str]):
    error: Exception | None

    @property
    def key(self) -> str:
        return f"call:{self.error!r}"

    def fetch(self, reader: Reader) -> str:
        if self.error:
            raise self.error
        return reader.name


@pytest.mark.parametrize(
    ("error", "why"),
    [
        (ConnectionRefusedError("refused"), "refused"),
        (TimeoutError(), "TimeoutError"),
        (ConnectionLost("db-1", "lost"), "lost"),
        (NotKnown("another password"), "another password"),
        (KeyError("raft_term"), "unexpected response (KeyError: 'raft_term')"),
    ],
)
def test_failed_call_reports_its_reason(error: Exception, why: str) -> None:
    good, bad = Call(None), Call(error)
    knowledge = gathered(hosts(["db-1"]), {"db-1": [good, bad]})
    assert knowledge.get("db-1", good.key) == "db-1"
    assert reason(knowledge, "db-1", bad) == why


# --- REST --------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Page(RestFact[tuple[int, Any]]):
    port: int
    path: str

    def parse(self, status: int, body: Any) -> tuple[int, Any]:
        return status, body["answer"]


PAGES = {
    "/good": (200, json.dumps({"answer": 1})),
    "/down": (503, json.dumps({"answer": 2})),
    "/text": (200, "hi"),
}


class Pages(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        status, text = PAGES[self.path]
        self.send_response(status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, format: str, *args: Any) -> None:
        pass


@pytest.fixture
def web() -> Iterator[tuple[str, int]]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Pages) as server:
        thread = Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield "127.0.0.1", server.server_address[1]
        server.shutdown()
        thread.join()


def test_rest_facts_are_queried_through_the_host(web: tuple[str, int]) -> None:
    scenario = hosts(["db-1"])
    scenario["db-1"].services = {("127.0.0.1", 8008): web}
    pages = {path: Page(8008, path) for path in PAGES}
    elsewhere = Page(8009, "/good")
    knowledge = gathered(scenario, {"db-1": [*pages.values(), elsewhere]})
    assert knowledge.get("db-1", pages["/good"].key) == (200, 1)
    assert knowledge.get("db-1", pages["/down"].key) == (503, 2)
    assert reason(knowledge, "db-1", pages["/text"]).startswith("unexpected response (TypeError")
    assert reason(knowledge, "db-1", elsewhere).startswith("no response from port 8009 (")


def test_a_rest_fact_has_its_own_timeout(monkeypatch):
    class SlowPage(Page):
        timeout = 20.0

    def echo_timeout(*_, timeout):
        return SimpleNamespace(status=200, body={"answer": timeout})

    monkeypatch.setattr("kbpg.engine.transport.rest.request", echo_timeout)
    pages = [Page(8008, "/good"), SlowPage(9187, "/good")]
    knowledge = gathered(hosts(["db-1"]), {"db-1": pages})
    assert [knowledge.get("db-1", page.key) for page in pages] == [(200, 5.0), (200, 20.0)]


@pytest.mark.parametrize(("seconds", "kind"), [(0.1, NotKnown), (2.1, FactTimeout)])
def test_a_connection_that_patroni_closes_after_a_slow_handshake_is_a_timeout(
    monkeypatch, clock, seconds, kind
):
    def close_late(*_, timeout):
        clock.sleep(seconds)
        raise ConnectionResetError

    monkeypatch.setattr("kbpg.engine.transport.rest.request", close_late)
    page = Page(8008, "/good")
    facts = Facts(gathered(hosts(["db-1"]), {"db-1": [page]}), "db-1")
    assert type(facts.get_error(page, "db-1")) is kind


def test_non_http_response_is_unknown(raw: tuple[str, int]) -> None:
    scenario = hosts(["db-1"])
    scenario["db-1"].services = {("127.0.0.1", 8008): raw}
    page = Page(8008, "/good")
    assert reason(gathered(scenario, {"db-1": [page]}), "db-1", page).startswith(
        "no response from port 8008 ("
    )


@pytest.fixture
def raw() -> Iterator[tuple[str, int]]:
    """A server that sends an SSH banner."""
    import socketserver

    class Greeting(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            self.request.recv(1000)
            self.request.sendall(b"SSH-2.0-OpenSSH_9.9\r\n")

    with socketserver.TCPServer(("127.0.0.1", 0), Greeting) as server:
        thread = Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield "127.0.0.1", server.server_address[1]
        server.shutdown()
        thread.join()


# --- SQL ---------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Rows(SqlFact[int]):
    login: Login
    sql: str
    pooled: bool = False

    @property
    def key(self) -> str:
        return f"{self.login.user}:{self.sql}:{self.pooled}"

    @property
    def query(self) -> str:
        return self.sql

    def parse(self, rows: Sequence[tuple[Any, ...]]) -> int:
        return int(rows[0][0])


class Database:
    """Replaces `sql.connect`: answers queries from a table, and counts connections."""

    def __init__(self) -> None:
        self.connections: list[tuple[str, str, bool]] = []
        self.refuses: Exception | None = None
        self.rows: dict[str, list[tuple[Any, ...]] | Exception] = {}
        self.closed, self.round_trips = False, 0
        self.refuses_once: Exception | None = None

    @contextmanager
    def connect(
        self, reader: Reader, login: Login, *, pooled: bool, catalog: bool, seconds: float
    ) -> Iterator[Database]:
        assert catalog is not pooled
        assert seconds == (10 if pooled else 60)  # PgBouncer holds queries while there is no primary
        self.connections.append((reader.name, login.user, pooled))
        if error := self.refuses_once:
            self.refuses_once = None
            raise error
        if self.refuses:
            raise self.refuses
        yield self

    def execute(self, query: bytes) -> Cursor:
        self.round_trips += 1
        results = []
        for statement in query.decode().split("\n;"):
            found = [] if statement.startswith("set local ") else self.rows[statement]
            if isinstance(found, Exception):
                self.closed = type(found) is psycopg.OperationalError
                raise found
            results.append(found)
        return Cursor(results)


@dataclass
class Cursor:
    results: list[Any]

    def fetchall(self) -> list[tuple[Any, ...]]:
        return self.results[0]

    def nextset(self) -> bool:
        del self.results[0]
        return bool(self.results)


@pytest.fixture
def database(monkeypatch: pytest.MonkeyPatch) -> Database:
    database = Database()
    monkeypatch.setattr("kbpg.engine.transport.sql.connect", database.connect)
    return database


def test_each_login_uses_one_connection(database: Database) -> None:
    database.rows = {"select 1": [(1,)], "select 2": [(2,)]}
    facts = [
        Rows(SUPERUSER, "select 1"),
        Rows(SUPERUSER, "select 2"),
        Rows(APPLICATION, "select 1"),
        Rows(APPLICATION, "select 2", pooled=True),
    ]
    knowledge = gathered(hosts(["db-1"]), {"db-1": facts})
    assert [knowledge.get("db-1", fact.key) for fact in facts] == [1, 2, 1, 2]
    assert sorted(database.connections) == [
        ("db-1", "kb_admin", False),
        ("db-1", "kb_app", False),
        ("db-1", "kb_app", True),
    ]


@pytest.mark.parametrize(
    "error",
    [
        errors.UndefinedTable('relation "x" does not exist'),
        errors.QueryCanceled("canceling statement due to statement timeout"),
        errors.LockNotAvailable("canceling statement due to lock timeout"),
        errors.UndefinedFile('could not open file "pg_hba.conf": No such file or directory'),
    ],
    ids=lambda error: type(error).__name__,
)
def test_failed_query_does_not_affect_the_others(database: Database, error: psycopg.Error) -> None:
    """The last three are psycopg's OperationalError, like a lost connection, but here the connection survives."""
    database.rows = {"bad": error, "none": [], "good": [(1,)]}
    facts = {name: Rows(SUPERUSER, name) for name in database.rows}
    knowledge = gathered(hosts(["db-1"]), {"db-1": list(facts.values())})
    assert reason(knowledge, "db-1", facts["bad"]) == str(error)
    assert reason(knowledge, "db-1", facts["none"]).startswith("unexpected response (IndexError")
    assert knowledge.get("db-1", facts["good"].key) == 1


def test_broken_connection_is_the_reason_for_its_whole_batch(database: Database) -> None:
    database.rows = {
        "good": [(1,)],
        "lost": psycopg.OperationalError("the connection is lost"),
        "after": [(2,)],
    }
    facts = {name: Rows(SUPERUSER, name) for name in database.rows}
    knowledge = gathered(hosts(["db-1"]), {"db-1": list(facts.values())})
    for name in facts:
        assert reason(knowledge, "db-1", facts[name]) == "port 5432: the connection is lost"


@pytest.mark.parametrize(
    ("error", "why"),
    [
        (psycopg.OperationalError("FATAL:  not admitted"), "port 5432: not admitted"),
        (ConnectionLost("db-1", "the connection is lost"), "the connection is lost"),
        (OSError("no more ports"), "port 5432: no more ports"),
    ],
)
def test_failed_login_reports_its_reason_without_the_password(
    database: Database, error: Exception, why: str
) -> None:
    database.refuses = error
    fact = Rows(SUPERUSER, "select 1")
    said = reason(gathered(hosts(["db-1"]), {"db-1": [fact]}), "db-1", fact)
    assert said.startswith(why)
    assert PASSWORD.reveal() not in said


CACHED_LOGIN_ERROR = "server login has been failing, cached error: connect failed (server_login_retry)"
"""PgBouncer's error for a pool whose last server login failed."""


@pytest.mark.usefixtures("clock")
def test_cached_pgbouncer_login_error_repeats_the_queries_of_that_login(database: Database) -> None:
    database.rows = {"select 1": [(1,)], "select 2": [(2,)]}
    database.refuses_once = psycopg.OperationalError(f"FATAL:  {CACHED_LOGIN_ERROR}")
    facts = [Rows(APPLICATION, query, pooled=True) for query in database.rows]
    knowledge = gathered(hosts(["px-1"]), {"px-1": facts})
    assert [knowledge.get("px-1", fact.key) for fact in facts] == [1, 2]
    assert database.connections == [("px-1", "kb_app", True)] * 2


@pytest.mark.parametrize("kind", [psycopg.OperationalError, errors.ProtocolViolation])
def test_cached_pgbouncer_login_error_from_a_query_is_retried_after_a_pause(
    database: Database, clock: Clock, kind: type[psycopg.Error]
) -> None:
    """PgBouncer can accept the client and fail its query. Here the pool recovers only while kbpg sleeps."""
    database.rows = {"select 1": [(1,)], "select 2": kind(CACHED_LOGIN_ERROR)}
    clock.after(0, lambda: database.rows.update({"select 2": [(2,)]}))
    facts = [Rows(APPLICATION, query, pooled=True) for query in database.rows]
    knowledge = gathered(hosts(["px-1"]), {"px-1": facts})
    assert [knowledge.get("px-1", fact.key) for fact in facts] == [1, 2]
    assert database.connections == [("px-1", "kb_app", True)] * 2


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("second_error", [CACHED_LOGIN_ERROR, "no more connections allowed"])
def test_cached_pgbouncer_login_error_is_retried_only_once(database: Database, second_error: str) -> None:
    database.refuses_once = psycopg.OperationalError(f"FATAL:  {CACHED_LOGIN_ERROR}")
    database.refuses = psycopg.OperationalError(f"FATAL:  {second_error}")
    fact = Rows(APPLICATION, "select 1", pooled=True)
    assert reason(gathered(hosts(["px-1"]), {"px-1": [fact]}), "px-1", fact) == f"port 6432: {second_error}"
    assert database.connections == [("px-1", "kb_app", True)] * 2


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize(
    ("at_login", "error", "why"),
    [
        (True, psycopg.OperationalError("FATAL:  not admitted"), "port 6432: not admitted"),
        (True, ConnectionRefusedError("connection refused"), "port 6432: connection refused"),
        (True, ConnectionLost("px-1", "the SSH connection was lost"), "the SSH connection was lost"),
        (False, psycopg.OperationalError("query_wait_timeout"), "port 6432: query_wait_timeout"),
        (False, errors.UndefinedTable('relation "x" does not exist'), 'relation "x" does not exist'),
    ],
)
def test_other_sql_errors_are_not_retried(
    database: Database, at_login: bool, error: Exception, why: str
) -> None:
    database.refuses = error if at_login else None
    database.rows = {"select 1": error}
    fact = Rows(APPLICATION, "select 1", pooled=True)
    assert reason(gathered(hosts(["px-1"]), {"px-1": [fact]}), "px-1", fact) == why
    assert database.connections == [("px-1", "kb_app", True)]


def test_lost_ssh_connection_is_reported_instead_of_the_service_error() -> None:
    """The service's response only appears to be truncated."""
    scenario = hosts(["db-1"])
    scenario["db-1"].ended = ConnectionLost("db-1", "the SSH connection was lost")
    facts: list[Fact[Any]] = [
        Call(ConnectionResetError("reset")),
        Call(NotKnown("Raft on port 7000: reset")),
        Page(8008, "/patroni"),
        Rows(SUPERUSER, "select 1"),
    ]
    knowledge = gathered(scenario, {"db-1": facts})
    for fact in facts:
        assert reason(knowledge, "db-1", fact) == "the SSH connection was lost"


def test_all_fact_kinds_are_gathered_together(database: Database, web: tuple[str, int]) -> None:
    database.rows = {"select 1": [(1,)]}
    host = CountingHost("db-1", answers={ValueFact: answer_value}, services={("127.0.0.1", 8008): web})
    facts: list[Fact[Any]] = [ValueFact("a"), Page(8008, "/good"), Rows(SUPERUSER, "select 1"), Call(None)]
    knowledge = gathered({"db-1": host}, {"db-1": facts})
    assert [knowledge.get("db-1", fact.key) for fact in facts] == [None, (200, 1), 1, "db-1"]
    assert len(host.reads) == 1
    assert isinstance(facts[0], ShellFact)


def test_queries_of_one_login_take_one_round_trip(database: Database) -> None:
    database.rows = {f"select {n}": [(n,)] for n in range(5)}
    facts = [Rows(SUPERUSER, query) for query in database.rows]
    knowledge = gathered(hosts(["db-1"]), {"db-1": facts})
    assert [knowledge.get("db-1", fact.key) for fact in facts] == [0, 1, 2, 3, 4]
    assert database.round_trips == 1


@pytest.mark.parametrize(
    ("deciding", "also_unconditional", "queried"),
    [([(1,)], False, True), ([(0,)], False, False), ([(0,)], True, True), ([], False, True)],
    ids=["holds", "ruled out", "needed anyway", "unknown"],
)
def test_query_is_skipped_only_if_its_condition_is_ruled_out(
    database: Database, deciding: Any, also_unconditional: bool, queried: bool
) -> None:
    database.rows = {"select 1": deciding, "select 2": [(2,)]}
    first, plain = Rows(SUPERUSER, "select 1"), RowsFact(APPLICATION, "two", "select 2")
    facts = [*[plain] * also_unconditional, replace(plain, only_if=Condition(first, bool)), first]
    knowledge = gathered(hosts(["db-1"]), {"db-1": facts})
    assert Facts(knowledge, "db-1").was_queried(plain, "db-1") is queried
    assert len(database.connections) == 1 + queried
