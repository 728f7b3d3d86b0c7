"""Several SQL facts in one round trip, on a real PostgreSQL."""

import pytest
from tests.fakes.small_cluster import context
from tests.golden.real_cluster import LEADER, cluster, server

from kbpg.engine import gather
from kbpg.engine.facts import Facts, FactStore
from kbpg.services.sql_facts import RowsFact

__all__ = ["cluster", "server"]

pytestmark = pytest.mark.docker


def results(cluster, *queries):
    facts, store = [RowsFact(context().superuser_login(), query, query) for query in queries], FactStore()
    gather.gather(cluster.hosts, store, {LEADER: facts})
    return [Facts(store, LEADER).get_or_none(fact) for fact in facts]


def test_each_query_of_a_batch_gets_its_own_rows(cluster):
    *rows, ((sent,),) = results(
        cluster,
        "select '%' -- a comment",
        "select 2 where false;",
        "values (3), (4)",
        "select current_query()",
    )
    assert rows == [(("%",),), (), ((3,), (4,))]
    assert "a comment" in sent


def test_failed_query_does_not_affect_the_others(cluster):
    assert results(cluster, "select 1", "table missing", "select 3") == [((1,),), None, ((3,),)]


def test_slow_query_is_repeated_with_the_usual_timeout(cluster, monkeypatch):
    monkeypatch.setattr(gather, "BATCH_STATEMENT_TIMEOUT", 10)
    assert results(cluster, "select 1 from pg_sleep(0.2)", "show statement_timeout") == [((1,),), (("30s",),)]
