"""`kbpg queries` reads a real pg_stat_statements."""

from types import SimpleNamespace

import pytest
from tests.unit.advice.conftest import installation, running_server  # noqa: F401 - fixtures

from kbpg.advice.health.statements import read_statements
from kbpg.history.health import statements
from kbpg.history.health.statements import SORT_ORDERS, find_live_statement, is_internal, read_live_statements

pytestmark = pytest.mark.external


@pytest.fixture
def runtime(running_server, monkeypatch):  # noqa: F811
    monkeypatch.setattr(
        statements, "query_node", lambda runtime, node, query: running_server.sql(query, "admin", "postgres")
    )
    running_server.sql("select pg_stat_statements_reset()", "admin", "postgres")
    return SimpleNamespace(hosts={"db-1": None})


def test_statements_are_filtered_as_in_the_history_and_have_no_passwords(running_server, runtime):  # noqa: F811
    server = running_server
    server.sql("select /* checkout */ 1; UNLISTEN *; RESET ALL")
    server.admin("select count(*) from PG_class; do $$ begin perform 'host=a password=hunter2'; end $$")

    everything = read_live_statements(runtime, "db-1", SORT_ORDERS["total"], 100, internal=True)
    shown = read_live_statements(runtime, "db-1", SORT_ORDERS["total"], 100, internal=False)

    assert shown == [cost for cost in everything if not is_internal(cost.statement, "admin")]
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
            listed = read_live_statements(runtime, "db-1", SORT_ORDERS["total"], 100, internal=False)
            advised = read_statements(admin, "db-1")
        finally:
            admin.execute("alter extension pg_stat_statements set schema public")

    assert [cost.statement.text for cost in listed] == ["select $1"]
    assert [statement.text for statement in advised] == ["select $1"]
