"""The cost of each statement, from pg_stat_statements or from the history."""

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

lazy from psycopg.errors import UndefinedTable
lazy from psycopg.sql import SQL

from kbpg.common.errors import HostError, Refused
from kbpg.engine.model import Runtime
from kbpg.engine.transport import sql
from kbpg.health.activity import query_node
from kbpg.on_host.history.model import Statement, StatementTotal, Usage
from kbpg.on_host.history.scrub import ELLIPSIS, MAX_LENGTH, scrub
from kbpg.on_host.history.variants import Group, group_variants
from kbpg.services.sql_facts import explain_statement_statistics_error

SortOrder = Callable[[Usage], float]
SORT_ORDERS: dict[str, SortOrder] = {
    "total": lambda usage: usage.total_seconds,
    "mean": lambda usage: usage.mean_seconds,
    "calls": lambda usage: usage.calls,
    "rows": lambda usage: usage.rows,
    "temp": lambda usage: usage.temporary_bytes,
}


@dataclass(frozen=True)
class StatementCost:
    """`usage` is the sum over `hosts`, and over the variants with these `queryids`."""

    statement: Statement
    usage: Usage
    hosts: list[str]
    queryids: list[int] = field(default_factory=list)


def sum_by_group(totals: Iterable[StatementTotal], groups: Mapping[Statement, Group]) -> list[StatementCost]:
    by_statement = defaultdict(list)
    for total in totals:
        by_statement[groups[total.statement.key].statement].append(total)
    return [
        StatementCost(
            statement=statement,
            usage=sum((part.usage for part in parts), Usage()),
            hosts=sorted({part.node for part in parts}),
            queryids=groups[parts[0].statement.key].queryids,
        )
        for statement, parts in by_statement.items()
    ]


def sum_variants(totals: Sequence[StatementTotal]) -> list[StatementCost]:
    return sum_by_group(totals, group_variants(total.statement for total in totals))


def role_and_database(statement: Statement) -> str:
    return f"{statement.role}@{statement.database}" if statement.database else statement.role


def most_expensive(costs: Iterable[StatementCost], order: SortOrder, limit: int) -> list[StatementCost]:
    return sorted(costs, key=lambda cost: -order(cost.usage))[:limit]


# --- pg_stat_statements ---


EXTENSION_SCHEMA_SQL = (
    "select extnamespace::regnamespace::text from pg_extension where extname = 'pg_stat_statements'"
)
"""The name is quoted where necessary."""
_STATEMENTS_SQL = """
select coalesce(rolname, ''), coalesce(datname, ''), queryid,
       case when queryid = {in_full} then query else left(query, {length}) end,
       calls, total_exec_time / 1000, rows, shared_blks_hit, shared_blks_read, temp_blks_written * 8192
  from {schema}.pg_stat_statements s
  left join pg_roles r on r.oid = s.userid left join pg_database d on d.oid = s.dbid
 where query <> '<insufficient privilege>' order by total_exec_time desc
"""
_EVICTIONS_SQL = "select dealloc from {schema}.pg_stat_statements_info"
_MAY_CONTAIN_PASSWORD = re.compile("password|://", re.IGNORECASE)
"""PostgreSQL keeps the literals of utility statements, such as ALTER ROLE and CREATE SUBSCRIPTION."""


def read_live_statements(runtime: Runtime, node: str, in_full: int = 0) -> list[StatementCost]:
    """Long texts are truncated, except that of the queryid `in_full`. Raises `Refused`, `HostError`."""
    query = _STATEMENTS_SQL.format(schema=_find_schema(runtime, node), in_full=in_full, length=MAX_LENGTH + 1)
    try:
        rows = query_node(runtime, node, query)
    except HostError as error:
        if "pg_stat_statements must be loaded" in error.reason:
            why = "pg_stat_statements is not in the inventory's shared_preload_libraries"
            raise Refused(f"statement statistics are not available: {why}") from error
        raise HostError(node, explain_statement_statistics_error(error.reason)) from error
    totals = [
        StatementTotal(node, Statement(role, database, queryid, _displayed(text)), Usage(*counters))
        for role, database, queryid, text, *counters in rows
    ]
    return sum_variants(totals)


def find_live_statement(runtime: Runtime, node: str, queryid: int) -> list[StatementCost]:
    """Return one entry per role and database. Raises `Refused`, `HostError`."""
    return [cost for cost in read_live_statements(runtime, node, queryid) if queryid in cost.queryids]


def count_live_evictions(runtime: Runtime, node: str) -> int:
    """Raises `Refused`, `HostError`."""
    try:
        ((count,),) = query_node(runtime, node, _EVICTIONS_SQL.format(schema=_find_schema(runtime, node)))
    except HostError as error:
        if isinstance(error.__cause__, UndefinedTable):
            raise Refused("the pg_stat_statements extension is outdated", hint="kbpg step 05") from error
        raise
    return int(count)


def reset_live_statements(runtime: Runtime, node: str) -> None:
    """Raises `Refused`, `HostError`."""
    login = runtime.context.superuser_login()
    schema = _find_schema(runtime, node)
    sql.execute(runtime.hosts[node], login, SQL(f"select {schema}.pg_stat_statements_reset()"))


def _find_schema(runtime: Runtime, node: str) -> str:
    if node not in runtime.hosts:
        raise HostError(node, "the host is unreachable")
    for (schema,) in query_node(runtime, node, EXTENSION_SCHEMA_SQL):
        return str(schema)
    raise Refused("the pg_stat_statements extension is not installed yet", hint="kbpg step 05")


def _displayed(text: str) -> str:
    if len(text) == MAX_LENGTH + 1:
        text = text[:MAX_LENGTH] + ELLIPSIS
    return scrub(text) if _MAY_CONTAIN_PASSWORD.search(text) else text
