"""Replace a parameter with a value that selects as many rows as the statement was seen to return.

A generic plan assumes that `created > $1` matches a third of the rows, and `state = $1` an average value.
Applications usually ask for the last few rows, or for the rare state.
"""

import re
from dataclasses import replace
from typing import Any

import psycopg
from psycopg.sql import Literal

from kbpg.capabilities.advice.services.candidates import COLUMN, unquote
from kbpg.capabilities.advice.services.plans import PlannedStatement, node_types, table_scans
from kbpg.capabilities.advice.services.workload import Statement

MIN_OVERESTIMATE = 5

_NODES_THAT_KEEP_ALL_ROWS = {"Seq Scan", "Sort", "Result", "LockRows", "ModifyTable"}
_NODES_THAT_STOP_EARLY = {"Seq Scan", "Index Scan", "Limit", "Result", "LockRows"}
_PARAMETER = r"(?P<is_age>\((?:now\(\)|CURRENT_TIMESTAMP|CURRENT_DATE) - )?(?P<parameter>\$\d+)(?(is_age)\))"
_COMPARISON = re.compile(rf"\(\(?{COLUMN} (?P<operator>=|[<>]=?) {_PARAMETER}\)")
_NAME_OR_PARAMETER = re.compile(r'"[^"]*"|\B\$\d+')
# With row security, the role may not be allowed to see these values
_VALUES_QUERY = """
select c.reltuples, c.relpages, most_common_vals::text::text[], most_common_freqs, histogram_bounds::text::text[]
  from pg_stats
  join pg_class c on c.oid = to_regclass(quote_ident(schemaname) || '.' || quote_ident(tablename))
 where schemaname = %s and tablename = %s and attname = %s
   and not inherited and not c.relrowsecurity and c.reltuples > 0 and c.relpages > 0
"""


def with_typical_value(connection: psycopg.Connection[Any], planned: PlannedStatement) -> Statement | None:
    """Return None unless one comparison determines the number of rows, and the generic plan overestimates it.

    The result contains user data, and must not be shown.
    """
    statement = planned.statement
    scans = table_scans(planned.plan)
    nodes = node_types(planned.plan)
    stops_early = "Limit" in nodes
    allowed_nodes = _NODES_THAT_STOP_EARLY if stops_early else _NODES_THAT_KEEP_ALL_ROWS
    if len(scans) != 1 or "Index Cond" in scans[0] or not nodes <= allowed_nodes:
        return None
    [scan] = scans
    comparison = _COMPARISON.fullmatch(scan.get("Filter", ""))
    if not comparison or scan["Plan Rows"] < MIN_OVERESTIMATE * max(statement.rows_per_call, 1):
        return None
    column = [scan["Schema"], scan["Relation Name"], unquote(comparison["column"])]
    statistics = connection.execute(_VALUES_QUERY, column).fetchone()
    if statistics is None:
        return None

    table_rows, table_pages, common_values, frequencies, bounds = statistics
    if comparison["operator"] == "=":
        shares = dict(zip(common_values or (), frequencies or (), strict=True))
    else:
        shares = _shares_beyond_bounds(bounds or [], comparison["operator"])
    if not shares:
        return None
    share_read = min(1, statement.pages_per_call / table_pages) if stops_early else 1
    observed_share = statement.rows_per_call / max(1, table_rows * share_read)
    value = min(shares, key=lambda each: abs(shares[each] - observed_share))
    if comparison["is_age"]:
        [(value,)] = connection.execute("select (now() - %s::timestamptz)::text", [value])
    literal = Literal(value).as_string(connection)
    text = _NAME_OR_PARAMETER.sub(
        lambda match: literal if match[0] == comparison["parameter"] else match[0], statement.text
    )
    return replace(statement, text=text)


def _shares_beyond_bounds(bounds: list[str], operator: str) -> dict[str, float]:
    """Return the share of rows that the operator selects with each bound of a histogram."""
    ordered = bounds if operator.startswith("<") else bounds[::-1]
    return {bound: position / len(bounds) for position, bound in enumerate(ordered)}
