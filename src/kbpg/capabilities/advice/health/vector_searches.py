"""Vector searches that compare every row, and what would let them use an index."""

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from kbpg.capabilities.advice.health.model import Database, Item, Note
from kbpg.capabilities.advice.services import vectors
from kbpg.capabilities.advice.services.candidates import NAME
from kbpg.capabilities.advice.services.indexes import Index
from kbpg.capabilities.advice.services.tables import Table, Tables
from kbpg.capabilities.advice.services.vectors import VectorType
from kbpg.capabilities.advice.services.workload import Statement

LISTED_STATEMENTS = 3


@dataclass(frozen=True)
class _Search:
    """`type` is what the operator compares: the column's own type, unless it `is_cast`. `schema` is pgvector's."""

    table: Table
    column: str
    type: VectorType
    is_cast: bool
    operator: str
    schema: str

    @property
    def key(self) -> str:
        """The expression as PostgreSQL prints it in an index."""
        prefix = "" if self.type.name == "bit" else f"{self.schema}."
        return f"(({self.column})::{prefix}{self.type})" if self.is_cast else self.column

    @property
    def indexable(self) -> _Search | None:
        """This search, or the same in half precision if it has too many dimensions."""
        if self.type.can_be_indexed:
            return self
        half = VectorType("halfvec", self.type.dimensions)
        return replace(self, type=half, is_cast=True) if half.can_be_indexed else None


def find_unindexed_searches(database: Database) -> Iterator[Item | Note]:
    schema = vectors.read_pgvector_schema(database.primary)
    if schema is None:
        return
    searches = _group_statements(database, schema)
    if not searches:
        return
    indexes = vectors.read_vector_indexes(database.primary)
    for search, obstacles in searches.items():
        leaves = {leaf.name for leaf in search.table.leaves}
        on_column = [
            each
            for each in indexes
            if each.table in leaves and search.column in re.findall(NAME, each.keys[0].expression)
        ]
        yield from _Advisor(database, search, on_column).advise(obstacles)


def _group_statements(database: Database, schema: str) -> dict[_Search, dict[Statement, str | None]]:
    """Return the statements of each search, with their obstacles."""
    tables = Tables(database.primary)
    searches: dict[_Search, dict[Statement, str | None]] = defaultdict(dict)
    for planned in database.workload:
        for found in vectors.find_exact_searches(planned.plan, database.primary.info.server_version):
            table = tables.scanned_by(found.scan)
            if table is None:
                continue
            column_type = vectors.read_column_type(database.primary, table.name, found.column)
            if compared := found.cast or column_type:
                search = _Search(
                    table, found.column, compared, compared != column_type, found.operator, schema
                )
                searches[search].setdefault(planned.statement, found.obstacle)  # a sort precedes its filter
    return searches


@dataclass(frozen=True)
class _Advisor:
    """`indexes` are the vector indexes on the searched column."""

    database: Database
    search: _Search
    indexes: Sequence[Index]

    def advise(self, obstacles: dict[Statement, str | None]) -> Iterator[Item | Note]:
        search = self.search
        statements = list(obstacles)
        suitable = [each for each in self.indexes if vectors.operator_of(each) == search.operator]
        keys = [each.keys[0].expression for each in suitable]
        if keys and search.key not in keys:
            yield self._rewrite(statements, f"does not use the expression of {suitable[0].name}", keys[0])
            return
        indexable = search.indexable
        if indexable is None:
            yield self._unindexable(statements)
            return

        indexed = {each.table for each in suitable}
        unindexed = [leaf.name for leaf in search.table.leaves if leaf.name not in indexed]
        if unindexed:
            yield self._new_index(statements, indexable, unindexed)
        for statement, obstacle in obstacles.items():
            if obstacle:
                yield self._rewrite([statement], obstacle, indexable.key)
            elif not unindexed:
                text = (
                    f"the generic plan of a vector search does not use {suitable[0].name}, because of its cost "
                    "or a condition; run EXPLAIN with actual values"
                )
                yield Note(self.database.name, text, statement.excerpt)

    def _rewrite(self, statements: Sequence[Statement], obstacle: str, key: str) -> Item:
        summary = f"a search cannot use an index, because it {obstacle}"
        return self._item("vector-search-form", summary, statements, [self._correct_form(key)])

    def _correct_form(self, key: str) -> str:
        return f"write the search as: ORDER BY {key} {self.search.operator} $1 LIMIT n"

    def _unindexable(self, statements: Sequence[Statement]) -> Item:
        reason = "too many dimensions" if self.search.type.dimensions else "no fixed number of dimensions"
        summary = f"searches compare every row, and {self.search.type} has {reason} for an index"
        advice = "index and search an expression instead: see docs/vector-search.md#dimension-limits"
        return self._item("missing-vector-index", summary, statements, [advice])

    def _new_index(self, statements: Sequence[Statement], indexable: _Search, leaves: Sequence[str]) -> Item:
        search = self.search
        operator_class = indexable.type.operator_class(search.operator)
        definition = f"USING hnsw ({indexable.key} {search.schema}.{operator_class})"
        sql = [f"CREATE INDEX CONCURRENTLY ON {leaf} {definition}" for leaf in leaves]
        if search.table.is_partitioned and len(leaves) == len(search.table.leaves):
            sql += ["SET lock_timeout = 1000", f"CREATE INDEX ON {search.table.name} {definition}"]

        kind = "missing-vector-index"
        evidence = []
        if other := next((each for each in self.indexes if each.table in leaves), None):
            kind = "vector-operator-class"
            evidence.append(
                f"{other.name} has {other.keys[0].operator_class}, which serves only {vectors.operator_of(other)}; "
                "use that operator, or add an index"
            )
        if indexable != search:
            evidence.append(
                f"{search.type} has too many dimensions for an index, but {indexable.type} does not"
            )
            evidence.append(self._correct_form(indexable.key))
        evidence.append("with an index the results are approximate, which kbpg advise recall measures")
        summary = (
            f"no index serves {search.operator}, so each search compares up to {search.table.rows:,.0f} rows"
        )
        return replace(self._item(kind, summary, statements, evidence), sql=sql)

    def _item(
        self, kind: str, summary: str, statements: Sequence[Statement], evidence: Sequence[str]
    ) -> Item:
        listed = [
            f"{each.calls:,} calls, {1000 * each.seconds / each.calls:,.1f} ms each: {each.excerpt}"
            for each in statements[:LISTED_STATEMENTS]
        ]
        return Item(
            kind,
            self.database.name,
            f"{self.search.table.name} ({self.search.column})",
            summary,
            [*listed, *evidence],
            details={
                "operator": self.search.operator,
                "queryids": [str(each.queryid) for each in statements],
            },
        )
