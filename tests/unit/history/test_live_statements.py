"""`kbpg queries` reads a real pg_stat_statements."""

from types import SimpleNamespace

import pytest
from tests.unit.advice.conftest import installation, running_server  # noqa: F401 - fixtures

from kbpg.capabilities.advice.health.statements import read_statements
from kbpg.capabilities.history import statements
from kbpg.capabilities.history.own_statements import is_internal
from kbpg.capabilities.history.statements import find_live_statement, read_live_statements
from kbpg.engine.canary import TEST_WRITE_SQL
from kbpg.engine.transport.sql import PING
from kbpg.steps.resources.databases import VECTOR_DISTANCE_QUERY

pytestmark = pytest.mark.external

FAKE_PGVECTOR = """
create domain public.vector as text;
create operator public.<-> (function = bttextcmp, leftarg = text, rightarg = text);
update pg_extension set extname = 'vector', extnamespace = 'public'::regnamespace where extname = 'plpgsql'
"""


@pytest.fixture
def runtime(running_server, monkeypatch):  # noqa: F811
    monkeypatch.setattr(
        statements, "query_node", lambda runtime, node, query: running_server.sql(query, "admin", "postgres")
    )
    running_server.sql("select pg_stat_statements_reset()", "admin", "postgres")
    return SimpleNamespace(hosts={"db-1": None})


def of_applications(runtime):
    return [
        cost for cost in read_live_statements(runtime, "db-1") if not is_internal(cost.statement, "admin")
    ]


def test_probes_are_hidden_but_not_the_same_query_of_an_application(running_server, runtime):  # noqa: F811
    with running_server.connect("admin") as session, session.transaction(force_rollback=True):
        session.execute(FAKE_PGVECTOR)
        session.execute("set pg_stat_statements.track = 'all'; set role pg_monitor")
        for query in (PING, "select 1", VECTOR_DISTANCE_QUERY, TEST_WRITE_SQL):
            session.execute(query)
    shown = [cost for cost in of_applications(runtime) if cost.statement.text.startswith(("select", "with"))]
    assert [(cost.statement.text, cost.usage.calls) for cost in shown] == [("select $1", 1)]
    assert "::text as n" in str(read_live_statements(runtime, "db-1"))


def test_lists_of_all_lengths_are_one_statement(running_server, runtime):  # noqa: F811
    for length in (1, 2, 3, 3000):
        running_server.sql(f"select from pg_am where oid in ({', '.join('1' * length)}) limit 1")
    (cost,) = of_applications(runtime)
    assert cost.statement.text == "select from pg_am where oid in ($1 /*, ... */) limit $2"
    for queryid in cost.queryids:
        assert [each.usage.calls for each in find_live_statement(runtime, "db-1", queryid)] == [4]


def test_statements_are_filtered_as_in_the_history_and_have_no_passwords(running_server, runtime):  # noqa: F811
    server = running_server
    server.sql("select /* checkout */ 1; UNLISTEN *; RESET ALL")
    server.admin("select count(*) from PG_class; do $$ begin perform 'host=a password=hunter2'; end $$")

    everything = read_live_statements(runtime, "db-1")
    shown = of_applications(runtime)

    assert len(shown) == 2
    assert "select /* checkout */ $1" in [cost.statement.text for cost in shown]
    assert "hunter2" not in str(everything)
    assert find_live_statement(runtime, "db-1", shown[0].statement.queryid) == [shown[0]]


def test_queries_and_advise_find_the_extension_in_any_schema(running_server, runtime):  # noqa: F811
    running_server.sql("select 1")
    with running_server.connect("admin", "postgres") as admin:
        admin.execute(
            'create schema "100% {Stats}"; alter extension pg_stat_statements set schema "100% {Stats}"'
        )
        try:
            listed = of_applications(runtime)
            advised = read_statements(admin, "db-1")
        finally:
            admin.execute("alter extension pg_stat_statements set schema public")

    assert [cost.statement.text for cost in listed] == ["select $1"]
    assert [statement.text for statement in advised] == ["select $1"]
