"""The valid indexes of a database, as the catalog describes them. Names are qualified and quoted."""

from collections import defaultdict
from dataclasses import dataclass
from typing import Any

import psycopg
from psycopg.rows import dict_row

_INDEXES_QUERY = """
select i.indexrelid::regclass::text as name,
       i.indrelid::regclass::text as table,
       (select inhparent::regclass::text from pg_inherits where inhrelid = c.oid) as parent,
       pg_get_indexdef(c.oid) as definition,
       (select amname from pg_am where oid = c.relam) as method,
       (select json_agg(json_build_object(
                 'expression', pg_get_indexdef(c.oid, attnum, false),
                 'is_column', i.indkey[attnum - 1] <> 0,
                 'operator_class', opcname,
                 'ordering', (o.oid, attoptions, i.indcollation[attnum - 1], i.indoption[attnum - 1])::text
               ) order by attnum)
          from pg_attribute join pg_opclass o on o.oid = i.indclass[attnum - 1]
         where attrelid = c.oid) as keys,
       array(select pg_get_indexdef(c.oid, n, false) from generate_series(i.indnkeyatts + 1, i.indnatts) n)
         as included,
       pg_get_expr(i.indpred, i.indrelid) as predicate,
       array(select unnest(c.reloptions) order by 1) as options,
       (select quote_ident(spcname) from pg_tablespace where oid = c.reltablespace) as tablespace,
       pg_relation_filepath(c.oid) as path,
       coalesce(pg_relation_size(c.oid), 0) as own_size,
       c.relkind = 'I' as is_partitioned,
       i.indisunique as is_unique,
       not i.indimmediate as is_deferrable,
       i.indnullsnotdistinct as nulls_are_equal,
       i.indisreplident or i.indisclustered
         or c.oid in (select conindid from pg_constraint)
         or i.indrelid in (select objid from pg_depend where classid = 'pg_class'::regclass and deptype = 'e')
         as has_dependents,
       exists (select from pg_constraint
                where conrelid = i.indrelid and contype = 'f'
                  and (i.indkey[0] = any(conkey) or conkey <@ i.indkey::int2[])) as serves_foreign_key
  from pg_index i join pg_class c on c.oid = i.indexrelid
 where i.indisvalid and c.oid >= 16384 and c.relpersistence <> 't' and c.relnamespace <> 'pg_toast'::regnamespace
   and c.relname !~ '_cc(new|old)[0-9]*$'
 order by c.oid
"""


@dataclass(frozen=True)
class Key:
    """`ordering` stands for the operator class with its options, the collation and the sort order."""

    expression: str
    is_column: bool
    operator_class: str
    ordering: str


@dataclass(frozen=True, eq=False)
class Index:
    """`has_dependents` covers constraints, the replica identity, CLUSTER and extensions. Sizes are in bytes."""

    name: str
    table: str
    parent: str | None
    definition: str
    method: str
    keys: list[Key]
    included: list[str]
    predicate: str | None
    options: list[str]
    tablespace: str | None
    path: str | None
    own_size: int
    is_partitioned: bool
    is_unique: bool
    is_deferrable: bool
    nulls_are_equal: bool
    has_dependents: bool
    serves_foreign_key: bool
    partitions: list[Index]

    @property
    def tree(self) -> list[Index]:
        """This index, and all that would be dropped with it."""
        return [self, *(each for partition in self.partitions for each in partition.tree)]

    @property
    def leaves(self) -> list[Index]:
        return [each for each in self.tree if not each.is_partitioned]

    @property
    def size(self) -> int:
        return sum(each.own_size for each in self.tree)

    @property
    def is_required(self) -> bool:
        return any(each.has_dependents for each in self.tree)

    @property
    def columns(self) -> set[str]:
        return {*(key.expression for key in self.keys), *self.included}

    @property
    def drop_statements(self) -> list[str]:
        if self.is_partitioned:  # PostgreSQL cannot drop it concurrently
            return ["SET lock_timeout = 1000", f"DROP INDEX {self.name}"]
        return [f"DROP INDEX CONCURRENTLY {self.name}"]

    @property
    def create_statements(self) -> list[str]:
        """A partitioned index comes after its partitions, which it then only attaches."""
        if self.is_partitioned:
            statement = self.definition.replace(f" ON ONLY {self.table} ", f" ON {self.table} ", 1)
        else:
            statement = self.definition.replace(" INDEX ", " INDEX CONCURRENTLY ", 1)
        if self.tablespace:
            where = f" WHERE {self.predicate}" if self.predicate else ""
            statement = f"{statement.removesuffix(where)} TABLESPACE {self.tablespace}{where}"
        return [*(each for partition in self.partitions for each in partition.create_statements), statement]


def read_indexes(connection: psycopg.Connection[Any]) -> list[Index]:
    """Return the indexes, including those that are a partition of another. Raises `psycopg.Error`."""
    indexes = []
    partitions: dict[str | None, list[Index]] = defaultdict(list)
    for row in connection.cursor(row_factory=dict_row).execute(_INDEXES_QUERY):
        if row["definition"] is None:  # dropped during the query
            continue
        keys = [Key(**each) for each in row.pop("keys")]
        index = Index(**row, keys=keys, partitions=partitions[row["name"]])
        partitions[index.parent].append(index)
        indexes.append(index)
    return indexes
