"""Run statements as an object's owner in a superuser's session, because pg_hba.conf admits no other role.

A function can undo SET ROLE, and can leave a SECURITY DEFINER function through a deferred trigger or a held cursor.
ANALYZE evaluates an index as the table's owner in a security-restricted operation, which forbids all of these and
reverts changed settings. So each role gets a temporary table of one row, whose index executes the statement.
"""

from __future__ import annotations

import shlex

from kbpg.on_host.backup.instance import Session
from kbpg.on_host.protocol import AgentError

SETUP = """
set local search_path = pg_catalog, pg_temp;
create temporary sequence kbpg_executions;
create temporary table kbpg_gates (owner regrole primary key, gate regclass);
create function pg_temp.kbpg_execute() returns bigint language plpgsql as $$
begin
  execute current_setting('kbpg.statement');
  return pg_catalog.nextval('pg_temp.kbpg_executions');
end $$;
create function pg_temp.kbpg_indexed(int) returns bigint language plpgsql immutable
  as 'begin return pg_temp.kbpg_execute(); end';
grant usage on pg_temp.kbpg_executions to public;
grant execute on function pg_temp.kbpg_execute, pg_temp.kbpg_indexed to public;

create procedure pg_temp.kbpg_run_as(role regrole, needs text[], statement text) language plpgsql as $$
declare
  analyzed regclass := (select gate from pg_temp.kbpg_gates where owner = role);
  need text[];
  held bool;
  revokes text := '';
  executions bigint;
begin
  if analyzed is null then
    perform set_config('kbpg.statement', '', true);
    execute format('create temporary table kbpg_gate_%s as select 1 as n', role::oid);
    analyzed := format('pg_temp.kbpg_gate_%s', role::oid);
    execute format('create index on %s (pg_temp.kbpg_indexed(n)); alter table %1$s owner to %s', analyzed, role);
    insert into pg_temp.kbpg_gates values (role, analyzed);
  end if;
  -- An owner may lack the privileges to create its object. Each need is a privilege, a kind of object and its name
  if needs is not null then
    foreach need slice 1 in array needs loop
      continue when need[2] = 'schema' and to_regnamespace(need[3]) is null;
      continue when need[2] = 'table' and to_regclass(need[3]) is null;
      -- Revoking a privilege on a table would also revoke it on its columns
      execute format('select has_%s_privilege($1, $2, $3)',
          case need[2] when 'table' then 'any_column' when 'foreign server' then 'server' else need[2] end) into held
        using role::oid, case when need[2] in ('table', 'function') then need[3] else (parse_ident(need[3]))[1] end,
          need[1];
      continue when held;
      execute format('grant %s on %s %s to %s', variadic need || role::text);
      revokes := revokes || format('revoke %s on %s %s from %s;', variadic need || role::text);
    end loop;
  end if;
  executions := nextval('pg_temp.kbpg_executions');
  perform set_config('kbpg.statement', statement, true);
  execute format('analyze %s', analyzed);
  if currval('pg_temp.kbpg_executions') <> executions + 1 then
    raise 'could not run a statement as %', role;
  end if;
  execute revokes;
end $$;
"""
RUN_AS = b"call pg_temp.kbpg_run_as("
TEARDOWN = """
do $$ begin
  execute concat('drop table pg_temp.kbpg_gates', (select string_agg(', ' || gate, '') from pg_temp.kbpg_gates));
end $$;
drop routine pg_temp.kbpg_indexed, pg_temp.kbpg_execute, pg_temp.kbpg_run_as;
drop sequence pg_temp.kbpg_executions;
"""
# Of the relations in `selected`, those in a hierarchy with several owners, which only a superuser can assemble
SHARED_HIERARCHIES = """
link as (
  select inhrelid, inhparent, child.relowner <> parent.relowner as mixed
  from pg_inherits join selected child on child.oid = inhrelid join selected parent on parent.oid = inhparent),
shared (id) as (
  select inhrelid from link where mixed
  union select other from shared
   join (select inhrelid, inhparent from link union all select inhparent, inhrelid from link) pair (id, other)
     using (id))
"""
# The objects that use a function whose `author` is no superuser
CALLING_OBJECTS = """
used (class, id, user_class, user_id) as (
  select refclassid, refobjid, classid, objid from pg_depend
  union all select tableoid, oid, 'pg_type'::regclass, contypid from pg_constraint where contypid <> 0
  union all select tableoid, oid, 'pg_class'::regclass, conrelid from pg_constraint where contype = 'c'
  union all select 'pg_class'::regclass, indexrelid, 'pg_class'::regclass, indrelid from pg_index
  union all select 'pg_class'::regclass, inhrelid, 'pg_class'::regclass, inhparent from pg_inherits
  union all select 'pg_class'::regclass, typrelid, tableoid, oid from pg_type where typrelid <> 0
  union all select tableoid, oid, 'pg_class'::regclass, ev_class from pg_rewrite where rulename = '_RETURN'
  union all select pg_attrdef.tableoid, oid, 'pg_class'::regclass, adrelid
    from pg_attrdef join pg_attribute on (attrelid, attnum) = (adrelid, adnum) where attgenerated <> ''),
calling (class, id, author) as (
  select pg_proc.tableoid, pg_proc.oid, proowner from pg_proc join pg_roles on pg_roles.oid = proowner
  where not rolsuper
  union select user_class, user_id, author from calling join used using (class, id))
"""
_SUPERUSERS_TABLES_WITH_CODE = f"""
with recursive selected as (select * from pg_class where oid = any(%s::oid[])), {SHARED_HIERARCHIES},
{CALLING_OBJECTS}
select selected.oid::regclass::text, min(author)::regrole::text
from calling join selected on class = 'pg_class'::regclass and id = selected.oid
 join pg_roles on pg_roles.oid = relowner
where relkind in ('r', 'p', 'm') and (rolsuper or id in (table shared)) group by 1 order by 1
"""  # noqa: S608


def run_as(session: Session, role: str, statement: str) -> None:
    """Run a statement in a transaction of the copy that has run `SETUP`. It may name objects in any schema."""
    query = "select array_agg(array['usage', 'schema', quote_ident(nspname)]) from pg_namespace"
    (needs,) = session.execute(query).fetchall()[0]
    session.execute("call pg_temp.kbpg_run_as(%s::regrole, %s::text[], %s::text)", [role, needs, statement])


def require_unprivileged_owners(copy: Session, relations: list[int]) -> None:
    """Raise `AgentError` if only a superuser could load a relation that calls another role's function."""
    if found := copy.execute(_SUPERUSERS_TABLES_WITH_CODE, [relations]).fetchall():
        table, author = found[0]
        remedy = "; ".join(f"alter table {name} owner to {role}" for name, role in found)
        raise AgentError(
            f"loading {table} would run a function of {author} as a superuser, because a superuser owns it or its "
            f"hierarchy has several owners; to change the owner in the copy, add --show {shlex.quote(remedy)}"
        )
