"""The cost of each statement, from pg_stat_statements or from the history."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from kbpg.engine.model import Runtime
from kbpg.errors import HostError, Refused
from kbpg.health.activity import query_node
from kbpg.history.agent.model import Statement, StatementTotal, Usage
from kbpg.history.agent.scrub import scrub
from kbpg.hosts import sql
from kbpg.inventory.types import METRICS_ROLE
from kbpg.services.layout import POOLER_USER, REPLICATION_USER, REWIND_USER


@dataclass(frozen=True)
class SortOrder:
    column: str
    value: Callable[[Usage], float]


SORT_ORDERS = {
    "total": SortOrder("total_exec_time", lambda usage: usage.total_seconds),
    "mean": SortOrder("mean_exec_time", lambda usage: usage.mean_seconds),
    "calls": SortOrder("calls", lambda usage: usage.calls),
    "rows": SortOrder("rows", lambda usage: usage.rows),
    "temp": SortOrder("temp_blks_written", lambda usage: usage.temporary_bytes),
}


@dataclass(frozen=True)
class StatementCost:
    """`usage` is the sum over `hosts`."""

    statement: Statement
    usage: Usage
    hosts: list[str]


def sum_over_nodes(totals: Iterable[StatementTotal]) -> list[StatementCost]:
    groups = defaultdict(list)
    for total in totals:
        groups[total.statement.key].append(total)
    return [
        StatementCost(
            statement=next((total.statement for total in group if total.statement.text), key),
            usage=sum((total.usage for total in group), Usage()),
            hosts=sorted({total.node for total in group}),
        )
        for key, group in groups.items()
    ]


def role_and_database(statement: Statement) -> str:
    return f"{statement.role}@{statement.database}" if statement.database else statement.role


def most_expensive(costs: Iterable[StatementCost], order: SortOrder, limit: int) -> list[StatementCost]:
    return sorted(costs, key=lambda cost: -order.value(cost.usage))[:limit]


# --- The statements of kbpg, Patroni, the exporters and PgBouncer. Python and PostgreSQL share these patterns ---


_SERVICE_ROLE = f"^({POOLER_USER}|{METRICS_ROLE}|{REPLICATION_USER}|{REWIND_USER})$"
_CATALOG_NAME = r"(?i)\Wpg_"
_SESSION_RESET = (
    r"^(CLOSE ALL|SET SESSION AUTHORIZATION DEFAULT|RESET ALL|UNLISTEN \*|DISCARD TEMP|DISCARD SEQUENCES)$"
    r"|^SELECT pg_catalog\.(pg_advisory_unlock_all|set_config|pg_terminate_backend)\("
    r"|^SET application_name="
)
"""PgBouncer runs these as each client's role."""
_IS_INTERNAL_SQL = f"""
rolname ~ '{_SERVICE_ROLE}' or query ~ '{_SESSION_RESET}'
or (rolname = current_user and (datname = 'postgres' or query ~ '{_CATALOG_NAME}'))
"""


def is_internal(statement: Statement, superuser: str) -> bool:
    text = statement.text or ""
    if re.search(_SERVICE_ROLE, statement.role) or re.search(_SESSION_RESET, text):
        return True
    is_administrative = statement.database == "postgres" or bool(re.search(_CATALOG_NAME, text))
    return statement.role == superuser and is_administrative


# --- pg_stat_statements ---


EXTENSION_SCHEMA_SQL = (
    "select extnamespace::regnamespace::text from pg_extension where extname = 'pg_stat_statements'"
)
"""The name is quoted where necessary."""
_STATEMENTS_SQL = """
select coalesce(rolname, ''), coalesce(datname, ''), queryid, query,
       calls, total_exec_time / 1000, rows, shared_blks_hit, shared_blks_read, temp_blks_written * 8192
  from {schema}.pg_stat_statements s
  left join pg_roles r on r.oid = s.userid left join pg_database d on d.oid = s.dbid
 where query <> '<insufficient privilege>' and {selection}
"""
_MAY_CONTAIN_PASSWORD = re.compile("password|://", re.IGNORECASE)
"""PostgreSQL keeps the literals of utility statements, such as ALTER ROLE and CREATE SUBSCRIPTION."""


def read_live_statements(
    runtime: Runtime, node: str, order: SortOrder, limit: int, *, internal: bool
) -> list[StatementCost]:
    """Return the most expensive ones; the cluster's own only with `internal`. Raises `Refused`, `HostError`."""
    condition = "true" if internal else f"not coalesce({_IS_INTERNAL_SQL}, false)"
    return _read_live(runtime, node, f"{condition} order by {order.column} desc limit {limit:d}")


def find_live_statement(runtime: Runtime, node: str, queryid: int) -> list[StatementCost]:
    """Return one entry per role and database. Raises `Refused`, `HostError`."""
    return _read_live(runtime, node, f"queryid = {queryid:d}")


def reset_live_statements(runtime: Runtime, node: str) -> None:
    """Raises `Refused`, `HostError`."""
    from psycopg.sql import SQL

    login = runtime.context.superuser_login()
    schema = _find_schema(runtime, node)
    sql.execute(runtime.hosts[node], login, SQL(f"select {schema}.pg_stat_statements_reset()"))


def _find_schema(runtime: Runtime, node: str) -> str:
    if node not in runtime.hosts:
        raise HostError(node, "the host is unreachable")
    for (schema,) in query_node(runtime, node, EXTENSION_SCHEMA_SQL):
        return str(schema)
    raise Refused("the pg_stat_statements extension is not installed yet", hint="kbpg step 05")


def _read_live(runtime: Runtime, node: str, selection: str) -> list[StatementCost]:
    query = _STATEMENTS_SQL.format(schema=_find_schema(runtime, node), selection=selection)
    try:
        rows = query_node(runtime, node, query)
    except HostError as error:
        if "pg_stat_statements must be loaded" in error.reason:
            why = "pg_stat_statements is not in the inventory's shared_preload_libraries"
            raise Refused(f"statement statistics are not available: {why}") from error
        raise
    return [
        StatementCost(Statement(role, database, queryid, _without_passwords(text)), Usage(*counters), [node])
        for role, database, queryid, text, *counters in rows
    ]


def _without_passwords(text: str) -> str:
    return scrub(text) if _MAY_CONTAIN_PASSWORD.search(text) else text
