"""The statements that put a dropped table or schema back, once it has been loaded under a new name.

They move what was loaded, and take everything else from the copy's pg_dump. The user runs them as a superuser, so
definitions run as their owners, as they do in the load. Statements are bytes in the database's encoding.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from kbpg.on_host.backup import dependencies, owners
from kbpg.on_host.backup.dependencies import PG_CLASS, PG_NAMESPACE, PG_TYPE, Address, CatalogObject
from kbpg.on_host.backup.dropped import Comparison
from kbpg.on_host.backup.dump_entries import Entry, entry_key, read_entries
from kbpg.on_host.backup.dump_filter import DumpFilter, find_superusers_objects_with_code
from kbpg.on_host.backup.instance import Session, quote_ident

_SETTINGS = """set local search_path = pg_catalog, pg_temp;
set local lock_timeout = '5s';
set local session_replication_role = replica;
set local check_function_bodies = off;
set local standard_conforming_strings = on;
set local intervalstyle = postgres;
set local xmloption = content;"""
# What `pg_dump --schema` has: the objects in the schema, and their parts unless those are in another one
_LOADED = """
with recursive part (class, id) as (
  select 'pg_namespace'::regclass::oid, %(schema)s::oid
  union select classid, objid from part join pg_depend link on (refclassid, refobjid) = (class, id)
  where deptype = any(case when class = 'pg_namespace'::regclass then '{n}' else '{a,i}' end::"char"[])
    and classid <> 'pg_publication_rel'::regclass
    and not exists (select from pg_depend where (classid, objid) = (link.classid, link.objid)
      and refclassid = 'pg_namespace'::regclass and refobjid <> %(schema)s))
select * from part where class <> 'pg_namespace'::regclass
"""
# The links from loaded tables to other ones. NO INHERIT marks columns and constraints as local, and only a catalog
# update, as in pg_upgrade, reverts that
_PARENTS = """
select inhparent, relispartition,
  format('the link of %%s to its parent %%s', inhrelid::regclass, inhparent::regclass),
  case when relispartition then format('alter table %%s attach partition %%s %%s;',
    inhparent::regclass, inhrelid::regclass, pg_get_expr(relpartbound, 0))
  else format('alter table %%1$s inherit %%2$s;
update pg_attribute set attislocal = false
  where attrelid = %%1$L::regclass and attinhcount > 0 and attname = any(%%3$L);
update pg_constraint set conislocal = false
  where conrelid = %%1$L::regclass and coninhcount > 0 and conname = any(%%4$L);',
    inhrelid::regclass, inhparent::regclass,
    array(select attname from pg_attribute where attrelid = inhrelid and not attislocal),
    array(select conname from pg_constraint where conrelid = inhrelid and not conislocal)) end
from pg_inherits join pg_class on oid = inhrelid
where inhrelid = any(%(loaded)s::oid[]) and inhparent <> all(%(loaded)s::oid[]) and relkind not in ('i', 'I')
order by inhrelid, inhseqno
"""
# pg_dump has no entry that creates these
_OMITTED_DEFINITIONS = """
select tableoid, oid, 'create schema public authorization pg_database_owner; grant usage on schema public to public;
comment on schema public is ''standard public schema'';' from pg_namespace where nspname = 'public'
union all select pg_attrdef.tableoid, oid,
  format('alter table only %s alter %I set default %s;', adrelid::regclass, attname, pg_get_expr(adbin, adrelid))
from pg_attrdef join pg_attribute on (attrelid, attnum) = (adrelid, adnum) where attgenerated = ''
"""
# A foreign key to a partitioned table has a constraint for each partition, whose generated name may be another key's
_FREE_NAMES = """
select tableoid, oid, format('do %L;', format('begin
  if exists (select from pg_constraint where conrelid = %1$L::regclass and conname = %2$L and conparentid <> 0) then
    alter table %1$s rename constraint %2$I to %3$I;
  end if;
end', conrelid::regclass, conname, 'fkey_' || gen_random_uuid()))
from pg_constraint where contype = 'f' and conparentid = 0 and conrelid in (
  select conrelid from pg_constraint join pg_class on pg_class.oid = confrelid where relkind = 'p')
"""
_ENCODED = "select class, id, convert_to(sql, getdatabaseencoding()) from ({}) as rows (class, id, sql)"
# Default privileges apply to every new object, but pg_dump expects one without any
_DEFAULT_GRANTEES = """
select distinct defaclobjtype::text, case grantee when 0 then 'public' else grantee::regrole::text end
from pg_default_acl, aclexplode(defaclacl) where grantee <> 0 or defaclobjtype <> 'f' order by 1, 2
"""
_WITH_PRIVILEGES = """
select tableoid, oid, case relkind when 'S' then 'S' else 'r' end, 'table ' || oid::regclass, relowner::regrole::text
from pg_class where relkind in ('r', 'p', 'v', 'm', 'f', 'S') and oid = any(%(oids)s::oid[])
union all select tableoid, oid, 'f', 'routine ' || oid::regprocedure, proowner::regrole::text
from pg_proc where oid = any(%(oids)s::oid[]) order by 4
"""
_KEYED_TABLES = """
select distinct unnest(array[conrelid, confrelid]) from pg_constraint
where contype = 'f' and conparentid = 0 and oid = any(%s::oid[]) order by 1
"""
_FORCES_POLICIES = "select from pg_class where oid = to_regclass(%s) and relforcerowsecurity"


@dataclass(frozen=True)
class RenamedSchema:
    """The new schema's `objects`, and by their names there the `members` that ALTER … SET SCHEMA moves."""

    name: str
    objects: set[Address]
    members: list[CatalogObject]

    @classmethod
    def read(cls, copy: Session, name: str) -> RenamedSchema:
        address = dependencies.schema_address(copy, name)
        objects = set(copy.execute(_LOADED, {"schema": address[1]}))
        members = [each for each in dependencies.find_members(copy, address) if each.address in objects]
        return cls(name, objects, members)


@dataclass(frozen=True)
class PutBack:
    """Without `statements`, there is nothing to put back. They refresh the materialized views in `refreshed`."""

    missing: list[str]
    statements: list[bytes] = field(default_factory=list)
    refreshed: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class _Link:
    parent: Address
    is_partition: bool
    description: str
    statement: str


class Planner:
    """For the table or schema `root` of a copy in which nothing has been renamed yet."""

    def __init__(self, copy: Session, live: Session, root: Address, renamed: RenamedSchema) -> None:
        self._copy = copy
        self._live = live
        self._root = root
        self._renamed = renamed
        self._comparison = Comparison(copy, live)
        loaded = [oid for catalog, oid in renamed.objects if catalog == PG_CLASS]
        self._links = [
            _Link((PG_CLASS, parent), *rest) for parent, *rest in copy.execute(_PARENTS, {"loaded": loaded})
        ]

    def was_dropped(self) -> bool:
        """A schema also counts as dropped if it was created again, and has none of its objects."""
        if not self._comparison.is_live(self._root):
            return True
        members = [each.address for each in self._renamed.members]
        own = [each for each in members if self._comparison.schema_of(each) == self._root]
        return bool(own) and not any(map(self._comparison.is_live, own))

    def without_statements(self) -> PutBack:
        missing = self._comparison.find_missing(self._root, self._renamed.objects | {self._root})
        return PutBack(missing + [link.description for link in self._links])

    def plan(self, dump: bytes, dump_filter: DumpFilter) -> PutBack:
        """`dump` has the definitions of the whole database, and `dump_filter` is for that."""
        comparison = self._comparison
        root = comparison.identify(self._root)
        # It was loaded as a table, and is defined again
        stand_in = comparison.parts_of(root.address, "ai") if root.kind == "materialized view" else set()
        members = [each for each in self._renamed.members if each.address not in stand_in]
        replaced = {
            part
            for each in members
            if each.kind in dependencies.MOVABLE and comparison.is_live(each.address)
            for part in comparison.parts_of(each.address, "ai")
        }
        restored = self._renamed.objects - stand_in - replaced
        entries = self._read_entries(dump)
        unsafe = find_superusers_objects_with_code(self._copy)
        definable = {entry.subject for entry in entries if entry.is_definition} - unsafe
        schemas = {comparison.schema_of(each.address) for each in members}

        def can_define(address: Address) -> bool:
            is_partitioned_index = address[0] == PG_CLASS and len(comparison.parts_of(address, "P")) > 1
            return address in definable and not is_partitioned_index

        outcome = comparison.find_definable(root.address, schemas, restored, replaced, can_define)
        if stand_in and root.address not in outcome.defined:
            return self.without_statements()
        links = [
            each for each in self._links if comparison.is_live(each.parent) and each.parent not in unsafe
        ]
        defined = [entry for entry in entries if entry.subject in outcome.defined]
        definitions = [entry for entry in defined if not entry.is_privilege and not entry.is_refresh]
        refreshes = [entry for entry in defined if entry.is_refresh]
        returning = restored | outcome.defined
        unforced = self._find_forced_policies(outcome.defined, restored)
        statements = [
            *(entry.sql for entry in definitions if entry.subject[0] == PG_NAMESPACE),
            *self._encode(self._move_back(members, replaced)),
            *(self._link(each, dump_filter) for each in links),
            *self._encode([f"alter table {name} no force row level security;" for name in unforced]),
            *_define([entry for entry in definitions if entry.subject[0] != PG_NAMESPACE], dump_filter),
            *self._encode([f"alter table {name} force row level security;" for name in unforced]),
            *self._encode(self._revoke_default_privileges(returning)),
            *(entry.sql for entry in entries if entry.is_privilege and entry.subject in returning),
            *(entry.sql for entry in refreshes),
        ]
        if any(owners.RUN_AS in statement for statement in statements):
            statements = [owners.SETUP.encode(), *statements, owners.TEARDOWN.encode()]
        return PutBack(
            missing=outcome.missing + [link.description for link in self._links if link not in links],
            statements=[_SETTINGS.encode(), *statements],
            refreshed=[comparison.identify(entry.subject).identity for entry in refreshes],
        )

    def _read_entries(self, dump: bytes) -> list[Entry]:
        """Return the entries of the dump, and what it lacks."""
        dumped = read_entries(dump)
        omitted = self._fetch_encoded(_OMITTED_DEFINITIONS)
        free_names = self._fetch_encoded(_FREE_NAMES)
        entries = [
            Entry(address, sql, is_definition=True)
            for address, sql in omitted.items()
            if address[0] == PG_NAMESPACE
        ]
        for entry in dumped:
            if sql := free_names.pop(entry.subject, None):
                entries.append(Entry(entry.subject, sql, is_definition=False))
            entries.append(entry)
        for entry in entries:
            omitted.pop(entry.subject, None)
        return entries + [Entry(address, sql, is_definition=True) for address, sql in omitted.items()]

    def _fetch_encoded(self, query: str) -> dict[Address, bytes]:
        return {(catalog, oid): sql for catalog, oid, sql in self._copy.execute(_ENCODED.format(query))}

    def _move_back(self, members: list[CatalogObject], replaced: set[Address]) -> list[str]:
        """An old version of a live object gets a new name, so that dropping the new schema drops nothing in use."""
        statements = []
        # The names of functions and operators include those of types
        for each in sorted(members, key=lambda member: member.catalog in (PG_CLASS, PG_TYPE)):
            kind = each.kind.removesuffix(" object")  # of a statistics object
            identity = each.identity
            if each.address in replaced:
                name = quote_ident(f"{self._renamed.name}_{each.names[-1].rpartition('.')[2]}")
                statements.append(f"alter {kind} {identity} rename to {name};")
                arguments = f"({', '.join(each.arguments)})" if kind == "function" else ""
                identity = f"{quote_ident(self._renamed.name)}.{name}{arguments}"
            schema = self._comparison.identify(self._comparison.schema_of(each.address)).identity
            statements.append(f"alter {kind} {identity} set schema {schema};")
        return statements

    def _link(self, link: _Link, dump_filter: DumpFilter) -> bytes:
        """Attaching a partition evaluates the partition key, but INHERIT evaluates nothing."""
        (statement,) = self._encode([link.statement])
        return dump_filter.as_owner(entry_key(link.parent), statement) if link.is_partition else statement

    def _find_forced_policies(self, defined: set[Address], restored: set[Address]) -> list[str]:
        """Return the tables whose policies would hide rows from their owner while it validates a foreign key."""
        names = []
        for (oid,) in self._copy.execute(_KEYED_TABLES, [[oid for _, oid in defined]]).fetchall():
            name = self._comparison.identify((PG_CLASS, oid)).identity
            session = self._copy if (PG_CLASS, oid) in restored else self._live
            if session.execute(_FORCES_POLICIES, [name]).rowcount:
                names.append(name)
        return names

    def _revoke_default_privileges(self, objects: set[Address]) -> list[str]:
        grantees = self._live.execute(_DEFAULT_GRANTEES).fetchall()
        found = self._copy.execute(_WITH_PRIVILEGES, {"oids": [oid for _, oid in objects]})
        return [
            f"revoke all on {name} from {', '.join(roles)};"
            for catalog, oid, kind, name, owner in found
            if (catalog, oid) in objects
            and (roles := [role for on, role in grantees if on == kind and role != owner])
        ]

    def _encode(self, statements: list[str]) -> list[bytes]:
        query = "select convert_to(unnest(%s::text[]), getdatabaseencoding())"
        return [statement for (statement,) in self._copy.execute(query, [statements])]


def _define(entries: list[Entry], dump_filter: DumpFilter) -> list[bytes]:
    statements = []
    storage = b""
    for entry in entries:
        if entry.storage not in (b"", storage):
            storage = entry.storage
            statements.append(storage)
        statements.append(
            dump_filter.as_owner(entry_key(entry.subject), entry.sql) if entry.is_definition else entry.sql
        )
    return statements
