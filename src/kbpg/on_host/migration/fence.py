"""Close a cluster to writes and open it again.

This is stored in the catalogs, so it also holds after a failover, a restart or a restore.
"""

from __future__ import annotations

import json
from collections.abc import Sequence

from psycopg.sql import SQL, Composable, Identifier

from kbpg.on_host.migration import FENCED
from kbpg.on_host.migration.catalog import list_databases
from kbpg.on_host.migration.server import APPLICATION, Server, SqlConnection

READ_ONLY = "default_transaction_read_only"
REWIND_ROLE = "rewind_user"


def database_settings(session: SqlConnection, name: str) -> dict[str, str]:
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
    read_only = database_settings(server.main, READ_ONLY)
    statements = list[Composable]()
    for name in list_databases(server):
        before = json.dumps([limits[name], read_only.get(name)])
        statements += [
            SQL(f"alter database {{}} set {FENCED} = {{}}").format(Identifier(name), before),
            _set_limit(name, limits[name] if name == "postgres" else 0),
            set_read_only(name, "on"),
        ]
    server.main.run(SQL(";").join(statements + _alter_rewind_role(server, f"set {READ_ONLY} = off")))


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
        server.main.run(SQL(";").join(statements + _alter_rewind_role(server, f"reset {READ_ONLY}")))


def _alter_rewind_role(server: Server, action: str) -> list[Composable]:
    """Patroni connects with target_session_attrs=read-write to rewind a former primary."""
    exists = server.main.value("select to_regrole({})", REWIND_ROLE)
    return [SQL(f"alter role {REWIND_ROLE} in database postgres {action}")] if exists else []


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
        " and (application_name <> 'pg_cron scheduler' or current_setting('is_superuser')::bool)"
        " and not (datname = 'postgres' and application_name ~ '^(Patroni|kbpg|pgBackRest)')",
        list(databases),
        APPLICATION,
    )
    if pids:
        server.main.repeat_until_no_rows(
            "select pg_terminate_backend(pid) from pg_stat_activity where pid = any({}::int[])", pids
        )
    return bool(pids)
