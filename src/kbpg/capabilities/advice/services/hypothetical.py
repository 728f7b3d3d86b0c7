"""Plan a statement as if indexes existed. This uses hypopg's library, but does not create the extension."""

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from psycopg.sql import SQL, Composable

from kbpg.capabilities.advice.services.candidates import COLUMN, Candidate
from kbpg.capabilities.advice.services.planner import Planner
from kbpg.capabilities.advice.services.plans import PlanNode, nodes_that_stop_early, walk
from kbpg.capabilities.advice.services.tables import Leaf
from kbpg.capabilities.advice.services.workload import Statement

MAX_SHARE_OF_ROWS = 0.1
"""An index that returns more of a table only serves as a narrower copy of it."""

_FUNCTIONS = SQL("""
create function pg_temp.hypopg_create_index(text, out indexrelid oid, out indexname text) returns setof record
  language c strict as '$libdir/hypopg';
create function pg_temp.hypopg_relation_size(oid) returns bigint language c strict as '$libdir/hypopg';
create function pg_temp.hypopg_reset() returns void language c as '$libdir/hypopg'
""")
_CREATE = SQL("""
select indexrelid, pg_temp.hypopg_relation_size(indexrelid)
  from unnest({}::text[]) with ordinality definitions (definition, number),
       pg_temp.hypopg_create_index(definition)
 order by number
""")
_RESET = SQL("select pg_temp.hypopg_reset()")


@dataclass(frozen=True)
class Trial:
    """A statement's cost with some indexes. `used` has the estimated bytes of those that it needs to skip rows."""

    cost: float
    used: Mapping[Candidate, int]


def load_hypopg(planner: Planner) -> None:
    """Raises `psycopg.errors.UndefinedFile` if the server lacks it."""
    planner.transaction.define("hypopg", _FUNCTIONS)


def _call_hypopg(planner: Planner, query: Composable) -> list[Any]:
    load_hypopg(planner)
    return planner.transaction.query(query)


def try_indexes(planner: Planner, statement: Statement, candidates: Sequence[Candidate]) -> Trial:
    """Return a trial whose cost depends on no candidates but the `used` ones. Raises `psycopg.Error`."""
    # hypopg would apply a parent's column numbers to its partitions, where they may differ
    indexes = [(candidate, leaf) for candidate in candidates for leaf in candidate.table.leaves]
    definitions = [f"CREATE INDEX ON {candidate.on(leaf.name)}" for candidate, leaf in indexes]
    planner.transaction.require_time()
    try:
        created = _call_hypopg(planner, _CREATE.format(definitions))
        planned = planner.plan(statement)
    finally:
        _call_hypopg(planner, _RESET)  # a rollback does not remove them

    limited = list(nodes_that_stop_early(planned.plan))
    index_scans = [node for node in walk(planned.plan) if "Index Name" in node]
    sizes = dict.fromkeys(candidates, 0)
    scanned = set()
    selective = set()
    for (candidate, leaf), (oid, size) in zip(indexes, created, strict=True):
        sizes[candidate] += size
        for node in index_scans:
            if node["Index Name"].startswith(f"<{oid}>"):
                scanned.add(candidate)
                if node in limited or _is_selective(node, candidate, leaf):
                    selective.add(candidate)

    if unselective := scanned - selective:
        return try_indexes(planner, statement, [each for each in candidates if each not in unselective])
    return Trial(planned.cost, {each: size for each, size in sizes.items() if each in selective})


def _is_selective(scan: PlanNode, index: Candidate, leaf: Leaf) -> bool:
    condition = scan.get("Index Cond")
    if condition is None or scan["Plan Rows"] > MAX_SHARE_OF_ROWS * leaf.rows:
        return False
    if "Filter" not in scan or "$" not in condition:
        return True
    # The estimate counts the rows after the filter, while the index may return most of the table
    is_open_range = " = " not in condition and " AND " not in condition
    names = {match["column"] for match in re.finditer(COLUMN, condition)}
    columns = [column for name, column in index.table.columns.items() if name in names]
    share = math.prod(1 / column.distinct_values if column.distinct_values else 0 for column in columns)
    return not is_open_range and share <= MAX_SHARE_OF_ROWS
