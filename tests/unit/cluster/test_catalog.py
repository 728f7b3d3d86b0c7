"""Querying every database."""

import pytest
from tests.fakes.small_cluster import runtime

from kbpg.cluster.catalog import query_all_databases
from kbpg.engine.facts import Facts, FactStore, LoginRejected
from kbpg.engine.model import Runtime

DATABASES = [(f"shop{n}",) for n in range(20)]


@pytest.mark.parametrize(("free_connections", "rounds"), [(100, 4), (1, 24)])
def test_databases_are_read_in_batches_unless_connections_are_short(monkeypatch, free_connections, rounds):
    batches = []

    def refresh_facts(_, wanted):
        batches.append(wanted["db-1"])
        store = FactStore()
        for index, fact in enumerate(wanted["db-1"]):
            rows = DATABASES if fact.login.database == "postgres" else [(fact.login.database,)]
            store.put(
                "db-1", {fact.key: rows if index < free_connections else LoginRejected("too many clients")}
            )
        return Facts(store, "db-1")

    monkeypatch.setattr(Runtime, "refresh_facts", refresh_facts)
    assert query_all_databases(runtime("db-1", {}), "db-1", "name", "select current_database()") == DATABASES
    assert len(batches) == rounds
