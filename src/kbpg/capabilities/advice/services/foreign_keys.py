"""Foreign keys, and which of them a change of rows triggers. Names are qualified and quoted."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import psycopg

_CASCADE = "c"
_NO_ACTION = "a"
_RESTRICT = "r"

_FOREIGN_KEYS_QUERY = """
with tables as materialized (
  select coalesce(pg_partition_root(oid), oid::regclass) as root, sum(relpages) as pages,
         sum(pg_stat_get_tuples_deleted(oid)) > 0 as has_deletes
    from pg_class where relkind = 'r' group by 1)
select quote_ident(conname), coalesce(pg_partition_root(confrelid), confrelid::regclass)::text, parent_columns,
       root::text, child_columns, pg_get_userbyid(relowner), pages, has_deletes, confdeltype, confupdtype,
       concat('SELECT ctid FROM ', case relkind when 'r' then 'ONLY ' end, conrelid::regclass, ' WHERE ', condition)
  from pg_constraint
  join pg_class child on child.oid = conrelid
  join tables on root = coalesce(pg_partition_root(conrelid), conrelid::regclass),
       lateral (
         select array_agg(p.attname) as parent_columns, array_agg(c.attname) as child_columns,
                string_agg(format('%I = $%s::%s', c.attname, n, format_type(p.atttypid, -1)), ' AND ') as condition
           from generate_subscripts(conkey, 1) n
           join pg_attribute c on (c.attrelid, c.attnum) = (conrelid, conkey[n])
           join pg_attribute p on (p.attrelid, p.attnum) = (confrelid, confkey[n])) columns
 where contype = 'f' and conparentid = 0
 order by conrelid, conname
"""


@dataclass(frozen=True)
class Change:
    """Rows of `table` are updated, or deleted if `updated_columns` is None."""

    table: str
    updated_columns: frozenset[str] | None = None


@dataclass(frozen=True, eq=False)
class ForeignKey:
    """`child` references `parent`. Both stand for all their partitions. Columns and the owner are not quoted.

    `lookup` finds the rows that reference one key, as PostgreSQL does for each key that is deleted or updated.
    """

    name: str
    parent: str
    parent_columns: list[str]
    child: str
    child_columns: list[str]
    child_owner: str
    child_pages: int
    child_has_deletes: bool
    on_delete: str
    on_update: str
    lookup: str

    def is_triggered_by(self, change: Change) -> bool:
        return change.updated_columns is None or not change.updated_columns.isdisjoint(self.parent_columns)

    def effect_on_child(self, change: Change) -> Change | None:
        is_delete = change.updated_columns is None
        action = self.on_delete if is_delete else self.on_update
        if action in (_NO_ACTION, _RESTRICT):
            return None
        if is_delete and action == _CASCADE:
            return Change(self.child) if self.child_has_deletes else None
        return Change(self.child, frozenset(self.child_columns))


class ForeignKeys:
    """All foreign keys of a database. Reading them locks no table, and raises `psycopg.Error`."""

    def __init__(self, connection: psycopg.Connection[Any]) -> None:
        self._by_parent: dict[str, list[ForeignKey]] = defaultdict(list)
        for row in connection.execute(_FOREIGN_KEYS_QUERY):
            key = ForeignKey(*row)
            self._by_parent[key.parent].append(key)

    def referenced_columns(self, table: str) -> set[str]:
        return {column for key in self._by_parent[table] for column in key.parent_columns}

    def triggered_by(self, first: Change) -> Iterator[ForeignKey]:
        """Follow the cascades, which may form a cycle."""
        changes = [first]
        for change in changes:
            for key in self._by_parent[change.table]:
                if not key.is_triggered_by(change):
                    continue
                yield key
                effect = key.effect_on_child(change)
                if effect and effect not in changes:
                    changes.append(effect)
