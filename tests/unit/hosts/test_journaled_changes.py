"""Changes made through REST, SQL, Raft and the PgBouncer console are journaled without secrets, and need the lock."""

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any, cast

import psycopg
import pytest
from psycopg.sql import SQL, Identifier, Literal
from tests.fakes.small_cluster import context
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.cluster.patroni_change import wake_patroni
from kbpg.common.errors import LockLost
from kbpg.common.secret import Secret
from kbpg.credentials import scram
from kbpg.engine.journal import Journal, Redactor
from kbpg.engine.model import RecordingWriter
from kbpg.engine.transport import rest, sql
from kbpg.engine.transport.controller import LocalHost
from kbpg.engine.transport.host import Writer, journaled_change
from kbpg.inventory.pooler_processes import PoolerProcess
from kbpg.services import pgbouncer, raft


class Kept(Journal):
    """A journal that keeps host, command and status in memory."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, "", Redactor())
        self.kept: list[tuple[str, tuple[str, ...], int | str]] = []

    def record(self, host: str, command: Sequence[str], *, status: int | str, **more: Any) -> None:
        self.kept.append((host, tuple(command), status))


@pytest.fixture
def journal(tmp_path: Path) -> Kept:
    return Kept(tmp_path)


@pytest.fixture
def server() -> Iterator[int]:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.send_response(503 if self.path == "/switchover" else 200)
            self.end_headers()

        do_PATCH = do_POST = do_GET  # noqa: N815

        def log_message(self, *args: object) -> None:
            """Suppress request logging."""

    server = HTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    yield server.server_address[1]
    server.shutdown()
    thread.join(HANG_TIMEOUT)
    server.server_close()


def test_modifying_rest_requests_are_journaled(journal: Kept, server: int) -> None:
    host = RecordingWriter(LocalHost(journal, name="db-1"))
    login = ("kbpg", Secret("hush-hush"))
    rest.request(host, "GET", server, "/cluster")
    rest.request(host, "PATCH", server, "/config", {"ttl": 30}, login=login)
    rest.request(host, "POST", server, "/switchover", {"leader": "db-1"}, login=login)
    assert journal.kept == [
        ("db-1", ("PATCH", "/config", '{"ttl": 30}'), 0),
        ("db-1", ("POST", "/switchover", '{"leader": "db-1"}'), "HTTP 503"),
    ]


def test_sensitive_setting_is_masked_in_the_journal(journal: Kept, server: int) -> None:
    body = {"postgresql": {"parameters": {"archive_command": "push --token=hush", "work_mem": "4MB"}}}
    rest.request(LocalHost(journal, name="db-1"), "PATCH", server, "/config", body)
    told = '{"postgresql": {"parameters": {"archive_command": "***", "work_mem": "4MB"}}}'
    assert journal.kept == [("db-1", ("PATCH", "/config", told), 0)]


def test_failed_change_is_journaled_as_failed(journal: Kept) -> None:
    host = LocalHost(journal, name="db-1")
    with pytest.raises(ZeroDivisionError), journaled_change(host, ("Raft", "remove", "a:1")):
        raise ZeroDivisionError
    assert journal.kept == [("db-1", ("Raft", "remove", "a:1"), "failed")]


class Connection:
    """A connection that accepts any statement."""

    taken: bytes = b""

    def execute(self, text: bytes) -> None:
        self.taken = text


def test_pgbouncer_console_commands_are_journaled(journal: Kept) -> None:
    connection = Connection()
    pgbouncer.ProcessConsole(
        LocalHost(journal, name="proxy-1"), cast("psycopg.Connection[Any]", connection), PoolerProcess()
    ).execute("PAUSE")
    assert connection.taken == b"PAUSE"
    assert journal.kept == [("proxy-1", ("PgBouncer", "PAUSE"), 0)]


class Unlocked(LocalHost):
    """A host whose lock process has been killed."""

    def has_lost_lock(self) -> bool:
        return True


def unlocked(journal: Kept) -> Writer:
    return RecordingWriter(Unlocked(journal, name="db-1"))


def test_lost_lock_allows_patroni_reads_but_not_changes(journal: Kept, server: int) -> None:
    host, login = unlocked(journal), ("kbpg", Secret("hush-hush"))
    assert rest.request(host, "GET", server, "/cluster").status == 200
    with pytest.raises(LockLost) as caught:
        rest.request(host, "POST", server, "/switchover", {"leader": "db-1"}, login=login)
    assert caught.value.message == (
        """db-1: kbpg lost its lock on this host, so `POST /switchover {"leader": "db-1"}` was not run"""
    )
    assert journal.kept == []


def test_lost_lock_blocks_raft_and_sql_changes(journal: Kept, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(LockLost, match="`Raft remove a:1` was not run"):
        raft.run_raft_command(unlocked(journal), 1, Secret("word"), ["remove", "a:1"])
    connection = Connection()

    @contextmanager
    def connect(*_: object, **__: object) -> Iterator[Connection]:
        yield connection

    monkeypatch.setattr(sql, "connect", connect)
    monkeypatch.setattr(sql, "_redact_statement", lambda statement, _: statement.as_string(None))
    login = context().superuser_login()
    with pytest.raises(LockLost, match=f"`SQL {login.database} CHECKPOINT` was not run"):
        sql.execute(unlocked(journal), login, SQL("CHECKPOINT"))
    assert connection.taken == b""


@pytest.mark.parametrize(
    ("text", "given"),
    [("PAUSE", False), ("RECONNECT", False), ("RESUME", True), ("RESUME app", True), ("ENABLE app", True)],
)
def test_lost_lock_allows_only_pgbouncer_commands_that_resume_clients(
    journal: Kept, text: str, given: bool
) -> None:
    connection = Connection()
    with nullcontext() if given else pytest.raises(LockLost):
        pgbouncer.ProcessConsole(
            unlocked(journal), cast("psycopg.Connection[Any]", connection), PoolerProcess()
        ).execute(text)
    assert connection.taken == (text.encode() if given else b"")


def test_lost_lock_still_allows_waking_patroni(journal: Kept, server: int) -> None:
    inventory = context(f"ports: {{patroni: {server}}}\n")
    wake_patroni(inventory, unlocked(journal))
    assert [command[:2] for _, command, _ in journal.kept] == [("PATCH", "/config")]


def test_sql_is_journaled_without_verifiers() -> None:
    verifier = scram.make_verifier(Secret("wonderful"))
    statement = SQL("ALTER ROLE {} PASSWORD {}").format(Identifier("it's"), Literal(verifier))
    shown = sql._redact_statement(statement, cast("psycopg.Connection[Any]", None))
    assert shown == """ALTER ROLE "it's" PASSWORD '***'"""
    hashed = SQL("ALTER ROLE x PASSWORD {}").format(Literal("md5" + "0" * 32))
    assert (
        sql._redact_statement(hashed, cast("psycopg.Connection[Any]", None)) == "ALTER ROLE x PASSWORD '***'"
    )
