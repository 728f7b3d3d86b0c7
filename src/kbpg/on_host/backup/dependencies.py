"""Compare what a restored schema uses, and what used it, with the live database."""

# ruff: noqa: S608 (the queries are composed of constants)

from __future__ import annotations

from dataclasses import dataclass

from kbpg.on_host.backup.instance import Session, quote_ident
from kbpg.on_host.protocol import AgentError

_MOVABLE = (
    "type",
    "sequence",
    "function",
    "collation",
    "text search configuration",
    "text search dictionary",
)
_SCHEMA = "select 'pg_namespace'::regclass::oid, quote_ident(%s)::regnamespace::oid"
# An object with its parts: a schema's tables, their indexes and defaults, or a domain's constraints
_PARTS = """
with recursive part (class, id) as (
  select %s::oid, %s::oid
  union select classid, objid from part join pg_depend on (refclassid, refobjid) = (class, id)
  where (deptype in ('a', 'i') or class = 'pg_namespace'::regclass)
    and classid not in ('pg_publication_rel'::regclass, 'pg_publication_namespace'::regclass,
      'pg_default_acl'::regclass))
"""
# An array type stands for its element, a row type for its table, and a member for its extension
_USED = f"""{_PARTS},
used (class, id) as (
  select refclassid, refobjid from part join pg_depend on (classid, objid) = (class, id)
  where refclassid <> 'pg_namespace'::regclass
  union select refclassid, refobjid from part join pg_shdepend on (classid, objid) = (class, id)
  where deptype in ('o', 'r', 't') and dbid = (select oid from pg_database where datname = current_database())
  union select refclassid, refobjid from used join pg_depend on (classid, objid) = (class, id)
  where deptype in ('i', 'e') and objsubid = 0)
select * from used where not exists (
  select from pg_depend where (classid, objid, objsubid) = (class, id, 0) and deptype in ('i', 'e'))
except table part order by 1, 2
"""
_USERS = f"""{_PARTS}
select case when ev_class is null then classid else 'pg_class'::regclass::oid end, coalesce(ev_class, objid)
from part join pg_depend on (refclassid, refobjid) = (class, id)
 left join pg_rewrite on (pg_rewrite.tableoid, pg_rewrite.oid, rulename) = (classid, objid, '_RETURN')
 left join pg_constraint on (pg_constraint.tableoid, pg_constraint.oid) = (classid, objid)
where deptype = 'n' and coalesce(conparentid, 0) = 0 except table part order by 1, 2
"""
_IDENTIFY = """
select class, id, found.type, identity, object_names, object_args from (values (%s::oid, %s::oid)) object (class, id),
  pg_identify_object(class, id, 0) found, pg_identify_object_as_address(class, id, 0)
"""
_DEFINITION = """
with object (class, id) as (values (%s::oid, %s::oid))
select array(select enumlabel::text from pg_enum where enumtypid = id and class = 'pg_type'::regclass),
  (select (typtype, format_type(typbasetype, typtypmod), typnotnull,
     array(select pg_get_constraintdef(oid) from pg_constraint where contypid = id order by 1),
     array(select rngsubtype::regtype from pg_range where rngtypid = id),
     array(select (attname, format_type(atttypid, atttypmod)) from pg_attribute
       where attrelid = typrelid and not attisdropped order by attnum))::text
   from pg_type where (tableoid, oid) = (class, id)),
  -- Indexes and generated columns need the function that computed them
  (select pg_get_functiondef(oid) from pg_proc
   where (tableoid, oid) = (class, id) and prokind = 'f' and provolatile = 'i' and not prosecdef)
from object
"""


@dataclass(frozen=True)
class _Object:
    """An object of the copy. `kind`, `names` and `arguments` find it in another database."""

    catalog: int
    oid: int
    kind: str
    identity: str
    names: list[str]
    arguments: list[str]

    @property
    def address(self) -> tuple[int, int]:
        return self.catalog, self.oid

    def __str__(self) -> str:
        return f"{self.kind} {self.identity}"


def find_dropped_users(copy: Session, live: Session, schema: str) -> list[str]:
    """Return the objects outside the schema that used it and no longer exist, as after DROP TABLE CASCADE."""
    users = _related(copy, _USERS, copy.execute(_SCHEMA, [schema]).fetchall()[0])
    return [str(each) for each in users if _live_address(live, each) is None]


def move_into_schema(copy: Session, live: Session, schema: str) -> list[str]:
    """Add to the schema what it uses and was since dropped or changed, and return those objects.

    Raises `AgentError` if any of them cannot be restored with it.
    """
    visited: set[tuple[int, int]] = set()
    needed: list[_Object] = []

    def visit(found: _Object) -> None:
        if found.address in visited:
            return
        visited.add(found.address)
        used = _related(copy, _USED, found.address) if found.kind in _MOVABLE else []
        if found.kind == "sequence":  # it does not need the table that owns it
            used = []
        for each in used:
            visit(each)
        if any(each in needed for each in used) or not _is_usable(copy, live, found):
            needed.append(found)

    address = copy.execute(_SCHEMA, [schema]).fetchall()[0]
    visited.update(copy.execute(f"{_PARTS} table part", address))
    for each in _related(copy, _USED, address):
        visit(each)
    if lacking := [str(each) for each in needed if each.kind not in _MOVABLE]:
        raise AgentError(
            f"the live database lacks what the restored objects need: {', '.join(lacking)}; create that first, "
            "or use --database alone, which restores into a new database"
        )
    for each in needed:
        current = _identify(copy, each.address)  # a function's argument types may have moved
        if each.kind == "sequence":
            copy.execute(f"alter {current} owned by none")
        copy.execute(f"alter {current} set schema {quote_ident(schema)}")
    return sorted(map(str, needed))


def _identify(copy: Session, address: tuple[int, int]) -> _Object:
    return _Object(*copy.execute(_IDENTIFY, address).fetchall()[0])


def _related(copy: Session, query: str, address: tuple[int, int]) -> list[_Object]:
    return [_identify(copy, each) for each in copy.execute(query, address).fetchall()]


def _live_address(live: Session, found: _Object) -> tuple[int, int] | None:
    import psycopg

    query = "select classid, objid from pg_get_object_address(%s, %s::text[], %s::text[])"
    try:
        return live.execute(query, [found.kind, found.names, found.arguments]).fetchone()
    except psycopg.ProgrammingError:  # it or its schema does not exist, or it is of another kind
        return None


def _is_usable(copy: Session, live: Session, found: _Object) -> bool:
    """Return whether the live database has it with the same definition. An enum may have gained values."""
    address = _live_address(live, found)
    if address is None:
        return False
    labels, *definition = copy.execute(_DEFINITION, found.address).fetchall()[0]
    live_labels, *live_definition = live.execute(_DEFINITION, address).fetchall()[0]
    return definition == live_definition and set(labels) <= set(live_labels)
