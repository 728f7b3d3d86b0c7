"""Tables and B-tree indexes that are mostly free space. Dead rows are the subject of `autovacuum.py`."""

from collections.abc import Iterator
from dataclasses import dataclass

import psycopg

from kbpg.capabilities.advice.health.model import Database, Item, Note
from kbpg.capabilities.advice.services.pages import SAMPLED_PAGES, sample_free_share
from kbpg.common.meter import format_bytes
from kbpg.engine.transport.sql import short_error_message

MIN_SIZE = 8 * 1024**2
MIN_WASTED_SHARE = 0.5
"""Wide rows and page splits can leave nearly half of each page free, so a rebuild would not help for long."""
MAX_RELATIONS = 200
REPACK = ("pg_repack", "--no-kill-backend")
"""By default, pg_repack cancels and terminates the sessions that keep it from getting a lock."""

_RELATIONS_QUERY = """
select c.oid::regclass::text, coalesce(main.oid, c.oid)::regclass::text, size,
       coalesce((select option_value::float8 from pg_options_to_table(c.reloptions) where option_name = 'fillfactor'),
                case c.relkind when 'i' then 90 else 100 end),
       c.relkind = 'i', coalesce(i.indisexclusion, false),
       exists (select from pg_index where indrelid = coalesce(main.oid, c.oid) and indisprimary)
  from pg_class c
  join pg_am am on am.oid = c.relam
  left join pg_index i on i.indexrelid = c.oid
  left join pg_class main on main.reltoastrelid = c.oid,
       pg_relation_size(c.oid) size
 where am.amname in ('heap', 'btree') and c.oid >= 16384 and c.relpersistence <> 't'
   and i.indisvalid is not false and size >= %s
 order by size desc
"""
# pg_repack copies the rows and builds the indexes as the superuser. Its search path includes schema public, where a
# function or an operator can match better than the built-in one. Domains and composite types can contain any call.
_APPLICATION_CODE_QUERY = """
with code (class, id, owner, is_used_implicitly) as (
  select tableoid, oid, proowner, oid in (select castfunc from pg_cast) or pronamespace = to_regnamespace('public')
         and proname in (select proname from pg_proc where oid < 16384) from pg_proc
  union all
  select tableoid, oid, oprowner, oprnamespace = to_regnamespace('public') from pg_operator
  union all
  select tableoid, oid, typowner, false from pg_type
   where typtype <> 'e' and typelem not in (select oid from pg_type where typtype = 'e'))
select pg_describe_object(class, id, 0) from code join pg_roles r on r.oid = owner
 where not rolsuper and (is_used_implicitly or (class, id) in (
   select refclassid, refobjid from pg_depend join pg_index on objid in (indrelid, indexrelid)
    where classid = 'pg_class'::regclass and indrelid = %s::regclass))
 order by is_used_implicitly, 1 limit 1
"""


@dataclass(frozen=True)
class _Relation:
    """`main` differs from `name` for a TOAST table."""

    name: str
    main: str
    size: int
    fillfactor: float
    is_index: bool
    is_exclusion_constraint: bool
    has_primary_key: bool


def find_bloat(database: Database) -> Iterator[Item | Note]:
    relations = [_Relation(*row) for row in database.primary.execute(_RELATIONS_QUERY, [MIN_SIZE])]
    if len(relations) > MAX_RELATIONS:
        yield Note(
            database.name, f"only the {MAX_RELATIONS} largest tables and indexes were checked for bloat"
        )
    transaction = database.planner.transaction
    for relation in relations[:MAX_RELATIONS]:
        transaction.require_time()
        try:
            free_share = sample_free_share(transaction, relation.name)
        except (psycopg.errors.LockNotAvailable, psycopg.errors.UndefinedTable) as error:
            yield Note(
                database.name, f"could not check {relation.name} for bloat: {short_error_message(error)}"
            )
            continue
        rebuilt_size = round(relation.size * (1 - free_share) * 100 / relation.fillfactor)
        if rebuilt_size < relation.size * (1 - MIN_WASTED_SHARE):
            yield _describe(database, relation, free_share, rebuilt_size)


def _find_application_code(database: Database, table: str) -> str | None:
    row = database.primary.execute(_APPLICATION_CODE_QUERY, [table]).fetchone()
    return row[0] if row else None


def _describe(database: Database, relation: _Relation, free_share: float, rebuilt_size: int) -> Item:
    subject = "it" if relation.main == relation.name else "its TOAST table"
    evidence = [
        f"{free_share:.0%} of {SAMPLED_PAGES} sampled pages is free space; fillfactor is {relation.fillfactor:.0f}"
    ]
    sql = []
    program = []
    if not relation.is_index and not relation.has_primary_key:
        evidence.append("pg_repack needs a primary key; VACUUM FULL does not, but blocks reads and writes")
    elif not relation.is_index and (code := _find_application_code(database, relation.main)):
        evidence += [
            f"pg_repack could run an application's code as the superuser, through {code}",
            "VACUUM FULL runs it as the table's owner, but blocks reads and writes",
        ]
    elif not relation.is_index:
        evidence += [
            "new rows will reuse this space, so shrink the table only if it will not grow again",
            "pg_repack must be among the database's extensions in the inventory (docs/advice.md#bloat)",
        ]
        sql = ["CREATE EXTENSION IF NOT EXISTS pg_repack"]
        program = [*REPACK, f"--dbname={database.name}", f"--table={relation.main}"]
    elif relation.is_exclusion_constraint:
        evidence.append(
            "the index of an exclusion constraint can only be rebuilt by a REINDEX that blocks its table"
        )
    else:
        sql = [f"REINDEX INDEX CONCURRENTLY {relation.name}"]
    return Item(
        "index-bloat" if relation.is_index else "table-bloat",
        database.name,
        relation.main,
        f"{subject} takes {format_bytes(relation.size)}, and about {format_bytes(rebuilt_size)} if rebuilt",
        evidence,
        sql,
        details={"bytes": relation.size, "rebuilt_bytes": rebuilt_size, "free_share": round(free_share, 3)},
        program=program,
    )
