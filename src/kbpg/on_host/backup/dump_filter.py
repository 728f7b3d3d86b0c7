"""Rewrite the script of `pg_dump --verbose`, so that whatever may evaluate an expression runs as its owner.

That includes definitions: PostgreSQL folds constants in them, and checks literals against their domains.
The script is in the database's encoding, so it is handled as bytes.
"""

# ruff: noqa: S608 (the queries are composed of constants)

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

from kbpg.on_host.backup import owners
from kbpg.on_host.backup.dependencies import Address
from kbpg.on_host.backup.dump_entries import HEADER, join_quoted_lines
from kbpg.on_host.backup.instance import Session
from kbpg.on_host.protocol import AgentError

BATCH_BYTES = 32 << 20
"""How much of a table's data waits in a temporary table, until its owner inserts it."""
_END_OF_ROWS = b"\\.\n"
_ATTACH = re.compile(rb'ALTER (?:TABLE ONLY|INDEX) ((?:"[^"]*"|[^" ])+) ATTACH PARTITION ')

# An enum's hash differs between databases, so pg_dump sends such a partition's rows through its root
_IS_REROUTED = """exists (
  select from pg_partition_ancestors(loaded.oid) join pg_partitioned_table on partrelid = relid
   join pg_opclass on pg_opclass.oid = any(partclass) where partstrat = 'h' and opcname = 'enum_ops')"""
# Whether COPY into the table `loaded` evaluates nothing
_IS_PLAIN = f"""
loaded.relkind = 'r' and loaded.relchecks = 0 and not {_IS_REROUTED}
and not exists (
  select from pg_attribute join pg_type own on own.oid = atttypid
   left join pg_type element on element.oid = own.typelem
  where attrelid = loaded.oid and (attgenerated <> ''
    or own.typnamespace <> 'pg_catalog'::regnamespace and coalesce(element.typtype, own.typtype) not in ('b', 'e')))
and not exists (
  select from pg_partition_ancestors(loaded.oid) join pg_partitioned_table on partrelid = relid
  where partexprs is not null)
"""
# An owner's function may have changed its other tables during the load
_SETUP = f"""{owners.SETUP}
create procedure pg_temp.kbpg_require_plain(target regclass, width int) language plpgsql as $$
begin
  perform from pg_class loaded
  where oid = target and relnatts = width and not relhasindex and not relhastriggers and {_IS_PLAIN};
  if not found then
    raise 'the definition of % changed while it was being restored', target;
  end if;
end $$;
""".encode()
_SELECTED = """
dumped as (
  select oid from pg_namespace where nspname = coalesce(nullif(current_setting('kbpg.schema'), ''), nspname)),
selected as (select tableoid, * from pg_class where relnamespace in (table dumped))
"""
_SEARCH_PATH_SETTING = """
select substr(entry, 13) from pg_db_role_setting, unnest(setconfig) entry
where starts_with(entry, 'search_path=') and entry <> 'search_path=' and setrole in (0, pg_roles.oid)
  and setdatabase in (0, (select oid from pg_database where datname = current_database()))
order by setrole desc, setdatabase desc limit 1
"""
# A function may name objects without their schema. So the owner, `pg_roles`, gets its usual search path, preceded by
# the object's schema and the one that this replaces. The superuser's stays as it is.
_SET_SEARCH_PATH = f"""
format('select set_config(''search_path'', %L, true);', concat_ws(', ', 'pg_catalog', {{schema}}::regnamespace,
  nullif(current_setting('kbpg.origin'), ''), coalesce(({_SEARCH_PATH_SETTING}), '"$user", public'), 'pg_temp'))
"""

# --- Definitions ---
# A relation and what belongs to it, which is all created as the relation's owner.
# `stored` is the table or index that the part creates, and that may need a tablespace.
_RELATION_PARTS = """
part (class, id, relation, stored) as (
  select tableoid, oid, oid, oid from selected where relkind not in ('S', 'c', 't')
  union all select tableoid, oid, adrelid, 0 from pg_attrdef
  union all select tableoid, oid, conrelid, case contype when 'f' then 0 else conindid end from pg_constraint
  union all select tableoid, oid, tgrelid, 0 from pg_trigger where not tgisinternal
  union all select tableoid, oid, ev_class, 0 from pg_rewrite
  union all select tableoid, oid, polrelid, 0 from pg_policy
  union all select tableoid, oid, stxrelid, 0 from pg_statistic_ext)
"""
# The objects whose definition may evaluate an expression: those parts, domains and their constraints, aggregates,
# and functions with a parsed body or defaults. Only a superuser can create a function in an untrusted language.
_EVALUATING_OBJECTS = """
object (class, id, owner, schema, stored) as (
  select class, id, relowner, relnamespace, stored from part join selected on oid = relation
  where relation not in (table shared)
  union all select tableoid, oid, typowner, typnamespace, 0 from pg_type where typtype = 'd'
  union all select pg_constraint.tableoid, pg_constraint.oid, typowner, typnamespace, 0
    from pg_constraint join pg_type on pg_type.oid = contypid
  union all select tableoid, oid, proowner, pronamespace, 0 from pg_proc
    where prokind = 'a' or prosqlbody is not null
      or proargdefaults is not null and prolang in (select oid from pg_language where lanpltrusted))
"""
# What the `object` refers to, itself or through a part that its definition may include, such as a column's default
_USED_OBJECTS = """
used as (
  select refclassid, refobjid, found.* from (
    select class, id
    union select classid, objid from pg_depend where (refclassid, refobjid) = (class, id) and deptype <> 'n'
  ) inline (classid, objid) join pg_depend using (classid, objid),
    pg_identify_object(refclassid, refobjid, 0) found)
"""
# The privileges that creating the `object` requires. Its owner may never have had them, or get them only at the end
# of the dump, so `kbpg_run_as` grants the missing ones for that statement.
_REQUIRED_PRIVILEGES = """
-- To create the object in its schema, and to name the objects that it uses
select array[unnest(array['usage', 'create']), 'schema', object.schema::regnamespace::text]
union select array['usage', 'schema', used.schema] from used where used.schema is not null
-- Extended statistics may be in another schema than their table
union select array['create', 'schema', stxnamespace::regnamespace::text] from pg_statistic_ext
  where (tableoid, oid) = (class, id)
-- CREATE FOREIGN TABLE checks the server, and CREATE TRIGGER the function
union select array['usage', 'foreign server', identity] from used where type = 'server'
union select array['execute', 'function', identity] from used
  where type = 'function' and class = 'pg_trigger'::regclass
-- A foreign key also references each partition of its target
union select array['references', 'table', coalesce(relid, confrelid::regclass)::text]
  from pg_constraint left join pg_partition_tree(confrelid) on true
  where (pg_constraint.tableoid, oid) = (class, id) and contype = 'f'
-- Without this, a foreign key is validated row by row
union select array['select', 'table', confrelid::regclass::text] from pg_constraint
  where (tableoid, oid) = (class, id) and contype = 'f' and has_table_privilege(owner, confrelid, 'select')
-- For a table or an index outside the default tablespace
union select array['create', 'tablespace', quote_ident(spcname)]
  from pg_class join pg_tablespace on pg_tablespace.oid = reltablespace where pg_class.oid = stored
"""
# The start of the call that runs the `object`'s definition as its owner. `DumpFilter` appends the definition.
_CALL_AS_OWNER = f"""
with {_USED_OBJECTS}
select format('call pg_temp.kbpg_run_as(%L::regrole, %L::text[], %L::text || ', owner::regrole,
  array({_REQUIRED_PRIVILEGES}),
  case when exists (select from used where type in ('function', 'operator'))
    then {_SET_SEARCH_PATH.format(schema="object.schema")} else '' end)
"""
# For each object of a role that is no superuser: its entry in the dump, its name if it is a relation, and the call
_CALLS = f"""
with recursive {_SELECTED}, {owners.SHARED_HIERARCHIES}, {_RELATION_PARTS}, {_EVALUATING_OBJECTS}
select format('class %s OID %s', class, id), case when class = 'pg_class'::regclass then id::regclass::text end,
  ({_CALL_AS_OWNER})
from object join pg_roles on pg_roles.oid = owner where not rolsuper and object.schema in (table dumped)
"""
# The relations and parts that have no such call, although they use a function of a role that is no superuser
_SUPERUSERS_OBJECTS_WITH_CODE = f"""
with recursive selected as (select tableoid, * from pg_class), {owners.SHARED_HIERARCHIES}, {_RELATION_PARTS},
{owners.CALLING_OBJECTS}
select class, id from calling join part using (class, id) join selected on oid = relation
 join pg_roles on pg_roles.oid = relowner
where rolsuper or relation in (table shared)
"""

# --- Rows ---
# The columns that the dump has for the table `loaded`. They are staged as text, because a cast may check a domain.
_COPIED_COLUMNS = """
select count(*) as width, string_agg(quote_ident(attname), ', ' order by n) as names,
  string_agg(format('c%s::%s', n, format_type(atttypid, atttypmod)), ', ' order by n) as casts,
  array_agg(distinct typnamespace) as schemas
from (select *, row_number() over (order by attnum) - 1 as n from pg_attribute
  where attrelid = loaded.oid and attnum > 0 and not attisdropped and attgenerated = '') copied
 join pg_type on pg_type.oid = atttypid
"""
# The call that moves the staged rows into `target` as its owner, who must be able to name the table and its types
_INSERT_AS_OWNER = f"""
format('call pg_temp.kbpg_run_as(%L::regrole, %L::text[], %L::text);', target.relowner::regrole,
  array(select array['usage', 'schema', unnest(schemas || target.relnamespace)::regnamespace::text]),
  {_SET_SEARCH_PATH.format(schema="target.relnamespace")} ||
  format('insert into %s %s overriding system value select %s from pg_temp.kbpg_rows_%s',
    target.oid::regclass, '(' || names || ')', casts, width))
"""
# For each table of a role that is no superuser, unless an extension creates it: its entry in the dump, and the fields
# of its `_TableLoad`
_TABLES = f"""
with {_SELECTED}
select format('class 0 OID %s', loaded.oid), case when not ({_IS_PLAIN}) then width::text end,
  case when {_IS_PLAIN} then format('call pg_temp.kbpg_require_plain(%L::regclass, %s);', loaded.oid::regclass, width)
  else {_INSERT_AS_OWNER} end
from selected loaded join pg_roles on pg_roles.oid = relowner
 join pg_class target on target.oid = case when {_IS_REROUTED} then pg_partition_root(loaded.oid) else loaded.oid end,
lateral ({_COPIED_COLUMNS}) columns
where loaded.relkind = 'r' and not rolsuper
  and not exists (select from pg_depend where (classid, objid, deptype) = (loaded.tableoid, loaded.oid, 'e'))
"""

# --- Privileges ---
# Privileges come last in a database's dump, but the owners' functions need the use of schemas earlier
_GRANT_SCHEMA_USAGE = """
select format('class %s OID %s', tableoid, oid), null,
  string_agg(format('grant usage on schema %I to %s;', nspname,
    case grantee when 0 then 'public' else grantee::regrole::text end), '')
from pg_namespace, aclexplode(nspacl)
where privilege_type = 'USAGE' and current_setting('kbpg.schema') = '' group by 1
"""
# A schema's dump has no privileges, but a foreign key is checked as the owner of the table that it refers to
_GRANT_USAGE_TO_OWNERS = """
select format('class %s OID %s', 'pg_namespace'::regclass::oid, relnamespace), null,
  string_agg(distinct format('grant usage on schema %s to %s;', relnamespace::regnamespace, relowner::regrole), '')
from selected where current_setting('kbpg.schema') <> '' group by 1
"""
# The lack of privileges would also let everyone execute its SECURITY DEFINER functions
_REVOKE_DEFINER_FUNCTIONS = """
select format('class %s OID %s', tableoid, oid), null,
  format('revoke all on routine %s from public;', oid::regprocedure)
from pg_proc where pronamespace in (table dumped) and prosecdef and current_setting('kbpg.schema') <> ''
  and not has_function_privilege('public', oid, 'execute')
"""
# By entry in the dump, the statements that follow its definition
_PRIVILEGES = f"""
with {_SELECTED} {_GRANT_SCHEMA_USAGE} union all {_GRANT_USAGE_TO_OWNERS} union all {_REVOKE_DEFINER_FUNCTIONS}
"""


@dataclass(frozen=True)
class _TableLoad:
    """`call` inserts the rows of a temporary table with `staged_columns`. Without one, it precedes a plain COPY."""

    call: bytes
    staged_columns: int | None


class DumpFilter:
    """For the dump of a `schema` in the copy, or with "" of its whole database. It counts `tables` as they pass.

    `origin` is the quoted name of the schema that its objects came from.
    """

    def __init__(self, copy: Session, schema: str, origin: str) -> None:
        copy.execute("select set_config('kbpg.origin', %s, false)", [origin])
        copy.execute("select set_config('kbpg.schema', %s, false)", [schema])
        calls = _fetch_encoded(copy, _CALLS)
        self._calls = {key: call for entry, name, call in calls for key in (entry, name) if key}
        self._loads = {
            entry: _TableLoad(call, int(width) if width else None)
            for entry, width, call in _fetch_encoded(copy, _TABLES)
        }
        self._privileges = {entry: sql for entry, _, sql in _fetch_encoded(copy, _PRIVILEGES)}
        self._staging_tables: set[bytes] = set()
        self.tables = 0

    def rewrite(self, dump: Iterator[bytes]) -> Iterator[bytes]:
        entry = b""
        definition: list[bytes] = []
        for line in join_quoted_lines(dump):
            if header := HEADER.match(line):
                yield self._define(entry, definition) if entry else b"".join(definition) + _SETUP
                entry = header["key"]
                definition = []
            elif line.startswith(b"COPY "):
                self.tables += 1
                yield from self._load(entry, line, iter(lambda: next(dump, _END_OF_ROWS), _END_OF_ROWS))
            elif line.startswith((b"SET default_table", b"\\", b"ALTER STATISTICS ")):  # for the superuser
                yield self._define(entry, definition) + line
                definition = []
            elif line.strip() and not line.startswith(b"--"):
                if not entry and line.startswith(b"CREATE "):
                    raise AgentError("the output of pg_dump has an unknown format")
                definition.append(line)
        yield self._define(entry, definition)

    def as_owner(self, entry: bytes, sql: bytes) -> bytes:
        """Return a statement that runs `sql` as the owner of the entry's object, if that is necessary."""
        if sql and (call := self._calls.get(entry)):
            return b"%s'%s'::text);\n" % (call, sql.replace(b"'", b"''"))
        return sql

    def _define(self, entry: bytes, definition: list[bytes]) -> bytes:
        sql = b"".join(definition)
        attached = _ATTACH.match(sql)  # such an entry has no OID
        return self.as_owner(attached[1] if attached else entry, sql) + self._privileges.pop(entry, b"")

    def _load(self, entry: bytes, statement: bytes, rows: Iterator[bytes]) -> Iterator[bytes]:
        load = self._loads.get(entry, _TableLoad(b"", None))
        if load.staged_columns is None:
            yield load.call + statement
            yield from rows
            yield _END_OF_ROWS
            return
        # Tables of one width share it, because each table holds locks until the commit
        staging = b"pg_temp.kbpg_rows_%d" % load.staged_columns
        if staging not in self._staging_tables:
            self._staging_tables.add(staging)
            columns = b", ".join(b"c%d text" % number for number in range(load.staged_columns))
            yield b"create table %s (%s); grant select on %s to public;\n" % (staging, columns, staging)
        for first in rows:
            yield b"copy %s from stdin;\n" % staging
            yield first
            size = len(first)
            while size < BATCH_BYTES and (row := next(rows, None)):
                size += len(row)
                yield row
            yield b"%s%s truncate %s;\n" % (_END_OF_ROWS, load.call, staging)


def find_superusers_objects_with_code(copy: Session) -> set[Address]:
    """Return the objects that cannot be defined without running another role's function as a superuser."""
    return set(copy.execute(_SUPERUSERS_OBJECTS_WITH_CODE))


def _fetch_encoded(copy: Session, query: str) -> list[tuple[bytes, bytes, bytes]]:
    columns = ", ".join(f"convert_to(coalesce({name}, ''), getdatabaseencoding())" for name in "abc")
    return copy.execute(f"select {columns} from ({query}) as rows (a, b, c)").fetchall()
