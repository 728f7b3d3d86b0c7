"""Partial restores: load one table, schema or database of a copy into the live cluster, under a new name."""

from __future__ import annotations

import re
import signal
import subprocess
import tempfile
from collections.abc import Sequence
from contextlib import suppress

from kbpg.agent.protocol import AgentError
from kbpg.backup.agent import cluster
from kbpg.backup.agent.instance import (
    Instance,
    dump_environment,
    first_error,
    psql,
    psql_environment,
    quote_ident,
    quote_literal,
)
from kbpg.backup.agent.messages import Loaded, Selection

_MOVE_TABLE = """
declare each record;
begin
  -- The table's owner can read it there and move it back
  execute format('create schema %I authorization %I', {target},
    (select pg_get_userbyid(relowner) from pg_class where oid = {table}::regclass));
  for each in
    with recursive family as (
      select {table}::regclass::oid as id
      union all select inhrelid from pg_inherits join family on inhparent = id)
    select id::regclass::text as name from family
  loop
    execute format('alter table %s set schema %I', each.name, {target});
  end loop;
end
"""
_MOVE_SCHEMA = """
declare each record;
begin
  execute format('alter schema %I rename to %I', {schema}, {target});
  -- Extensions stay where the live cluster has them. The copy is disposable, so even fixed ones are moved
  execute format('create schema %I', {schema});
  update pg_extension set extrelocatable = true where extnamespace = {target}::regnamespace;
  for each in select extname from pg_extension where extnamespace = {target}::regnamespace
  loop
    execute format('alter extension %I set schema %I', each.extname, {schema});
  end loop;
end
"""
# Drop references to objects outside the schema: they would fail, or change live tables
_ISOLATE = """
declare each record;
begin
  -- A partition cannot be detached while a foreign key refers to it
  for each in
    select conrelid::regclass::text as name, conname from pg_constraint
     join pg_class referred on referred.oid = confrelid
    where contype = 'f' and connamespace <> {target}::regnamespace and conparentid = 0 and relkind = 'p'
  loop
    execute format('alter table %s drop constraint %I', each.name, each.conname);
  end loop;
  for each in
    select child.oid::regclass::text as name, parent.oid::regclass::text as parent, child.relispartition
     from pg_inherits join pg_class child on child.oid = inhrelid join pg_class parent on parent.oid = inhparent
    where child.relnamespace = {target}::regnamespace and parent.relnamespace <> {target}::regnamespace
      and parent.relkind not in ('i', 'I')
  loop
    if each.relispartition then
      execute format('alter table %s detach partition %s', each.parent, each.name);
    else
      execute format('alter table %s no inherit %s', each.name, each.parent);
    end if;
  end loop;
  for each in
    select conrelid::regclass::text as name, conname from pg_constraint
     join pg_class referred on referred.oid = confrelid
    where contype = 'f' and connamespace = {target}::regnamespace and conparentid = 0
      and referred.relnamespace <> {target}::regnamespace
  loop
    execute format('alter table %s drop constraint %I', each.name, each.conname);
  end loop;
  for each in
    select tgrelid::regclass::text as name, tgname from pg_trigger
     join pg_class on pg_class.oid = tgrelid join pg_proc on pg_proc.oid = tgfoid
    where relnamespace = {target}::regnamespace and not tgisinternal and tgparentid = 0
      and pronamespace not in ({target}::regnamespace, 'pg_catalog'::regnamespace)
  loop
    execute format('drop trigger %I on %s', each.tgname, each.name);
  end loop;
  for each in
    select distinct ev_class::regclass::text as name, rulename from pg_rewrite
     join pg_class on pg_class.oid = ev_class
     join pg_depend on classid = 'pg_rewrite'::regclass and objid = pg_rewrite.oid
    where relnamespace = {target}::regnamespace and rulename <> '_RETURN'
      and refclassid in ('pg_class'::regclass, 'pg_proc'::regclass)
      and (pg_identify_object(refclassid, refobjid, 0)).schema not in ({target}, 'pg_catalog')
  loop
    execute format('drop rule %I on %s', each.rulename, each.name);
  end loop;
end
"""
# pg_dump emits these only together with the database's content
_PRIVILEGES = """
select format('comment on database %I is %L;', datname, shobj_description(oid, 'pg_database'))
from pg_database where datname = {target}
union all select format('revoke all on database %I from public;', datname)
from pg_database where datname = {target} and datacl is not null
union all select format('grant %s on database %I to %s%s;', privilege_type, datname,
  case grantee when 0 then 'public' else grantee::regrole::text end,
  case when is_grantable then ' with grant option' end)
from pg_database, aclexplode(datacl) where datname = {target}
"""
# A subscriber stops at a table that it does not have, and the primary keeps all WAL for it meanwhile
_PUBLISHING = """
select pubname from pg_publication where puballtables
  and exists (select from pg_replication_slots where database = current_database()) limit 1
"""
_ROLES = """
select distinct refobjid::regrole from pg_shdepend join pg_database on pg_database.oid = dbid
where datname = current_database() and refclassid = 'pg_authid'::regclass
"""


def _execute_on_primary(primary: str, database: str, statements: str) -> str:
    return psql(cluster.node_conninfo(primary, database), statements, cluster.libpq_environment())


def check_selection_can_be_loaded(copy: Instance, selection: Selection, primary: str) -> None:
    """Raise `AgentError` if the live cluster cannot take the selection. Changes nothing."""
    database = selection.database
    if not selection.part:
        for role in copy.query_column(_ROLES, database):
            _execute_on_primary(primary, "postgres", f"select {quote_literal(role)}::regrole")
    elif publication := _execute_on_primary(primary, database, _PUBLISHING):
        raise AgentError(
            f"the publication {publication} is for all tables, and its subscribers would stop at a table that they "
            f"lack; use --database {database} alone, which restores into a new database"
        )


def rename_selection_in_copy(copy: Instance, selection: Selection) -> None:
    """Give the selection its new name in the copy. If it does not exist, the copy is unchanged."""
    database, part, target = (
        selection.database,
        quote_literal(selection.part),
        quote_literal(selection.target),
    )
    if not selection.part:
        statement = f"alter database {quote_ident(database)} rename to {quote_ident(selection.target)}"
        copy.execute(statement, "template1" if database == "postgres" else "postgres")
        return
    blocks = (_MOVE_TABLE if "." in selection.part else _MOVE_SCHEMA, _ISOLATE)
    statements = (
        f"do {quote_literal(each.format(target=target, table=part, schema=part))};" for each in blocks
    )
    copy.execute(f"begin; {' '.join(statements)} commit;", database)


def load_selection_into_primary(copy: Instance, selection: Selection, primary: str) -> Loaded:
    """Load the renamed selection into the primary, completely or not at all; return the tables and rows loaded."""
    target = selection.target
    if selection.part:
        dump = [
            "pg_dump",
            "--no-privileges",
            f"--schema={quote_ident(target)}",
            copy.conninfo(selection.database),
        ]
        return _pipe_dump_into_primary(dump, primary, selection.database, new_name=target)
    name = f"{quote_literal(target)}::name"
    if _execute_on_primary(primary, "postgres", f"select 1 from pg_database where datname = {name}"):  # noqa: S608
        raise AgentError(f"there is a database {target} already; if an interrupted restore left it, drop it")
    # These options leave only CREATE DATABASE and its settings
    argv = ["pg_dump", "--create", "--schema-only", "--section=data", copy.conninfo(target)]
    definition = subprocess.run(argv, env=dump_environment(), capture_output=True, text=True, check=False)
    if definition.returncode:
        raise AgentError(first_error(definition.stderr))
    try:
        _execute_on_primary(
            primary, "postgres", definition.stdout + copy.execute(_PRIVILEGES.format(target=name), target)
        )
        # Dropping a restored subscription would drop the live one's slot
        return _pipe_dump_into_primary(
            ["pg_dump", "--no-subscriptions", copy.conninfo(target)], primary, target, new_name=target
        )
    except AgentError:
        with suppress(AgentError):
            _execute_on_primary(
                primary, "postgres", f"drop database if exists {quote_ident(target)} with (force)"
            )
        raise


def _pipe_dump_into_primary(dump: Sequence[str], primary: str, database: str, new_name: str) -> Loaded:
    """Pipe a dump into the primary in one transaction.

    psql cannot tell a truncated dump from a complete one, so COMMIT is sent only after pg_dump has succeeded.
    """
    argv = ["psql", "-XAt", "-v", "ON_ERROR_STOP=1", "-d", cluster.node_conninfo(primary, database)]
    with tempfile.TemporaryFile() as output:
        with subprocess.Popen(
            [*argv, "-c", "begin", "-f", "-"],
            env={**cluster.libpq_environment(), **psql_environment()},
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=output,
        ) as target:
            source = subprocess.run(
                dump, env=dump_environment(), stdout=target.stdin, stderr=subprocess.PIPE, check=False
            )
            target.communicate(b"" if source.returncode else b"commit;\n")
        output.seek(0)
        printed = output.read().decode(errors="replace")
    if source.returncode not in (0, -signal.SIGPIPE):  # with SIGPIPE, psql exited first and has the reason
        raise AgentError(first_error(source.stderr.decode(errors="replace")))
    if source.returncode or target.returncode:
        raise AgentError(first_error(printed[max(printed.find("psql:"), 0) :]))
    counts = re.findall(r"^COPY (\d+)$", printed, re.MULTILINE)
    return Loaded(new_name, tables=len(counts), rows=sum(map(int, counts)))
