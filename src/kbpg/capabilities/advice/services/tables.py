"""What the catalog knows about a table that may need an index. All names are quoted as in SQL."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import psycopg

from kbpg.capabilities.advice.services.plans import PlanNode

MAX_COLUMN_WIDTH = 200
"""Average bytes. With an index on a column of long texts, writing a value above 2.7 kB would fail."""

_LEAVES_QUERY = """
select root::text, leaf.oid::regclass::text, n.nspname, leaf.relname, leaf.reltuples, leaf.relpages
  from to_regclass(quote_ident(%s) || '.' || quote_ident(%s)) scanned,
       coalesce(pg_partition_root(scanned), scanned) root,
       lateral (select root union select relid from pg_partition_tree(root)) tree (member)
  join pg_class leaf on leaf.oid = member
  join pg_namespace n on n.oid = leaf.relnamespace
 where leaf.relkind in ('r', 'm') and leaf.oid >= 16384
 order by 2
"""
# Only a type that can be sorted has a correlation
_COLUMNS_QUERY = """
select quote_ident(attname), n_distinct, coalesce(most_common_freqs[1], 0)
  from pg_stats
 where schemaname = %s and tablename = %s and not inherited and avg_width <= %s
   and (correlation is not null or null_frac > 0.99)
"""
_INDEXES_QUERY = """
select indrelid::regclass::text, c.relname, pg_get_indexdef(indexrelid), pg_get_indexdef(indexrelid, 1, true),
       concat_ws(' ', pg_get_expr(indexprs, indrelid), pg_get_expr(indpred, indrelid)),
       indisvalid, indpred is not null, indisvalid and not (indisunique or indisexclusion or c.relispartition)
  from pg_index join pg_class c on c.oid = indexrelid
 where indrelid = any(%s::text[]::regclass[])
"""


@dataclass(frozen=True)
class Leaf:
    """A relation that stores rows: a partition, or the table itself. `schema` and `relation` are not quoted."""

    name: str
    schema: str
    relation: str
    rows: float
    pages: int


@dataclass(frozen=True)
class Column:
    distinct_values: float
    share_of_most_common_value: float


@dataclass(frozen=True)
class ExistingIndex:
    """`expressions` includes the predicate. `relation` is the index's own name, not quoted."""

    leaf: str
    relation: str
    definition: str
    first_key: str
    expressions: str
    is_valid: bool
    is_partial: bool
    can_be_attached: bool

    def has_exactly(self, keys: Sequence[str]) -> bool:
        return self.definition.endswith(f" USING btree ({', '.join(keys)})")

    def begins_with(self, keys: Sequence[str]) -> bool:
        start = f" USING btree ({', '.join(keys)}"
        return not self.is_partial and any(start + end in self.definition for end in ",)")


@dataclass(frozen=True)
class Table:
    """A table with all its partitions. `columns` are those that have statistics and suit a B-tree."""

    name: str
    leaves: Sequence[Leaf] = field(compare=False)
    columns: Mapping[str, Column] = field(compare=False)
    indexes: Sequence[ExistingIndex] = field(compare=False)

    @property
    def is_partitioned(self) -> bool:
        return self.leaves[0].name != self.name

    @property
    def rows(self) -> float:
        return sum(max(leaf.rows, 0) for leaf in self.leaves)

    @property
    def pages(self) -> int:
        return sum(leaf.pages for leaf in self.leaves)


class Tables:
    """Reads each table when a plan first refers to it, so the size of the schema does not matter."""

    def __init__(self, connection: psycopg.Connection[Any]) -> None:
        self._connection = connection
        self._by_name: dict[tuple[str, str], Table] = {}

    def scanned_by(self, scan: PlanNode) -> Table | None:
        """Return None for a system catalog, or a table that was dropped. Raises `psycopg.Error`."""
        key = (scan["Schema"], scan["Relation Name"])
        if key not in self._by_name and (table := self._read(*key)):
            self._by_name |= {(leaf.schema, leaf.relation): table for leaf in table.leaves}
            self._by_name[key] = table
        return self._by_name.get(key)

    def _read(self, schema: str, relation: str) -> Table | None:
        rows = self._connection.execute(_LEAVES_QUERY, [schema, relation]).fetchall()
        if not rows:
            return None
        leaves = [Leaf(*row[1:]) for row in rows]
        indexes = self._connection.execute(_INDEXES_QUERY, [[leaf.name for leaf in leaves]])
        return Table(
            name=rows[0][0],
            leaves=leaves,
            columns=self._read_columns(max(leaves, key=lambda leaf: leaf.rows)),
            indexes=[ExistingIndex(*row) for row in indexes],
        )

    def _read_columns(self, leaf: Leaf) -> dict[str, Column]:
        rows = self._connection.execute(_COLUMNS_QUERY, [leaf.schema, leaf.relation, MAX_COLUMN_WIDTH])
        # A negative number of distinct values is a share of the rows
        return {
            name: Column(distinct if distinct >= 0 else -distinct * leaf.rows, share)
            for name, distinct, share in rows
        }
