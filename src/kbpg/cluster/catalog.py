"""Run a catalog query in every database of a node, including those that are not in the inventory."""

from collections.abc import Sequence
from typing import Any

from kbpg.engine.facts import LoginRejected
from kbpg.engine.model import Runtime
from kbpg.services.sql_facts import RowsFact

DATABASES_AT_A_TIME = 8

# Templates are omitted, because a connection to one makes CREATE DATABASE wait. A limit of -2 marks a database whose
# DROP was interrupted.
DATABASES_QUERY = (
    "select datname from pg_catalog.pg_database"
    " where datallowconn and not datistemplate and datconnlimit <> -2 order by 1"
)


def query_all_databases(runtime: Runtime, host: str, title: str, query: str) -> list[tuple[Any, ...]]:
    """Return the rows of `query` from all databases. Raises `NotKnown` if any of them cannot be read."""
    login = runtime.context.superuser_login
    listing = RowsFact(login("postgres"), "connectable databases", DATABASES_QUERY, live=True)
    databases = _fetch_rows(runtime, host, [listing])
    queries = [RowsFact(login(database), title, query, live=True) for (database,) in databases]
    rows = []
    for start in range(0, len(queries), DATABASES_AT_A_TIME):
        batch = queries[start : start + DATABASES_AT_A_TIME]
        try:
            rows += _fetch_rows(runtime, host, batch)
        except LoginRejected:  # there may be only one free connection
            rows += [row for fact in batch for row in _fetch_rows(runtime, host, [fact])]
    return rows


def _fetch_rows(runtime: Runtime, host: str, queries: Sequence[RowsFact]) -> list[tuple[Any, ...]]:
    facts = runtime.refresh_facts({host: queries})
    return [row for fact in queries for row in facts.get(fact, host)]
