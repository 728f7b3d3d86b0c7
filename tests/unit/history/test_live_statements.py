"""`kbpg queries` reads a real pg_stat_statements."""

from types import SimpleNamespace

import pytest
from tests.unit.advice.conftest import installation, running_server  # noqa: F401 - fixtures

from kbpg.history.health import statements
from kbpg.history.health.statements import SORT_ORDERS, find_live_statement, is_internal, read_live_statements

pytestmark = pytest.mark.external


def test_statements_are_filtered_as_in_the_history_and_have_no_passwords(running_server, monkeypatch):  # noqa: F811
    server = running_server
    monkeypatch.setattr(
        statements, "query_node", lambda runtime, node, query: server.sql(query, "admin", "postgres")
    )
    runtime = SimpleNamespace(hosts={"db-1": None})
    server.sql("select /* checkout */ 1; UNLISTEN *; RESET ALL")
    server.admin("select count(*) from PG_class; do $$ begin perform 'host=a password=hunter2'; end $$")

    everything = read_live_statements(runtime, "db-1", SORT_ORDERS["total"], 100, internal=True)
    shown = read_live_statements(runtime, "db-1", SORT_ORDERS["total"], 100, internal=False)

    assert shown == [cost for cost in everything if not is_internal(cost.statement, "admin")]
    assert len(shown) == 2
    assert "select /* checkout */ $1" in [cost.statement.text for cost in shown]
    assert "hunter2" not in str(everything)
    assert find_live_statement(runtime, "db-1", shown[0].statement.queryid) == [shown[0]]
