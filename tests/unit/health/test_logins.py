"""A diagnosis logs in to additional databases only where it must."""

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.health_scenario import INVENTORY, Scenario, context

from kbpg.engine import gather
from kbpg.health.collect import take_snapshot


@pytest.mark.parametrize(("collations", "expected"), [((), ["db-1"]), (("de",), ["db-1", "db-2", "db-3"])])
def test_replicas_are_asked_only_about_collations_in_use(collations, expected, monkeypatch, clock):
    cluster, healthy, logins = context(INVENTORY + "databases: [{name: shop}]\n"), Scenario(), []

    def query(reader, login, pooled, facts):
        logins.append((login.database, reader.name))
        return {fact.key: collations if fact.key.endswith("health collations") else () for fact in facts}

    monkeypatch.setattr(gather, "_query_sql_facts", query)
    monkeypatch.setattr(
        gather, "_query_shell_facts", lambda reader, facts: {fact.key: None for fact in facts}
    )
    for name in ("_query_rest_fact", "_query_call_fact"):
        monkeypatch.setattr(gather, name, lambda reader, fact: healthy.get(reader.name, fact))
    take_snapshot(cluster, {name: FakeHost(name) for name in cluster.db_names})
    assert sorted(host for database, host in logins if database == "shop") == expected
    assert clock.now == 0, "a skipped query must not be retried"
