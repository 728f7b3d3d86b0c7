"""Catalog queries that several parts of the agent share. They work on PostgreSQL 13 and newer."""

from __future__ import annotations

import re
from dataclasses import dataclass

from kbpg.on_host.migration import IMPORT, UPGRADE
from kbpg.on_host.migration.server import Server, SqlConnection

VALIDATION_TABLE = "^kbpg_validate_[0-9a-f]+(_id_seq)?$"
USER_RELATIONS = f"""(
select c.* from pg_class c
 where c.oid >= 16384 and c.relpersistence <> 't' and c.relname !~ '{VALIDATION_TABLE}' and c.relnamespace not in (
   select oid from pg_namespace where nspname in ('information_schema', '{UPGRADE}', '{IMPORT}')))"""
"""A subquery of pg_class."""
IN_EXTENSION = (
    "exists (select from pg_depend where classid = 'pg_class'::regclass and objid = c.oid and deptype = 'e')"
)
HAS_IDENTITY_INDEX = """exists (
select from pg_index i where i.indrelid = c.oid and i.indisvalid and i.indimmediate
   and case c.relreplident when 'd' then i.indisprimary when 'i' then i.indisreplident end)"""


QUOTED_COLUMN = """'"' || replace(attname, '"', '""') || '"'"""
"""quote_ident() knows only the keywords of its own version."""


def canonical(name: str) -> str:
    """Spell names alike for all versions, which have different keywords, such as `json` since 17."""
    return re.sub(r"\bpg_catalog\.(?=json\b)", "", re.sub(r'"([a-z_]+)"', r"\1", name))


@dataclass(frozen=True)
class Table:
    """`name` and `columns` are quoted SQL. `identity` is `relreplident`; `keyed` is whether an index provides it."""

    name: str
    size: int
    columns: str
    identity: str = "d"
    keyed: bool = True


def list_relations(
    session: SqlConnection, kind: str = "r", *, extensions: bool = True, only: str = ""
) -> list[Table]:
    """Return the tables, or other relations of this `relkind`, in the order of their creation."""
    query = f"""
select c.oid::regclass::text, greatest(pg_table_size(c.oid), 0),
       (select coalesce(string_agg({QUOTED_COLUMN}, ', ' order by attnum), '') from pg_attribute
         where attrelid = c.oid and attnum > 0 and not attisdropped),
       c.relreplident::text, {HAS_IDENTITY_INDEX}
  from {USER_RELATIONS} c
 where c.relkind = '{kind}' and c.relispopulated and ({extensions} or not {IN_EXTENSION})
   and {session.format("c.oid = {}::regclass", only) if only else "true"} order by c.oid"""
    return [Table(*row) for row in session.rows(query)]


def extension_data(session: SqlConnection) -> dict[str, str]:
    """Return the tables and sequences in which extensions keep user data, with the condition for its rows."""
    query = r"""
select id::regclass::text, coalesce(nullif(regexp_replace(condition, '^\s*where', '', 'i'), ''), 'true')
  from pg_extension, unnest(extconfig, extcondition) config (id, condition) where extname <> 'pg_cron'"""
    return dict(session.rows(query))


def list_databases(server: Server) -> list[str]:
    """Return the databases that may hold user data."""
    return server.main.column(
        "select datname from pg_database where datname not in ('template0', 'template1')"
        " and datallowconn and datconnlimit <> -2 order by datname <> 'postgres', datname"
    )
