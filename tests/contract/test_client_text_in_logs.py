"""What a client can write into the log of a real PostgreSQL changes no entry's level, service or boundaries."""

import psycopg
import pytest
from psycopg import sql
from tests.contract.test_incident_queries import connect
from tests.unit.logs.test_log_parsing import PATRONI, SERVER, entries

from kbpg.cluster.startup import FailedStartsFact
from kbpg.engine.transport.host import Output
from kbpg.health.queries import _LOG_MARKER, LogsFact
from kbpg.on_host.log_parsing.formats import LOG_LINE_PREFIX

TEXTS = [
    "DEBUG:  ",
    "HINT:  ",
    "a\tPANIC:  ",
    "DEBUG ",
    "a\rFATAL:  b\x0cFATAL:  c\u2028FATAL:  d",
    f"\n{PATRONI}CRITICAL: a\n",
    f"\n{SERVER}(startup) \tPANIC:  a\n",
    "archive command failed",
]


@pytest.fixture(scope="module")
def server(servers):
    servers.ask(servers.living, f"alter system set log_line_prefix = '{LOG_LINE_PREFIX}'", "postgres")
    servers.ask(servers.living, "alter system set log_checkpoints = off", "postgres")
    servers.run("pg_ctl", "-D", servers.living, "-w", "-l", servers.base / "living.log", "restart")
    return servers


@pytest.fixture
def read_log(server):
    """Returns what has been logged during the test."""
    path = server.base / "living.log"
    start = path.stat().st_size
    return lambda: path.read_bytes()[start:].decode(errors="replace")


def assert_levels(log, *levels):
    found = [(each.service("patroni"), str(each.heading.level)) for each in entries(*log.split("\n"))]
    assert found == [("postgresql", level) for level in levels], log
    assert FailedStartsFact().parse(Output(0, log)) == []
    fact = LogsFact(("patroni",))
    assert fact.parse(Output(0, f"{_LOG_MARKER} patroni\n{log}")) == {"patroni": ()}


@pytest.mark.parametrize("text", TEXTS)
def test_names_in_a_failed_login(server, read_log, text):
    for replication in ("off", text):  # an invalid value is reported before the names are truncated
        with pytest.raises(psycopg.OperationalError):
            psycopg.connect(
                host=str(server.living),
                user=text,
                dbname=text,
                application_name=text,
                replication=replication,
            )
    assert_levels(read_log(), "error", "error")


@pytest.mark.parametrize("text", TEXTS)
def test_application_name_statements_and_raise(server, read_log, text):
    with connect(server) as session:
        session.execute("select set_config('application_name', %s, false)", [text])
        session.execute("set log_statement = ddl")
        session.execute(sql.SQL("comment on schema public is {}").format(text))
        session.execute(sql.SQL("do $$ begin raise log {0} using hint = {0}; end $$").format(text))
        with pytest.raises(psycopg.DataError):
            session.execute(sql.SQL("select {}::int").format(text))
    assert_levels(read_log(), "info", "info", "error")


def test_raise_in_a_parallel_worker(server, read_log):
    with connect(server) as session:
        setting = "debug_parallel_query" if session.info.server_version >= 160000 else "force_parallel_mode"
        session.execute(
            f"set {setting} = on; create function f() returns int parallel safe language plpgsql"
            " as $$ begin raise log 'archive command failed'; return 1; end $$"
        )
        session.execute("select f()")
    assert "(parallel worker)" in read_log()
    assert_levels(read_log(), "info")


def test_a_rejected_parameter_is_masked(server, read_log):
    with connect(server) as session:
        session.execute("create temp table a (password uuid); set log_parameter_max_length_on_error = -1")
        with pytest.raises(psycopg.DataError):
            session.execute("update a set password = %s", ["hunter2"])
    (entry,) = entries(*read_log().split("\n"))
    assert "parameter $1 = 'hunter2'" in entry.text
    assert "hunter2" not in entry.masked_text()


def test_a_failed_start_is_found(server):
    with pytest.raises(AssertionError) as failure:
        server.run("postgres", "-D", server.living)
    log = str(failure.value)
    assert "(postmaster)" in log
    assert "already exists" in FailedStartsFact().parse(Output(0, log))[0][0]
