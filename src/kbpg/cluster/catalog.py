"""Run a catalog query in every database of a node, including those that are not in the inventory."""

from __future__ import annotations

from typing import Any

from kbpg.engine.model import Runtime
from kbpg.services.sql_facts import RowsFact

# Templates are omitted, because a connection to one makes CREATE DATABASE wait. A limit of -2 marks a database whose
# DROP was interrupted.
_DATABASES_QUERY = (
    "select datname from pg_catalog.pg_database"
    " where datallowconn and not datistemplate and datconnlimit <> -2 order by 1"
)


def query_all_databases(runtime: Runtime, host: str, title: str, query: str) -> list[tuple[Any, ...]]:
    """Return the rows of `query` from all databases. Raises `NotKnown` if any of them cannot be read."""

    def fetch_rows(database: str, name: str, statement: str) -> tuple[tuple[Any, ...], ...]:
        fact = RowsFact(runtime.context.superuser_login(database), name, statement, live=True)
        return runtime.refresh_facts({host: (fact,)}).get(fact, host)

    # One at a time: there may be more databases than free connections
    databases = fetch_rows("postgres", "connectable databases", _DATABASES_QUERY)
    return [row for (database,) in databases for row in fetch_rows(database, title, query)]
