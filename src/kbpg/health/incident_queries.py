"""Queries for incidents: who holds locks, connections and the xmin horizon, and what is running out.

None selects a statement's text, which may contain data.
"""

import shlex
from dataclasses import dataclass
from typing import NamedTuple

from kbpg.common.local import load_host_script
from kbpg.engine.facts import ShellFact
from kbpg.engine.transport.host import Output

NOTIFY_QUEUE_QUERY = """
with queue as materialized (
  select pg_notification_queue_usage() as used,
         coalesce(current_setting('max_notify_queue_pages', true)::bigint, 1048576) * 8192 as capacity),
backlog as materialized (
  select used, capacity, (select min((pg_stat_file('pg_notify/' || name, true)).modification)
                            from pg_ls_dir('pg_notify') as name) as since
    from queue where used >= 0.25 or used * capacity >= 256 * 1024 * 1024)
select used, (used * capacity)::bigint, coalesce(extract(epoch from now() - since)::int, 0),
       array(select pid from pg_catalog.pg_stat_activity where state = 'idle' and wait_event = 'ClientWrite'),
       array(select pid from pg_catalog.pg_stat_activity
              where backend_type = 'client backend' and state <> 'idle'
                and coalesce(xact_start, backend_start) < since + interval '1 s'
              order by coalesce(xact_start, backend_start) desc)
  from backlog
"""
"""No row unless the backlog is large. PostgreSQL does not show who listens, so the sessions are inferred."""


class NotifyBacklog(NamedTuple):
    """`used` is the fraction of the queue, and `seconds` the age of its oldest notification.

    `not_reading` are the pids that cannot send notifications to their client. A listener in a transaction gets none
    either: `in_transaction` began before the backlog, and the first of them is closest to its beginning.
    """

    used: float
    size: int
    seconds: int
    not_reading: list[int]
    in_transaction: list[int]


SLOT_HORIZONS_QUERY = """
select slot_name::text, slot_type = 'logical', coalesce(age(xmin), 0), coalesce(age(catalog_xmin), 0)
  from pg_catalog.pg_replication_slots
"""

INVALID_DATABASES_QUERY = """
select datname::text from pg_catalog.pg_database
 where datconnlimit = -2 and not pg_is_in_recovery()
   and oid not in (select objid from pg_catalog.pg_locks
                    where classid = 'pg_catalog.pg_database'::regclass and mode = 'AccessExclusiveLock')
 order by 1
"""
"""DROP DATABASE sets this limit before it waits for a checkpoint. One that is still running has the lock."""

OLD_TABLES_QUERY = """
with candidates (database, name, is_catalog, owner, options, xid_age, multixact_age) as (
  select current_database(), format('%I.%I', n.nspname, c.relname), c.oid < 16384,
         case when c.relpersistence = 't' then pg_stat_get_backend_pid(substring(n.nspname from '[0-9]+$')::int) end,
         c.reloptions, age(c.relfrozenxid), mxid_age(c.relminmxid)
    from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
   where c.relkind in ('r', 'm', 't') and c.relfrozenxid::text <> '0'
  union all
  select datname, '', true, null, null, age(datfrozenxid), mxid_age(datminmxid) from pg_catalog.pg_database
   where current_database() = 'postgres' and datconnlimit <> -2)
select database::text, name, is_catalog, owner, setting, age, maximum
  from candidates,
       lateral (values ('autovacuum_freeze_max_age', xid_age),
                       ('autovacuum_multixact_freeze_max_age', multixact_age)) as ages (setting, age),
       least(current_setting(setting)::bigint, case when options is not null then (
         select substring(option_value from '^[0-9]+$')::bigint from pg_options_to_table(options)
          where option_name = setting) end) as maximum
 where not pg_is_in_recovery() and age > least(2 * maximum, 1600000000)
 order by age desc, name = '', is_catalog limit 10
"""
"""Autovacuum begins to freeze a table at its maximum age, so twice that age means that it cannot finish."""


class OldTable(NamedTuple):
    """`name` is quoted; "" stands for the whole database. `owner` is the session of a temporary table."""

    database: str
    name: str
    is_catalog: bool
    owner: int | None
    setting: str
    age: int
    maximum: int


SEQUENCES_QUERY = """
with recursive keys (sequence, relation, number) as (
  select objid, refobjid, refobjsubid from pg_catalog.pg_depend
   where classid = 'pg_catalog.pg_class'::regclass and deptype = 'i' and refobjsubid > 0
  union
  select d.refobjid, a.adrelid, a.adnum from pg_catalog.pg_attrdef a join pg_catalog.pg_depend d on d.objid = a.oid
   where d.classid = 'pg_catalog.pg_attrdef'::regclass and d.refclassid = 'pg_catalog.pg_class'::regclass),
foreign_keys as materialized (
  select conrelid, unnest(conkey)::int as conkey, confrelid, unnest(confkey)::int as confkey
    from pg_catalog.pg_constraint where contype = 'f' and conparentid = 0),
uses (sequence, key_pages, relation, number) as (
  select sequence, relpages, relation, number from keys join pg_catalog.pg_class c on c.oid = relation
  union
  select sequence, key_pages, conrelid, conkey
    from uses join foreign_keys on (confrelid, confkey) = (relation, number)),
narrow as (
  select sequence, min(highest) as highest, max(greatest(key_pages, c.relpages)) as pages,
         array_agg(distinct array[format('%s.%I', c.relnamespace::regnamespace, c.relname), quote_ident(a.attname),
                                  c.relowner::regrole::text, highest::text]) as columns
    from uses join pg_catalog.pg_attribute a on (a.attrelid, a.attnum) = (relation, number)
    join pg_catalog.pg_class c on c.oid = relation join pg_catalog.pg_type t on t.oid = a.atttypid,
    lateral (select case t.typlen when 2 then 32767 else 2147483647 end) as type_limit (highest)
   where coalesce(nullif(t.typbasetype, 0), t.oid) in ('int2'::regtype, 'int4'::regtype) and a.attinhcount = 0
     and c.relkind in ('r', 'p') group by 1),
limited as materialized (
  select c.oid, format('%s.%I', c.relnamespace::regnamespace, c.relname) as name, columns, first, last
    from pg_catalog.pg_sequence s join pg_catalog.pg_class c on c.oid = seqrelid
    left join narrow on sequence = seqrelid,
    lateral (select least(seqmax, highest)::numeric, greatest(seqmin, -highest - 1)::numeric) as bounds (high, low),
    lateral (select low, high where seqincrement > 0
             union all select high, low where seqincrement < 0) r (first, last)
   where not pg_is_in_recovery() and c.relpersistence <> 't' and abs(last) < 9e18 and low < high
     and not (seqcycle and last in (seqmin, seqmax))
     and c.oid not in (select relation from pg_catalog.pg_locks
                        where relation is not null and mode in ('ShareRowExclusiveLock', 'AccessExclusiveLock'))
   order by pages desc nulls last limit 2000)
select current_database()::text, name,
       array(select array[columns[n][1], columns[n][2], columns[n][3]] from generate_subscripts(columns, 1) as n
              where abs(value::numeric) >= columns[n][4]::int / 2),
       value, last::bigint, ((value - first) / (last - first))::float8
  from limited, pg_sequence_last_value(oid) as value where (value - first) / (last - first) >= 0.75 order by 6 desc
"""
"""A sequence's values must fit the columns that it fills, and all that reference those, directly or not.

Reading a sequence locks it, so only those of the 2000 largest tables are read, and none that would block.
"""


class UsedSequence(NamedTuple):
    """The names are quoted. `columns` has the table, name and owner of those that it outgrows."""

    database: str
    name: str
    columns: list[list[str]]
    value: int
    limit: int
    used: float


class DiskEntry(NamedTuple):
    size: int
    path: str
    is_file: bool


@dataclass(frozen=True)
class DiskContentsFact(ShellFact[tuple[DiskEntry, ...]]):
    """What uses the file system of the data, largest first; nothing unless it is nearly full."""

    mount: str

    @property
    def script(self) -> str:
        return shlex.join(["sh", "-c", load_host_script("disk-contents.sh"), "kbpg", self.mount])

    def parse(self, output: Output) -> tuple[DiskEntry, ...]:
        rows = (each.split("\t", 1) for each in output.stdout.split("\0")[:-1] if "\t" in each)
        found = (DiskEntry(int(size.lstrip("f")) << 10, path, size.startswith("f")) for size, path in rows)
        return tuple(sorted(found, reverse=True))


class InodeUser(NamedTuple):
    """`files` is a lower bound. `is_foreign` means that the directory is neither PostgreSQL's nor kbpg's."""

    files: int
    path: str
    is_foreign: bool


@dataclass(frozen=True)
class InodeUsersFact(ShellFact[tuple[InodeUser, ...]]):
    """The directories on the data mount, those with most files first; nothing unless few inodes are free."""

    mount: str

    @property
    def script(self) -> str:
        return shlex.join(["sh", "-c", load_host_script("inode-users.sh"), "kbpg", self.mount])

    def parse(self, output: Output) -> tuple[InodeUser, ...]:
        rows = (each.split("\t", 1) for each in output.stdout.split("\0")[:-1] if "\t" in each)
        found = (InodeUser(int(files.lstrip("f")), path, files.startswith("f")) for files, path in rows)
        return tuple(sorted(found, reverse=True))
