"""Statements are planned with their role's privileges and settings, and failures are reported."""

from contextlib import closing
from dataclasses import replace

import psycopg
import pytest
from tests.unit.advice.servers import SERVER_OPTIONS, advise, cluster_of

from kbpg.capabilities.advice.health.model import Source
from kbpg.capabilities.advice.health.survey import survey
from kbpg.capabilities.advice.services import scratch
from kbpg.capabilities.advice.services.planner import Planner
from kbpg.capabilities.advice.services.workload import Statement
from kbpg.common.errors import HostError, UsageError
from kbpg.on_host.migration.ddl_block import _BLOCK_DDL

pytestmark = pytest.mark.external


@pytest.fixture
def plan(server):
    server.sql("create table t (n int); create sequence counter")
    with closing(server.connect("admin")) as connection:
        planner = Planner(scratch.ScratchTransaction(connection))
        yield lambda text, role="owner": planner.plan(Statement("app", role, 1, text, 1, 1, 1, 1)).plan


def define_immutable(server, expression):
    server.sql(
        f"create function f() returns text immutable language plpgsql as $$ begin return {expression}; end $$"
    )


def no_advice(_database):
    return []


@pytest.mark.parametrize("role", ["owner", "admin"])
def test_an_applications_function_never_runs_as_the_superuser(server, plan, role):
    define_immutable(server, "current_user")
    assert plan("select f()", "pg_monitor")["Output"] == ["'pg_monitor'::text"]
    assert plan("select f()", role)["Output"] == ["'owner'::text"]


@pytest.mark.parametrize(
    ("expression", "message"),
    [
        ("set_config('role', 'none', false)", "security-definer"),
        ("set_config('session_authorization', 'admin', false)", "security-definer"),
        ("set_config('transaction_read_only', 'off', false)", "read-write mode"),
        ("nextval('counter')", "read-only transaction"),
    ],
)
def test_a_function_that_the_planner_runs_is_confined(server, plan, expression, message):
    define_immutable(server, expression)
    with pytest.raises(psycopg.Error, match=message):
        plan("select f()")


def test_a_text_with_two_statements_is_refused(plan):
    with pytest.raises(psycopg.Error, match="multi-query"):
        plan("select 1; select 2")


def test_the_roles_search_path_overrides_the_databases(server, plan):
    server.sql("""
        create schema "Own"; create table "Own".t ();
        alter database app set search_path = public;
        alter role owner in database app set search_path = "Own", public
    """)
    assert plan("select from t")["Schema"] == "Own"


def test_no_table_stays_locked(server, plan):
    plan("delete from t")
    assert server.sql("select mode from pg_locks where relation = 't'::regclass") == []


def test_planning_works_while_an_upgrade_blocks_ddl(server, plan):
    server.admin(_BLOCK_DDL.format("app"))
    assert plan("select from t")["Relation Name"] == "t"


def test_planning_stops_at_the_time_limit(plan, monkeypatch):
    monkeypatch.setattr(scratch, "TIME_LIMIT", -1)
    plan("select")
    with pytest.raises(scratch.OutOfTime):
        plan("select")


def test_statements_that_cannot_be_planned_are_counted_by_reason(server):
    server.sql("""
        create table t (); select from t;
        create temporary table gone (); select /* secret */ from gone;
        select extract(year from now()); select extract(day from current_date);
        select now() - interval '1 day'
    """)
    with server.connect() as connection, connection.transaction():
        connection.execute("lock table t")
        report = advise(no_advice, server)
    assert (report.planned_statements, report.statements) == (1, 5)
    assert {note.text.partition(": ")[2]: note.text[0] for note in report.notes} == {
        "a table is locked": "1",
        "an object is temporary, was dropped, or is not in the role's search_path": "1",
        "not valid SQL without the literals": "2",
    }
    assert "secret" not in str(report)


def test_an_unresponsive_node_is_tried_once_and_is_fatal_only_as_the_primary(server):
    attempts = []
    unread = []

    def connect(node, database):
        if node == "db-1":
            return server.connect("admin", database)
        attempts.append(database)
        raise psycopg.errors.ConnectionTimeout("timeout expired")

    def examine(database):
        unread.extend(database.unread_nodes)
        return []

    cluster = replace(cluster_of(server, server), connect=connect)
    report = survey(cluster, [Source("nodes", examine)], [])
    assert report.databases == ["app", "postgres"]
    assert attempts == ["postgres"]
    assert unread == ["db-2", "db-2"]
    assert [note.text for note in report.notes] == [
        "could not read pg_stat_statements on db-2: timeout expired"
    ]
    with pytest.raises(HostError, match="db-2: timeout expired"):
        survey(replace(cluster, primary="db-2"), [], [])


def test_a_database_whose_connection_is_lost_does_not_count_as_examined(server):
    report = advise(
        lambda database: database.primary.execute("select pg_terminate_backend(pg_backend_pid())"), server
    )
    assert report.databases == []
    assert report.failed_databases == ["app"]


def test_a_standby_site_plans_nothing_and_says_so(server):
    server.stop("fast")
    server.run("touch", server.data / "standby.signal")
    server.start(SERVER_OPTIONS)
    try:
        server.sql("select 1")
        [note] = advise(no_advice, server).notes
    finally:
        server.admin("select pg_promote()")
    assert note.text.endswith("run kbpg advise at the source")


def test_an_unknown_database_is_refused(server):
    with pytest.raises(UsageError, match="no database shop"):
        survey(cluster_of(server), [], ["shop"])
