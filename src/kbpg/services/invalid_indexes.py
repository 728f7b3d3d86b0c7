"""Indexes that a failed or interrupted command has left invalid, and the statements that repair them."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from kbpg.on_host.as_owner import as_owner
from kbpg.services.templates import sql_literal

BUILD_SETTINGS = ("set statement_timeout = 0", "set lock_timeout = 0", "set temp_file_limit = -1")
"""What a superuser runs before a concurrent index build. Reaching one of these limits leaves an invalid index."""

INVALID_INDEXES_QUERY = """
with busy as materialized (
  select l.relation from pg_catalog.pg_locks l left join pg_catalog.pg_stat_activity a using (pid)
   where l.database = (select oid from pg_catalog.pg_database where datname = current_database())
     and l.locktype = 'relation' and l.mode in ('ShareUpdateExclusiveLock', 'AccessExclusiveLock')
     and a.backend_type is distinct from 'autovacuum worker'),
invalid as materialized (
  select i.*, c.relname, c.relkind, c.relowner
    from pg_catalog.pg_index i join pg_catalog.pg_class c on c.oid = i.indexrelid
   where not i.indisvalid and c.relpersistence <> 't' and not pg_is_in_recovery()),
relevant as materialized (
  select indrelid from invalid
   union select inhrelid from invalid join pg_catalog.pg_inherits on inhparent = indrelid where relkind = 'I'
  except select relation from busy),
described as materialized (
  select i.indexrelid, i.indrelid, i.indisvalid, i.indisunique, c.relispartition, table_name,
         format('%s.%I', c.relnamespace::regnamespace, c.relname) as name,
         split_part(pg_get_indexdef(i.indexrelid), ' ' || table_name || ' USING ', 2) as definition
    from relevant join pg_catalog.pg_index i using (indrelid)
    join pg_catalog.pg_class c on c.oid = i.indexrelid join pg_catalog.pg_class t on t.oid = i.indrelid,
         format('%s.%I', t.relnamespace::regnamespace, t.relname) as table_name)
select current_database()::text, d.name, d.table_name, d.definition, d.indisunique, i.relkind = 'I',
       not d.relispartition and i.relkind = 'i' and (
         not i.indislive or i.relname ~ '_cc(new|old)[0-9]*$' or exists (
           select from described twin where twin.indisvalid
              and (twin.indrelid, twin.indisunique, twin.definition) = (d.indrelid, d.indisunique, d.definition))),
       (select coalesce(json_agg(json_build_object(
                 'name', format('%s.%I', p.relnamespace::regnamespace, p.relname),
                 'schema', p.relnamespace::regnamespace::text,
                 'parent_owner', i.relowner::regrole::text,
                 'is_partitioned', p.relkind = 'p',
                 'new_index', quote_ident(format('idx_%s_%s', i.indexrelid, p.relname)::name),
                 'matching_index', (
                   select m.name from described m where m.indisvalid and not m.relispartition
                      and (m.indrelid, m.indisunique, m.definition) = (p.oid, d.indisunique, d.definition) limit 1)
               ) order by p.relname), '[]')
          from pg_catalog.pg_inherits h join pg_catalog.pg_class p on p.oid = h.inhrelid
         where i.relkind = 'I' and h.inhparent = i.indrelid and p.relkind in ('r', 'p')
           and not exists (select from pg_catalog.pg_constraint where conindid = i.indexrelid)
           and not exists (
             select from pg_catalog.pg_inherits a join pg_catalog.pg_index x on x.indexrelid = a.inhrelid
              where a.inhparent = i.indexrelid and x.indrelid = p.oid))
  from invalid i join described d using (indexrelid)
 where not exists (select from pg_catalog.pg_inherits join busy on relation = inhrelid
                    where i.relkind = 'I' and inhparent = i.indrelid)
 order by 7 desc, 6, 2
"""
"""The invalid indexes of one database, in the order in which to repair them; none on a replica.

An index is also invalid while it is being built or dropped concurrently. Those commands lock the table throughout, so
locked tables are left out. This also keeps pg_get_indexdef() from waiting.
"""


@dataclass(frozen=True)
class UnindexedPartition:
    """A partition with no index attached to its parent's. The names are quoted.

    `matching_index` only needs to be attached. Without one, an index named `new_index` is built.
    """

    name: str
    schema: str
    parent_owner: str
    is_partitioned: bool
    new_index: str
    matching_index: str | None


@dataclass(frozen=True)
class InvalidIndex:
    """`name` and `table` are qualified and quoted. `definition` is what follows USING in CREATE INDEX.

    A leftover is a copy of another index, or was being dropped.
    """

    database: str
    name: str
    table: str
    definition: str
    is_unique: bool
    is_partitioned: bool
    is_leftover: bool
    partitions: tuple[UnindexedPartition, ...] = ()

    @property
    def explanation(self) -> str:
        if self.is_leftover:
            return "it is left over from an interrupted command, and is not needed"
        if self.is_partitioned:
            return "it becomes valid once a valid index of every partition is attached to it"
        if self.is_unique:
            return "it may not enforce uniqueness; if the rebuild reports a duplicate key, remove that first"
        return "queries cannot use it; if you do not need it, drop it instead"

    @property
    def repair_statements(self) -> list[str]:
        """Return statements that do not block the table while they build. Run each in its own transaction.

        There are none for a partitioned index that belongs to a constraint, or whose partitions all have an index.
        """
        if self.is_leftover:
            return [f"drop index concurrently {self.name}"]
        if self.is_partitioned:
            return [statement for each in self.partitions for statement in self._attach_statements(each)]
        return [f"reindex index concurrently {self.name}"]

    def _attach_statements(self, partition: UnindexedPartition) -> list[str]:
        index = partition.matching_index or f"{partition.schema}.{partition.new_index}"
        # Unlike CREATE INDEX, this evaluates the expressions as the current role
        alter = sql_literal(f"alter index {self.name} attach partition {index}")
        attach = as_owner(partition.parent_owner, f"as {alter}")
        if partition.matching_index:
            return [attach]
        create = "create unique index" if self.is_unique else "create index"
        if not partition.is_partitioned:
            create += " concurrently"
        return [
            f"{create} {partition.new_index} on only {partition.name} using {self.definition}",
            attach,
        ]


def parse_invalid_indexes(rows: Iterable[Sequence[Any]]) -> list[InvalidIndex]:
    found = []
    for database, name, table, definition, is_unique, is_partitioned, is_leftover, unindexed in rows:
        partitions = tuple(UnindexedPartition(**each) for each in unindexed)
        found.append(
            InvalidIndex(
                database, name, table, definition, is_unique, is_partitioned, is_leftover, partitions
            )
        )
    return found
