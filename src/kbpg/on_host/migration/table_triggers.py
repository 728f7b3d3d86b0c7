"""Statement triggers that reject writes which would not reach the target. They also fire for superusers."""

from __future__ import annotations

from kbpg.on_host.migration import IMPORT
from kbpg.on_host.migration.catalog import IN_EXTENSION, USER_RELATIONS
from kbpg.on_host.migration.fence import READ_ONLY
from kbpg.on_host.migration.server import SqlConnection
from kbpg.on_host.migration.table_locks import run_with_lock, try_with_lock

TRUNCATE_BLOCK, WRITE_BLOCK = "kbpg_block_truncate", "kbpg_block_writes"
IMPORTED = "yes"
"""How an import spells `default_transaction_read_only = on`. The triggers test for it, so that one ALTER DATABASE
closes or reopens the source."""
CANNOT_BE_TRUNCATED = """
select distinct confrelid::regclass::text from pg_constraint, pg_class referencing, pg_class referenced
 where referencing.oid = conrelid and referencing.relkind = 'p' and referenced.oid = confrelid
   and referenced.relkind = 'r'"""
"""A replicated TRUNCATE lists only partitions, so the subscriber stops at the foreign key of their parent."""

_REJECT_TRUNCATE = """
begin
  if current_database() = tg_argv[0] then  -- not a copy that was restored under another name
    raise exception 'cannot truncate % during an upgrade or import', tg_relid::regclass
      using errcode = 'object_not_in_prerequisite_state', hint = 'Use DELETE instead.',
            detail = 'A partitioned table references it, so the TRUNCATE could not be replicated.';
  end if;
  return null;
end"""
_REJECT_WRITES = f"""
begin
  if exists (select from pg_db_role_setting, pg_database d where d.oid = setdatabase and setrole = 0
                and datname = current_database() and '{READ_ONLY}={IMPORTED}' = any(setconfig)) then
    raise exception 'cannot execute % because this database has moved to another server', tg_op
      using errcode = 'read_only_sql_transaction';
  end if;
  return null;
end"""


def tables_with(session: SqlConnection, trigger: str) -> list[str]:
    return session.column("select tgrelid::regclass::text from pg_trigger where tgname = {}", trigger)


def _prepare(
    session: SqlConnection, schema: str, trigger: str, events: str, body: str, tables: str
) -> dict[str, str]:
    """Create the trigger's function. Return the statement that adds the trigger, for each table that lacks it."""
    missing = sorted({*session.column(tables)} - {*tables_with(session, trigger)})
    if not missing:
        return {}
    session.run(
        f"create schema if not exists {schema}; create or replace function {schema}.{trigger}() returns trigger"
        " language plpgsql security definer set search_path = pg_catalog, pg_temp as {}",
        body,
    )
    call = f"{schema}.{trigger}({session.value('select quote_literal(current_database())')})"
    return {
        table: f"create trigger {trigger} before {events} on {table} execute function {call};"
        f" alter table only {table} enable always trigger {trigger}"
        for table in missing
    }


def block_truncate(session: SqlConnection, schema: str) -> None:
    statements = _prepare(session, schema, TRUNCATE_BLOCK, "truncate", _REJECT_TRUNCATE, CANNOT_BE_TRUNCATED)
    for table, statement in statements.items():
        run_with_lock(session, table, statement)


def add_write_block(session: SqlConnection) -> bool:
    """Add the triggers that make `IMPORTED` binding: BEGIN READ WRITE overrides the setting itself.

    Tables with an open write transaction are skipped. Return whether all tables have the trigger.
    """
    tables = f"select oid::regclass::text from {USER_RELATIONS} c where relkind in ('r', 'p') and not {IN_EXTENSION}"
    events = "insert or update or delete or truncate"
    statements = _prepare(session, IMPORT, WRITE_BLOCK, events, _REJECT_WRITES, tables)
    added = [try_with_lock(session, table, statement) for table, statement in statements.items()]
    return all(added)


def remove(session: SqlConnection, trigger: str) -> None:
    for table in tables_with(session, trigger):
        run_with_lock(session, table, f"drop trigger {trigger} on {table}")
