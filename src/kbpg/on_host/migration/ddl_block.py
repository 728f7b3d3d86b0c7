"""Reject DDL during an upgrade, because it is not replicated. What passes this is found by `verify`."""

from __future__ import annotations

from kbpg.on_host.migration import UPGRADE, apply_pause, table_triggers
from kbpg.on_host.migration.server import ALLOW_DDL, SqlConnection

_BLOCK_DDL = f"""
create schema {UPGRADE};
create function {UPGRADE}.block_ddl() returns event_trigger language plpgsql
  set search_path = pg_catalog, pg_temp set kbpg.database = {{}} as $$
begin
  if current_database() <> current_setting('kbpg.database') then  -- a copy that was restored under another name
    return;
  elsif current_setting('{ALLOW_DDL}', true) = 'on' and (select rolsuper from pg_roles where rolname = session_user)
     or tg_tag = 'ALTER FUNCTION' and current_query() ~* 'set[[:space:]]+search_path' then  -- kbpg copies this
    return;
  elsif tg_event = 'ddl_command_start' then  -- these commit before the other events fire
    if not (tg_tag in ('CREATE INDEX', 'DROP INDEX') and current_query() ~* 'index[[:space:]]+concurrently'
        or tg_tag = 'ALTER TABLE' and current_query() ~* 'detach[[:space:]]+partition.*concurrently') then
      return;
    end if;
  elsif tg_event = 'sql_drop' then
    perform from pg_event_trigger_dropped_objects()
      where original and not is_temporary and object_identity !~ 'kbpg_validate_[0-9a-f]+';
    if not found then return; end if;
  else
    perform from pg_event_trigger_ddl_commands()
      where schema_name is distinct from 'pg_temp' and coalesce(object_identity, '') !~ 'kbpg_validate_[0-9a-f]+'
        and tg_tag not in ('REFRESH MATERIALIZED VIEW', 'REINDEX');
    if not found then return; end if;
  end if;
  raise exception 'cannot run % during a major version upgrade', tg_tag
    using errcode = 'object_not_in_prerequisite_state', hint = 'Run kbpg upgrade finish or kbpg upgrade undo first.';
end $$;
create event trigger {UPGRADE}_start on ddl_command_start execute function {UPGRADE}.block_ddl();
create event trigger {UPGRADE}_end on ddl_command_end execute function {UPGRADE}.block_ddl();
create event trigger {UPGRADE}_drop on sql_drop execute function {UPGRADE}.block_ddl();
alter event trigger {UPGRADE}_start enable always;
alter event trigger {UPGRADE}_end enable always;
alter event trigger {UPGRADE}_drop enable always;
"""


def block_ddl(session: SqlConnection) -> None:
    session.run(_BLOCK_DDL, session.database)
    table_triggers.block_truncate(session, UPGRADE)


def allow_ddl(session: SqlConnection) -> None:
    table_triggers.remove(session, table_triggers.TRUNCATE_BLOCK)
    table_triggers.remove(session, apply_pause.TRIGGER)
    session.run(f"drop schema if exists {UPGRADE} cascade")
