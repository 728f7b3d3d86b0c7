"""Compare what a restored schema uses with the live database."""

# ruff: noqa: S608 (the queries are composed of constants)

from __future__ import annotations

from dataclasses import dataclass

from kbpg.on_host.backup.instance import Session, quote_ident
from kbpg.on_host.protocol import AgentError

Address = tuple[int, int]
"""The OIDs of a system catalog and of an object in it."""
PG_TYPE = 1247
PG_CLASS = 1259
PG_NAMESPACE = 2615
PG_REWRITE = 2618

MOVABLE = (
    "type",
    "sequence",
    "function",
    "collation",
    "text search configuration",
    "text search dictionary",
)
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
# The parts that ALTER … SET SCHEMA must move one by one, such as a range type's constructors.
# A table's sequences follow it
_MEMBERS = f"""{_PARTS}
select class, id from part join pg_depend on (classid, objid) = (class, id)
where refclassid = 'pg_namespace'::regclass and not exists (
  select from pg_sequence join pg_depend on (classid, objid) = ('pg_class'::regclass, seqrelid)
  where (classid, objid, refclassid) = (class, id, 'pg_class'::regclass))
order by 1, 2
"""
_IDENTIFY = """
select class, id, found.type, identity, object_names, object_args
from (values (%s::oid, %s::oid, %s::int)) object (class, id, attribute),
  pg_identify_object(class, id, attribute) found, pg_identify_object_as_address(class, id, attribute)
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
class CatalogObject:
    """An object of the copy. `kind`, `names` and `arguments` find it in another database."""

    catalog: int
    oid: int
    kind: str
    identity: str
    names: list[str]
    arguments: list[str]

    @property
    def address(self) -> Address:
        return self.catalog, self.oid

    def __str__(self) -> str:
        return f"{self.kind} {self.identity}"


def schema_address(copy: Session, schema: str) -> Address:
    return PG_NAMESPACE, copy.execute("select quote_ident(%s)::regnamespace::oid", [schema]).fetchall()[0][0]


def find_members(copy: Session, address: Address) -> list[CatalogObject]:
    return _related(copy, _MEMBERS, address)


def move_into_schema(copy: Session, live: Session, schema: str) -> list[str]:
    """Add to the schema what it uses and was since dropped or changed, and return those objects.

    Raises `AgentError` if any of them cannot be restored with it.
    """
    visited: set[Address] = set()
    needed: list[CatalogObject] = []

    def visit(found: CatalogObject) -> None:
        if found.address in visited:
            return
        visited.add(found.address)
        used = _related(copy, _USED, found.address) if found.kind in MOVABLE else []
        if found.kind == "sequence":  # it does not need the table that owns it
            used = []
        for each in used:
            visit(each)
        if any(each in needed for each in used) or not _is_usable(copy, live, found):
            needed.append(found)

    address = schema_address(copy, schema)
    visited.update(copy.execute(f"{_PARTS} table part", address))
    for each in _related(copy, _USED, address):
        visit(each)
    if lacking := [str(each) for each in needed if each.kind not in MOVABLE]:
        raise AgentError(
            f"the live database lacks what the restored objects need: {', '.join(lacking)}; create that first, "
            "or use --database alone, which restores into a new database"
        )
    for each in needed:
        if each.kind == "sequence":
            copy.execute(f"alter {each} owned by none")
        for member in find_members(copy, each.address):
            current = identify(copy, member.address)  # a function's argument types may have moved
            copy.execute(f"alter {current} set schema {quote_ident(schema)}")
    return sorted(map(str, needed))


def identify(copy: Session, address: Address, column: int = 0) -> CatalogObject:
    return CatalogObject(*copy.execute(_IDENTIFY, [*address, column]).fetchall()[0])


def _related(copy: Session, query: str, address: Address) -> list[CatalogObject]:
    return [identify(copy, each) for each in copy.execute(query, address).fetchall()]


def live_address(live: Session, found: CatalogObject) -> Address | None:
    import psycopg

    query = "select classid, objid from pg_get_object_address(%s, %s::text[], %s::text[])"
    try:
        return live.execute(query, [found.kind, found.names, found.arguments]).fetchone()
    except psycopg.ProgrammingError:  # it or its schema does not exist, or it is of another kind
        return None


def _is_usable(copy: Session, live: Session, found: CatalogObject) -> bool:
    """Return whether the live database has it with the same definition. An enum may have gained values."""
    address = live_address(live, found)
    if address is None:
        return False
    labels, *definition = copy.execute(_DEFINITION, found.address).fetchall()[0]
    live_labels, *live_definition = live.execute(_DEFINITION, address).fetchall()[0]
    return definition == live_definition and set(labels) <= set(live_labels)
