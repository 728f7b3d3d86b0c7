"""Close a cluster to writes and open it again, and block DDL in it.

All of this is stored in the catalogs, so it also holds after a failover, a restart or a restore.
"""

from __future__ import annotations

import json
from collections.abc import Sequence

from psycopg.sql import SQL, Composable, Identifier

from kbpg.migration.agent import UPGRADE
from kbpg.migration.agent.catalog import list_databases
from kbpg.migration.agent.server import APPLICATION, Server, Session

FENCED = "kbpg.fenced"
"""A database setting that holds its connection limit and read-only default from before the fence."""
READ_ONLY = "default_transaction_read_only"

_BLOCK_DDL = f"""
create schema {UPGRADE};
create function {UPGRADE}.block_ddl() returns event_trigger language plpgsql
  set search_path = pg_catalog, pg_temp set kbpg.database = {{}} as $$
begin
  if current_database() <> current_setting('kbpg.database') then  -- a copy that was restored under another name
    return;
  elsif tg_event = 'ddl_command_start' then  -- these commit before the other events fire
    if tg_tag not in ('CREATE INDEX', 'DROP INDEX', 'ALTER TABLE') or current_query() !~* 'concurrently' then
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
    using errcode = 'object_not_in_prerequisite_state', hint = 'Run kbpg upgrade --finish or --undo first.';
end $$;
create event trigger {UPGRADE}_start on ddl_command_start execute function {UPGRADE}.block_ddl();
create event trigger {UPGRADE}_end on ddl_command_end execute function {UPGRADE}.block_ddl();
create event trigger {UPGRADE}_drop on sql_drop execute function {UPGRADE}.block_ddl();
"""


def block_ddl(session: Session) -> None:
    session.run(_BLOCK_DDL, session.connection.info.dbname)


def allow_ddl(session: Session) -> None:
    session.run(f"drop schema if exists {UPGRADE} cascade")


def is_ddl_blocked(session: Session) -> bool:
    query = "select count(*) = 3 from pg_event_trigger where starts_with(evtname, {}) and evtenabled = 'O'"
    return bool(session.value(query, UPGRADE))


def database_settings(session: Session, name: str) -> dict[str, str]:
    """Return the value of a setting in each database that has its own."""
    query = (
        "select datname, substr(entry, strpos(entry, '=') + 1) from pg_db_role_setting, unnest(setconfig) entry,"
        " pg_database d where d.oid = setdatabase and setrole = 0 and split_part(entry, '=', 1) = {}"
    )
    return dict(session.rows(query, name))


def set_read_only(database: str, value: str | None) -> Composable:
    action = SQL(f"reset {READ_ONLY}") if value is None else SQL(f"set {READ_ONLY} = {{}}").format(value)
    return SQL("alter database {} {}").format(Identifier(database), action)


def is_fenced(server: Server) -> bool:
    return bool(database_settings(server.main, FENCED))


def fence(server: Server) -> None:
    """In one transaction, admit only superusers, and make their sessions read-only by default.

    Everyone may still connect to `postgres`, which pg_rewind and the metrics exporter need.
    """
    if is_fenced(server):
        return
    limits = dict(server.main.rows("select datname, datconnlimit from pg_database"))
    read_only, statements = database_settings(server.main, READ_ONLY), list[Composable]()
    for name in list_databases(server):
        before = json.dumps([limits[name], read_only.get(name)])
        statements += [
            SQL(f"alter database {{}} set {FENCED} = {{}}").format(Identifier(name), before),
            _set_limit(name, limits[name] if name == "postgres" else 0),
            set_read_only(name, "on"),
        ]
    server.main.run(SQL(";").join(statements))


def unfence(server: Server) -> None:
    """Undo `fence`, in one transaction."""
    statements = list[Composable]()
    for name, before in database_settings(server.main, FENCED).items():
        limit, read_only = json.loads(before)
        statements += [
            SQL(f"alter database {{}} reset {FENCED}").format(Identifier(name)),
            _set_limit(name, limit),
            set_read_only(name, read_only),
        ]
    if statements:
        server.main.run(SQL(";").join(statements))


def _set_limit(database: str, limit: int) -> Composable:
    return SQL("alter database {} connection limit {}").format(Identifier(database), limit)


def disconnect_clients(server: Server, databases: Sequence[str]) -> bool:
    """Terminate the present sessions, wait until they are gone, and return whether there were any.

    New sessions are read-only. Those of Patroni and kbpg write no user data. pg_cron's scheduler restarts by itself.
    """
    # The type of another role's session is hidden from ordinary users
    pids = server.main.column(
        "select pid from pg_stat_activity where datname = any({}::name[]) and usesysid is not null"
        " and coalesce(backend_type, 'client backend') ~ '^(client backend|pg_cron)' and application_name <> {}"
        " and not (datname = 'postgres' and application_name ~ '^(Patroni|kbpg|pgBackRest)')",
        list(databases),
        APPLICATION,
    )
    if pids:
        server.main.repeat_until_no_rows(
            "select pg_terminate_backend(pid) from pg_stat_activity where pid = any({}::int[])", pids
        )
    return bool(pids)
