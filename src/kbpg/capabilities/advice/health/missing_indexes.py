"""Missing indexes: which scans are worth one, and how a proposal is reported."""

from collections.abc import Iterator, Sequence
from typing import Any

import psycopg

from kbpg.capabilities.advice.health.index_search import Improvement, IndexSearch
from kbpg.capabilities.advice.health.key_lookups import KeyLookup, infer_key_lookups
from kbpg.capabilities.advice.health.model import Database, Item, Note
from kbpg.capabilities.advice.health.skipped import SkippedStatements
from kbpg.capabilities.advice.services.candidates import Candidate, Scan
from kbpg.capabilities.advice.services.hypothetical import load_hypopg
from kbpg.capabilities.advice.services.plans import PlannedStatement, table_scans
from kbpg.capabilities.advice.services.tables import Tables
from kbpg.capabilities.advice.services.workload import Statement
from kbpg.common.meter import format_bytes

MIN_CALLS = 3
"""Fewer calls suggest a migration, or a query that someone typed."""
MIN_ROWS = 1000
MIN_PAGES = 20
"""Reading fewer pages takes about as long as a round trip to the server."""
MIN_COST = 100
LARGE_SHARE = 0.25
"""For this share of a table's rows or pages, an index is no faster than a sequential scan."""
STATEMENTS_SHOWN = 3


def find_missing_indexes(database: Database) -> Iterator[Item | Note]:
    tables = Tables(database.primary)
    skipped = SkippedStatements(database.name, "got no index advice")
    workload = [each for each in database.workload if _is_expensive(each)]
    workload += _expensive_key_lookups(database, tables, skipped)
    if not workload:
        yield from skipped.notes()
        return
    try:
        load_hypopg(database.planner)
    except psycopg.errors.UndefinedFile:
        yield Note(database.name, "missing indexes: the primary's image lacks hypopg; run kbpg apply-all")
        return

    search = IndexSearch(database)
    for planned in sorted(workload, key=lambda each: -each.statement.seconds):
        try:
            if reason := _examine(planned, tables, search):
                skipped.add(planned.statement, reason)
        except psycopg.Error as error:
            skipped.add_error(planned.statement, error)
    yield from skipped.notes()
    try:
        search.remove_redundant_indexes()
    except psycopg.Error:
        yield Note(database.name, "the proposed indexes could not be compared, so some may overlap")

    helped = {
        index: [each for each in search.improvements if index in each.after.used] for index in search.chosen
    }
    for index in sorted(helped, key=lambda index: -sum(each.saved_seconds for each in helped[index])):
        yield _proposal(database.name, index, helped[index])


def _is_expensive(planned: PlannedStatement) -> bool:
    """The cost counts too, because averages are slow to show that an index was dropped."""
    statement = planned.statement
    return statement.calls >= MIN_CALLS and (
        statement.pages_per_call >= MIN_PAGES or planned.cost >= MIN_COST
    )


def _expensive_key_lookups(
    database: Database, tables: Tables, skipped: SkippedStatements
) -> Iterator[PlannedStatement]:
    """Both the pages and the cost must be high, because the pages may be those of another foreign key."""
    for lookup in infer_key_lookups(database, tables, skipped):
        if lookup.calls < MIN_CALLS or lookup.pages_per_call < MIN_PAGES:
            continue
        try:
            planned = database.planner.plan(lookup)
        except psycopg.Error as error:
            skipped.add_error(lookup, error)
            continue
        if planned.cost >= MIN_COST:
            yield planned


def _examine(planned: PlannedStatement, tables: Tables, search: IndexSearch) -> str | None:
    """Add a statement to the search. Return the reason if it may need an index that cannot be checked."""
    statement = planned.statement
    scans = [
        Scan(planned.plan, node, table)
        for node in table_scans(planned.plan)
        if (table := tables.scanned_by(node))
    ]
    wasteful = [scan for scan in scans if _is_wasteful(scan, statement)]
    # The pages of a statement with several scans do not show whether its pattern was looked up in an index
    certain = [scan for scan in wasteful if len(scans) == 1 or not scan.matches_indexed_pattern]
    if search.improve(planned, certain):
        return None
    for scan in scans:
        if scan.node["Node Type"] != "Seq Scan" or scan.node["Total Cost"] < MIN_COST:
            continue
        if not scan.table.columns:
            return f"{scan.table.name} has no usable statistics; run ANALYZE"
        if scan in wasteful and "$" in scan.node.get("Filter", ""):
            return "a table is scanned, and whether an index helps depends on the values; use EXPLAIN ANALYZE"
    return None


def _is_wasteful(scan: Scan, statement: Statement) -> bool:
    """Return whether the statement's counters agree with its generic plan that it reads too much of this table."""
    table = scan.table
    if table.rows < MIN_ROWS or table.pages < MIN_PAGES:
        return False
    if statement.rows_per_call >= LARGE_SHARE * table.rows:
        return False
    if scan.node["Node Type"] != "Seq Scan":
        return statement.pages_per_call >= MIN_PAGES
    if table.is_partitioned and statement.pages_per_call < MIN_PAGES:
        return False  # a generic plan includes the partitions that are pruned at run time
    large_read = LARGE_SHARE * table.pages / len(table.leaves)
    if scan.filters_indexed_column:
        return statement.pages_per_call >= large_read
    return statement.pages >= MIN_CALLS * large_read


def _proposal(database: str, index: Candidate, improvements: Sequence[Improvement]) -> Item:
    size = improvements[0].after.used[index]
    evidence = [line for each in improvements[:STATEMENTS_SHOWN] for line in _describe(each, index)]
    if len(improvements) > STATEMENTS_SHOWN:
        evidence.append(f"and {len(improvements) - STATEMENTS_SHOWN} more; --json lists all statements")
    return Item(
        kind="missing-index",
        database=database,
        object=index.table.name,
        summary=f"the planner would use an index on ({', '.join(index.keys)}): "
        f"about {format_bytes(size)} for {index.table.rows:,.0f} rows",
        evidence=[*evidence, *_caveats(index)],
        sql=_create_statements(index),
        details={
            "keys": list(index.keys),
            "estimated_bytes": size,
            "statements": [_improvement_to_json(each) for each in improvements],
        },
    )


def _describe(improvement: Improvement, index: Candidate) -> Iterator[str]:
    statement = improvement.statement
    subject = "cost"
    if isinstance(statement, KeyLookup):
        subject = f"each lookup for the foreign key {statement.foreign_key} has cost"
        statement = statement.cause
    calls = "1 call" if statement.calls == 1 else f"{statement.calls:,} calls"
    yield statement.excerpt
    yield (
        f"  {calls} by {statement.role} on {', '.join(statement.nodes)}: "
        f"{statement.seconds:,.1f} s in total, {1000 * statement.seconds / statement.calls:,.1f} ms "
        f"and {statement.pages_per_call:,.0f} pages each"
    )
    others = "".join(f" and {each}" for each in improvement.after.used if each != index)
    yield (
        f"  {subject} {improvement.before.cost:,.1f} now, {improvement.after.cost:,.1f} with this index{others}; "
        f"queryid {statement.queryid}"
    )


def _improvement_to_json(improvement: Improvement) -> dict[str, Any]:
    statement = improvement.statement
    foreign_key = None
    if isinstance(statement, KeyLookup):
        foreign_key = statement.foreign_key
        statement = statement.cause
    return {
        "queryid": str(statement.queryid),
        "role": statement.role,
        "text": statement.text,
        "nodes": list(statement.nodes),
        "calls": statement.calls,
        "total_seconds": statement.seconds,
        "cost_before": improvement.before.cost,
        "cost_after": improvement.after.cost,
        "foreign_key": foreign_key,
    }


def _caveats(index: Candidate) -> Iterator[str]:
    table = index.table
    column = table.columns.get(index.keys[0])
    if len(index.keys) == 1 and column and column.share_of_most_common_value >= LARGE_SHARE:
        share = column.share_of_most_common_value
        yield f"{100 * share:.0f} % of the rows have the same value; the index does not help to find those"
    for existing in table.indexes:
        if not existing.is_valid and existing.begins_with(index.keys):
            yield f"{existing.relation} has these keys, but is invalid or still being built: finish that one instead"
    if table.is_partitioned:
        yield (
            "the last statement attaches the partitions' indexes, and blocks writes briefly; "
            "if it times out, repeat it without the concurrent builds"
        )


def _create_statements(index: Candidate) -> list[str]:
    table = index.table
    indexed = {each.leaf for each in table.indexes if each.can_be_attached and each.has_exactly(index.keys)}
    leaves = [leaf.name for leaf in table.leaves if leaf.name not in indexed]
    statements = [f"CREATE INDEX CONCURRENTLY ON {index.on(leaf)}" for leaf in leaves]
    if index.has_expression:  # it has no statistics until then
        statements.append(f"ANALYZE {table.name}")
    if table.is_partitioned:
        statements += ["SET lock_timeout = 1000", f"CREATE INDEX ON {index}"]
    return statements
