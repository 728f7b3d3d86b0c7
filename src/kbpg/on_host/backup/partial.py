"""Partial restores: load one table, schema or database of a copy into the live cluster, under a new name."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import IO, cast

from kbpg.on_host.backup import cluster, dependencies, host, large_objects, owners, put_back
from kbpg.on_host.backup.dependencies import PG_CLASS, Address
from kbpg.on_host.backup.dump_filter import DumpFilter
from kbpg.on_host.backup.instance import (
    Instance,
    Session,
    dump_environment,
    first_error,
    open_session,
    psql,
    psql_environment,
    quote_ident,
    quote_literal,
)
from kbpg.on_host.backup.messages import Loaded, Selection
from kbpg.on_host.protocol import AgentError

_REPORT_FILE = "partial-restore.json"
"""In the copy: the fields of `Loaded` that are known before the load, which may be repeated."""
_FAILED_FUNCTION = re.compile(r'SQL function (?!pg_temp|kbpg_)("[^"]+"|[^(]+)')
"""In an error's context, where PL/pgSQL functions have their arguments."""
_FAMILY = """
with recursive family as (
  select {table}::regclass::oid as id union select inhrelid from pg_inherits join family on inhparent = id)
select id from family
"""
# Their owner would detach a selected partition
_SUPERUSERS_PARENTS = """
select inhparent from pg_inherits join pg_class on pg_class.oid = inhparent join pg_roles on pg_roles.oid = relowner
where inhrelid = any(%s::oid[]) and relkind = 'p' and rolsuper
"""
_MOVE_TABLE = """
declare each record;
begin
  -- The table's owner can read it there
  execute format('create schema %I authorization %I', {target},
    (select pg_get_userbyid(relowner) from pg_class where oid = {table}::regclass));
  for each in select id::regclass::text as name from ({family}) family
  loop
    execute format('alter table %s set schema %I', each.name, {target});
  end loop;
end
"""
# pg_dump has no rows for a materialized view, only a REFRESH. So in the disposable copy, it becomes a table
_MATERIALIZED_VIEW_TO_TABLE = """
with changed as (
  update pg_class set relkind = 'r', relhasrules = false, relispopulated = true
  where oid = %s and relkind = 'm' returning oid),
rule as (delete from pg_rewrite where ev_class in (table changed) returning tableoid, oid)
delete from pg_depend where (classid, objid) in (table rule)
"""
_REFRESHED_BY_LOAD = """
select format('the rows of materialized view %%I, which was refreshed instead; --table restores them', relname)
from pg_class where relnamespace = quote_ident(%s)::regnamespace and relkind = 'm' and relispopulated order by 1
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
# Drop references to objects outside the schema: they would fail, or change live tables.
# Each query returns a statement, and the role that must run it.
_ISOLATE = (
    # A partition cannot be detached while a foreign key refers to it
    """
select format('alter table %s drop constraint %I', conrelid::regclass, conname), null
from pg_constraint join pg_class referred on referred.oid = confrelid
where contype = 'f' and connamespace <> {target}::regnamespace and conparentid = 0 and relkind = 'p'
""",
    # Detaching evaluates constants in the partition key
    """
select format(case when child.relispartition then 'alter table %s detach partition %s'
    else 'alter table %2$s no inherit %1$s' end, inhparent::regclass, inhrelid::regclass),
  case when child.relispartition then parent.relowner::regrole::text end
from pg_inherits join pg_class child on child.oid = inhrelid join pg_class parent on parent.oid = inhparent
where child.relnamespace = {target}::regnamespace and parent.relnamespace <> {target}::regnamespace
  and parent.relkind not in ('i', 'I')
""",
    """
select format('alter table %s drop constraint %I', conrelid::regclass, conname), null
from pg_constraint join pg_class referred on referred.oid = confrelid
where contype = 'f' and connamespace = {target}::regnamespace and conparentid = 0
  and referred.relnamespace <> {target}::regnamespace
""",
    """
select format('drop trigger %I on %s', tgname, tgrelid::regclass), null
from pg_trigger join pg_class on pg_class.oid = tgrelid join pg_proc on pg_proc.oid = tgfoid
where relnamespace = {target}::regnamespace and not tgisinternal and tgparentid = 0
  and pronamespace not in ({target}::regnamespace, 'pg_catalog'::regnamespace)
""",
    """
select distinct format('drop rule %I on %s', rulename, ev_class::regclass), null
from pg_rewrite join pg_class on pg_class.oid = ev_class
 join pg_depend on classid = 'pg_rewrite'::regclass and objid = pg_rewrite.oid
where relnamespace = {target}::regnamespace and rulename <> '_RETURN'
  and refclassid in ('pg_class'::regclass, 'pg_proc'::regclass)
  and (pg_identify_object(refclassid, refobjid, 0)).schema not in ({target}, 'pg_catalog')
""",
)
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


@contextmanager
def _sessions(copy: Instance, primary: str, database: str) -> Iterator[tuple[Session, Session]]:
    with (
        open_session(copy.conninfo(database), {}) as source,
        open_session(cluster.node_conninfo(primary, database), cluster.libpq_environment()) as live,
    ):
        yield source, live


def _selected_relations(source: Session, part: str) -> list[int]:
    if "." in part:
        rows = source.execute(_FAMILY.format(table="%s"), [part])
    else:
        schemas = "select oid from pg_namespace where %s::name in ('', nspname)"
        rows = source.execute(f"select oid from pg_class where relnamespace in ({schemas})", [part])  # noqa: S608
    selected = [oid for (oid,) in rows]
    return selected + [oid for (oid,) in source.execute(_SUPERUSERS_PARENTS, [selected])]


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
    with open_session(copy.conninfo(database), {}) as source:
        owners.require_unprivileged_owners(source, _selected_relations(source, selection.part))


def rename_selection_in_copy(copy: Instance, selection: Selection, primary: str) -> None:
    """Give the selection its new name in the copy. After an `AgentError`, the copy is unchanged."""
    database = selection.database
    target = selection.target
    if not selection.part:
        statement = f"alter database {quote_ident(database)} rename to {quote_ident(target)}"
        copy.execute(statement, "template1" if database == "postgres" else "postgres")
        return
    with _sessions(copy, primary, database) as (source, live):
        root = _find_root(source, selection.part)
        # A trial shows what will be loaded. The rest is planned under the original names
        with source.transaction(force_rollback=True):
            _rename(source, live, selection, root)
            renamed = put_back.RenamedSchema.read(source, target)
        plan = _plan_put_back(copy, source, selection, put_back.Planner(source, live, root, renamed))
        with source.transaction():
            added = _rename(source, live, selection, root)
            report = {
                "dependencies": added,
                "missing": plan.missing + [text for (text,) in source.execute(_REFRESHED_BY_LOAD, [target])],
                "put_back": [statement.strip().decode("latin-1") for statement in plan.statements],
                "refreshed": plan.refreshed,
            }
            host.write_durably(copy.path / _REPORT_FILE, json.dumps(report).encode())


def _find_root(source: Session, part: str) -> Address:
    if "." in part:
        return PG_CLASS, source.execute("select %s::regclass::oid", [part]).fetchall()[0][0]
    return dependencies.schema_address(source, part)


def _rename(source: Session, live: Session, selection: Selection, root: Address) -> list[str]:
    """Return the dependencies that were added to the selection."""
    target = quote_literal(selection.target)
    part = quote_literal(selection.part)
    block = _MOVE_TABLE if "." in selection.part else _MOVE_SCHEMA
    move = block.format(target=target, table=part, schema=part, family=_FAMILY.format(table=part))
    source.execute(f"do {quote_literal(move)}")
    if root[0] == PG_CLASS:
        source.execute(_MATERIALIZED_VIEW_TO_TABLE, [root[1]])
    source.execute(owners.SETUP)
    for query in _ISOLATE:
        for statement, role in source.execute(query.format(target=target)):
            if role:
                owners.run_as(source, role, statement)
            else:
                source.execute(statement)
    return dependencies.move_into_schema(source, live, selection.target)


def _plan_put_back(
    copy: Instance, source: Session, selection: Selection, planner: put_back.Planner
) -> put_back.PutBack:
    if not planner.was_dropped():
        return planner.without_statements()
    # Unlike --schema-only, these sections include REFRESH MATERIALIZED VIEW
    options = ["--verbose", "--section=pre-data", "--section=post-data", "--no-blobs", "--no-subscriptions"]
    argv = ["pg_dump", *options, copy.conninfo(selection.database)]
    dump = subprocess.run(argv, env=dump_environment(), capture_output=True, check=False)
    if dump.returncode:  # such as for more tables than the lock table holds; the rows matter more
        error = first_error(dump.stderr.decode(errors="replace").partition("pg_dump: error: ")[2])
        missing = planner.without_statements().missing
        return put_back.PutBack(
            [*missing, f"the transaction that puts it back, because pg_dump failed: {error}"]
        )
    return planner.plan(dump.stdout, DumpFilter(source, "", _original_schema(source, selection.part)))


def load_selection_into_primary(copy: Instance, selection: Selection, primary: str) -> Loaded:
    """Load the renamed selection into the primary. A failure leaves nothing but some of a table's large objects."""
    target = selection.target
    if selection.part:
        file = copy.path / _REPORT_FILE
        report = json.loads(file.read_bytes()) if file.exists() else {}  # an older agent wrote none
        loaded = _load(copy, primary, selection.database, target, selection.part)
        missing = loaded.missing + report.get("missing", [])
        return replace(loaded, **{**report, "missing": missing})
    name = f"{quote_literal(target)}::name"
    if _execute_on_primary(primary, "postgres", f"select 1 from pg_database where datname = {name}"):  # noqa: S608
        raise AgentError(f"there is a database {target} already; if an interrupted restore left it, drop it")
    # These options leave only CREATE DATABASE and its settings
    argv = ["pg_dump", "--create", "--schema-only", "--section=data", "--no-blobs", copy.conninfo(target)]
    definition = subprocess.run(
        argv, env=dump_environment(), capture_output=True, errors="surrogateescape", check=False
    )
    if definition.returncode:
        raise AgentError(first_error(definition.stderr))
    try:
        privileges = copy.execute(_PRIVILEGES.format(target=name), target)
        _execute_on_primary(primary, "postgres", f"{definition.stdout}reset client_encoding;\n{privileges}")
        return _load(copy, primary, target, schema="", part="")
    except AgentError:
        with suppress(AgentError):
            _execute_on_primary(
                primary, "postgres", f"drop database if exists {quote_ident(target)} with (force)"
            )
        raise


def _load(copy: Instance, primary: str, database: str, schema: str, part: str) -> Loaded:
    """Load a schema, or with "" all. Large objects come first, so that no row is restored without its contents."""
    with _sessions(copy, primary, database) as (source, live):
        dump_filter = DumpFilter(source, schema, _original_schema(source, part))
        objects = large_objects.restore(source, live, schema)
    # Dropping a restored subscription would drop the live one's slot
    options = ["--no-privileges", f"--schema={quote_ident(schema)}"] if schema else ["--no-subscriptions"]
    dump = ["pg_dump", "--verbose", "--no-blobs", *options, copy.conninfo(database)]
    rows = _pipe_dump(dump, dump_filter, cluster.node_conninfo(primary, database))
    return Loaded(
        schema or database, dump_filter.tables, rows, objects.restored, missing=objects.describe_missing()
    )


def _original_schema(source: Session, part: str) -> str:
    """Return the quoted name, or "" for a whole database."""
    if "." not in part:
        return quote_ident(part) if part else ""
    (names,) = source.execute("select parse_ident(%s)", [part]).fetchall()[0]
    return quote_ident(names[0])


def _pipe_dump(dump: list[str], dump_filter: DumpFilter, conninfo: str) -> int:
    """Load a dump in one transaction, and return the number of rows.

    psql cannot tell a truncated dump from a complete one, so COMMIT is sent only after pg_dump has succeeded.
    """
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as dump_log:
        with (
            suppress(BrokenPipeError),
            subprocess.Popen(
                ["psql", "-XAt", "-v", "ON_ERROR_STOP=1", "-d", conninfo, "-c", "begin", "-f", "-"],
                env={**cluster.libpq_environment(), **psql_environment()},
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
            ) as target,
            subprocess.Popen(dump, env=dump_environment(), stdout=subprocess.PIPE, stderr=dump_log) as source,
        ):
            script = cast("IO[bytes]", target.stdin)
            script.writelines(dump_filter.rewrite(cast("IO[bytes]", source.stdout)))
            if source.wait() == 0:
                script.write(b"commit;\n")
        printed = _read(output)
        # With SIGPIPE, psql exited first and has the reason
        if source.returncode not in (0, -signal.SIGPIPE):
            raise AgentError(first_error(_read(dump_log).partition("pg_dump: error: ")[2]))
    if source.returncode or target.returncode or not printed.endswith("COMMIT\n"):
        raise AgentError(_explain_load_error(printed[max(printed.find("psql:"), 0) :]))
    return sum(map(int, re.findall(r"^COPY (\d+)$", printed, re.MULTILINE)))


def _explain_load_error(output: str) -> str:
    error = first_error(output)
    function = _FAILED_FUNCTION.search(output)
    if not function or "does not exist" not in error:
        return error
    return (
        f"{error}, in function {function[1]}. If it was dropped, use --database alone. If the function names it "
        "without its schema, run ALTER FUNCTION … SET search_path = … in the live database; then run kbpg restore "
        "discard, and repeat the restore with the same statement in --show"
    )


def _read(file: IO[bytes]) -> str:
    file.seek(0)
    return file.read().decode(errors="replace")
