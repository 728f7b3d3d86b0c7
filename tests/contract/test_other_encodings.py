"""Text from a database in another encoding, read through kbpg's own connections."""

import shlex
import tempfile
from contextlib import closing, nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.fakes.ports import reserved_port
from tests.fakes.small_cluster import context, knowing
from tests.migration.servers import Node, give_to_server

from kbpg.capabilities.history.statements import read_live_statements
from kbpg.common.errors import HostError
from kbpg.common.secret import Secret
from kbpg.engine.facts import NotKnown
from kbpg.engine.transport.sql import Login
from kbpg.health import activity
from kbpg.on_host.migration.rules import SERVER_RULES
from kbpg.services.prepared_transactions import PREPARED_QUERY, Prepared, rollback_command
from kbpg.steps.resources.roles import NoPasswordsInStatStatements

pytestmark = pytest.mark.external


@pytest.fixture(scope="module", params=[16, 18])
def node(request):
    with tempfile.TemporaryDirectory(prefix="kbpg-") as directory:
        give_to_server(directory)
        node = Node(Path(directory, "node"), request.param)
        try:
            node.initialize()
            port = reserved_port()
            node.start(
                f"-h 127.0.0.1 -p {port} -c shared_preload_libraries=pg_stat_statements"
                " -c max_prepared_transactions=1"
            )
            node.port = port
            with connect(node, "postgres") as session:
                session.execute("create extension pg_stat_statements")
                for name in ("latin1", "win1251", "sql_ascii"):
                    session.execute(f"create database {name} encoding '{name}' locale 'C' template template0")
            yield node
        finally:
            node.stop()


def connect(node, database):
    return closing(node.connect("admin", database, port=node.port))


@pytest.fixture
def runtime(node, monkeypatch):
    login = Login(
        "admin", Secret("unused"), "postgres", node.port, settings=context().superuser_login().settings
    )
    host = SimpleNamespace(name="db-1", trust=None, min_timeout=0)
    host.forward_port = lambda port, address: nullcontext(port)
    monkeypatch.setattr(activity, "find_primary", lambda _: "db-1")
    with connect(node, "postgres") as session:
        session.execute("select pg_stat_statements_reset()")
    cluster = SimpleNamespace(superuser_login=lambda: login, proxy_names=[])
    return SimpleNamespace(context=cluster, hosts={"db-1": host})


@pytest.mark.parametrize(
    ("database", "sent", "shown"),
    [
        ("latin1", b"caf\xe9", "caf\xe9"),
        ("win1251", b"\xe4\xe0", "\u0434\u0430"),
        ("sql_ascii", b"caf\xc3\xa9", "caf\xe9"),
        ("sql_ascii", b"caf\xe9", "caf\ufffd"),
        ("app", b"caf\xc3\xa9", "caf\xe9"),
    ],
)
def test_top_shows_the_statement(node, runtime, database, sent, shown):
    with connect(node, database) as session:
        session.pgconn.exec_(b"begin; select '%s'" % sent)
        statements = {each.pid: each.statement for each in activity.list_active_sessions(runtime)}
        assert statements[session.info.backend_pid] == f"begin; select '{shown}'"


def test_a_role_that_was_named_in_another_encoding_is_listed(node, runtime):
    with connect(node, "latin1") as session:
        session.execute('create role "ren\xe9"')
    assert ("ren\ufffd",) in activity.query_node(runtime, "db-1", "select rolname from pg_roles")
    ((names,),) = activity.query_node(runtime, "db-1", "select array_agg(rolname::text) from pg_roles")
    assert "ren\ufffd" in names


@pytest.mark.parametrize("database", ["app", "latin1"])
@pytest.mark.parametrize("gid", ["plain", "caf\xe9", "it's \\351 $(x)\n1"])
def test_the_printed_statement_rolls_a_prepared_transaction_back(node, runtime, database, gid):
    with connect(node, database) as session:
        session.execute(f"begin; prepare transaction $gid${gid}$gid$")
        (row,) = activity.query_node(runtime, "db-1", PREPARED_QUERY)
        command = rollback_command(Prepared(*row))
        assert command.isprintable()
        session.execute(shlex.split(command)[3])
    assert activity.query_node(runtime, "db-1", PREPARED_QUERY) == []


def test_an_upgrade_names_a_prepared_transaction(node):
    (rule,) = (each for each in SERVER_RULES if each.id == "prepared-transactions")
    with connect(node, "latin1") as session, connect(node, "postgres") as agent:
        session.execute("begin; prepare transaction 'caf\xe9'")
        try:
            assert agent.execute(rule.query).fetchall() == [(r"caf\351",)]
        finally:
            session.execute("rollback prepared 'caf\xe9'")


def test_unreadable_statement_statistics_are_explained(node, runtime):
    statement = b"select 1 as caf\xe9, 2"
    with connect(node, "latin1") as session:
        session.pgconn.exec_(statement)
    assert "caf\xe9" in str(read_live_statements(runtime, "db-1"))
    with connect(node, "sql_ascii") as session:
        session.pgconn.exec_(statement)
    with pytest.raises(HostError, match=r"SET pg_stat_statements\.track = none"):
        read_live_statements(runtime, "db-1")

    with connect(node, "postgres") as session:
        session.execute("alter database sql_ascii set pg_stat_statements.track = none")
        session.execute("select pg_stat_statements_reset()")
    with connect(node, "sql_ascii") as session:
        session.pgconn.exec_(statement)
    assert read_live_statements(runtime, "db-1")


def test_the_check_for_recorded_passwords_explains_unreadable_statistics():
    resource = NoPasswordsInStatStatements(context())
    failure = NotKnown('invalid byte sequence for encoding "UTF8": 0xe9 0x27')
    with pytest.raises(NotKnown, match="SQL_ASCII"):
        resource.have(knowing({"db-1": {fact.key: failure for fact in resource.facts}}, "db-1"))
