"""Compare the catalogs of two databases, which may be of different major versions.

Every catalog and column that both servers have is compared unless it is excluded here, with names in place of OIDs.

An expression is not always printed alike after a dump and restore, or by another version. So both spellings are
recorded when the copy is made, and two expressions also match if neither has changed since.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from kbpg.on_host.migration import IMPORT, UPGRADE
from kbpg.on_host.migration.catalog import VALIDATION_TABLE, canonical
from kbpg.on_host.migration.server import SqlConnection, on_each


@dataclass(frozen=True)
class Catalog:
    """SQL about a catalog's row `t`. `address` is the object that the row describes, as in pg_depend.

    `expression` is its deparsed part, and `details` replace the columns that depend on the object's history.
    """

    address: str = "t.tableoid, t.oid, 0"
    condition: str = "true"
    expression: str = ""
    details: str = "null"


def _part_of(catalog: str, column: str, number: str = "0") -> str:
    return f"'{catalog}'::regclass::oid, {column}::oid, {number}"


_CATALOGS = {
    "pg_aggregate": Catalog(_part_of("pg_proc", "aggfnoid")),
    "pg_attrdef": Catalog(expression="pg_get_expr(adbin, adrelid)"),
    "pg_attribute": Catalog(
        _part_of("pg_class", "attrelid", "attnum"),
        "attnum > 0 and not attisdropped"
        " and attrelid in (select oid from pg_class where relkind not in ('i', 'I', 'S', 't'))",
        details="nullif(attstattarget, -1)",
    ),
    # pg_dump puts inherited columns first
    "pg_class": Catalog(
        expression="pg_get_expr(relpartbound, t.oid), array(select attname from pg_attribute where attrelid = t.oid"
        " and attnum > 0 and not attisdropped and relkind not in ('i', 'I', 'S') order by attnum)"
    ),
    "pg_collation": Catalog(
        condition="collnamespace <> 'pg_catalog'::regnamespace",
        details="coalesce(to_jsonb(t) ->> 'colllocale', to_jsonb(t) ->> 'colliculocale', collcollate::text)",
    ),
    # Only newer versions have rows for NOT NULL. The names of the foreign keys of partitions are generated
    "pg_constraint": Catalog(
        condition="contype <> 'n' and (contype <> 'f' or conparentid = 0)",
        expression="pg_get_constraintdef(t.oid), conislocal",
    ),
    "pg_depend": Catalog(
        "classid, objid, 0",
        "classid = 'pg_class'::regclass and deptype in ('a', 'i') and objid in (select seqrelid from pg_sequence)",
        details="(pg_identify_object(refclassid, refobjid, refobjsubid)).identity",
    ),
    "pg_description": Catalog(
        "classoid, objoid, objsubid", "classoid <> all('{pg_extension,pg_subscription}'::regclass[])"
    ),
    "pg_enum": Catalog(
        _part_of("pg_type", "enumtypid"),
        details="rank() over (partition by enumtypid order by enumsortorder)",
    ),
    "pg_extension": Catalog(condition="extname <> 'plpgsql'", expression="extversion"),
    "pg_foreign_table": Catalog(_part_of("pg_class", "ftrelid")),
    "pg_index": Catalog(
        _part_of("pg_class", "indexrelid"), expression="pg_get_indexdef(indexrelid), indisvalid"
    ),
    "pg_inherits": Catalog(_part_of("pg_class", "inhrelid")),
    "pg_operator": Catalog(condition="oprcode <> 0"),  # not a placeholder
    "pg_partitioned_table": Catalog(
        _part_of("pg_class", "partrelid"), expression="pg_get_partkeydef(partrelid)"
    ),
    "pg_policy": Catalog(expression="pg_get_expr(polqual, polrelid), pg_get_expr(polwithcheck, polrelid)"),
    "pg_proc": Catalog(expression="case when prokind <> 'a' then pg_get_functiondef(t.oid) end"),
    "pg_publication_rel": Catalog(
        details="to_jsonb(t) -> 'prattrs'", expression="md5(to_jsonb(t) ->> 'prqual')"
    ),
    "pg_range": Catalog(_part_of("pg_type", "rngtypid")),
    "pg_rewrite": Catalog(expression="pg_get_ruledef(t.oid)"),
    "pg_seclabel": Catalog("classoid, objoid, objsubid"),
    "pg_sequence": Catalog(_part_of("pg_class", "seqrelid")),
    "pg_statistic_ext": Catalog(
        expression="pg_get_statisticsobjdef(t.oid)", details="nullif(stxstattarget, -1)"
    ),
    "pg_trigger": Catalog(expression="pg_get_triggerdef(t.oid)"),
    "pg_ts_config_map": Catalog(_part_of("pg_ts_config", "mapcfg")),
    "pg_type": Catalog(expression="coalesce(pg_get_expr(typdefaultbin, 0), typdefault)"),
}
_NOT_SCHEMA = "^pg_(statistic$|statistic_ext_data|largeobject|subscription_rel|init_privs)"
_MAINTAINED = (
    "rel(filenode|pages|tuples|all|toastrelid|has|natts|ispopulated|rewrite)|ind(checkxmin|isready|islive)"
)
"""Columns that change without DDL."""
_NOT_COMPARED = (
    f"^({_MAINTAINED}|reltablespace|reltype|typarray|typdefault|proconfig|indisvalid"
    "|tgisinternal|con(islocal|indid|noinherit)"
    "|att(num|ndims|cacheoff|hasmissing|stattarget)|adnum|(ref)?objsubid|inhseqno|enumsortorder|stxstattarget"
    "|coll(version|encoding|collate|ctype)|ext(owner|version|relocatable|config|condition))"
)
_COLUMNS = f"""
select relname::text, attname::text, format_type(atttypid, null) from pg_class c join pg_attribute on attrelid = c.oid
 where relnamespace = 'pg_catalog'::regnamespace and c.oid < 16384 and relkind = 'r' and not relisshared
   and relname !~ '{_NOT_SCHEMA}' and has_table_privilege(c.oid, 'select') and attnum > 0 and attname !~ {{}}
   and format_type(atttypid, null) not in ('xid', 'anyarray', 'pg_node_tree', 'int2vector', 'smallint[]')
 order by 1, 2"""
_NAMES = {
    "pg_authid": "pg_get_userbyid({})",
    "pg_class": "{}::regclass",
    "pg_namespace": "{}::regnamespace",
    "pg_type": "{}::regtype",
}
_DEFAULT_PRIVILEGES = {
    "relacl": """acldefault((case relkind when 'S' then 's' else 'r' end)::"char", relowner)""",
    **{
        f"{prefix}acl": f"acldefault('{kind}', {prefix}owner)"
        for prefix, kind in {"pro": "f", "typ": "T", "nsp": "n", "lan": "l", "fdw": "F", "srv": "S"}.items()
    },
}
_NOT_IMPORTED = """
  union all select tableoid, oid, false from pg_event_trigger
  union all select tableoid, oid, false from pg_publication
  union all select tableoid, oid, true from pg_extension where extname = 'pg_cron'"""
_PUBLIC_SCHEMA = "schema public"
_MAINTAIN_SINCE = 17


def _user_objects(name: str, rows: str, result: str) -> str:
    """Return a query for the `rows`, which begin with an address, except those about objects that are not copied."""
    return f"""
with recursive ignored (class, id, cascade) as ((
  select classid, objid, false from pg_depend where deptype = 'e'
  union all select tableoid, oid, true from pg_namespace
             where nspname ~ '^(pg_(toast_)?temp_.*|information_schema|{UPGRADE}|{IMPORT})$'
  union all select tableoid, oid, false from pg_class where relname ~ '{VALIDATION_TABLE}'
  union all select c.tableoid, c.oid, false from pg_index, pg_class c
             where not indisvalid and c.oid = indexrelid and relkind = 'i'
  {_NOT_IMPORTED if name == IMPORT else ""})
  union select classid, objid, cascade from ignored, lateral (
    select * from pg_depend where refclassid = class and refobjid = id and (cascade or deptype in ('a', 'i')) offset 0
  ) dependents
), hidden (class, id) as materialized (
  select class, id from ignored
  union all select tableoid, oid from pg_class where relnamespace = 'pg_toast'::regnamespace
  union all select tableoid, oid from pg_publication where pubname in ('{UPGRADE}', '{IMPORT}')
  union all select r.tableoid, r.oid from pg_publication_rel r, pg_publication p
             where p.oid = prpubid and pubname in ('{UPGRADE}', '{IMPORT}')
  union all select classid, objid from pg_depend
             where deptype = 'i' and classid = any('{{pg_type,pg_proc,pg_cast,pg_trigger}}'::regclass[])
)
select {result} from ({rows}) o (class, id, sub)
 where (id >= 16384 or id = 2200 and class = 'pg_namespace'::regclass)
   and not exists (select from hidden h where h.class = o.class and h.id = o.id)"""


def _canonical_values(value: Any) -> Any:
    if isinstance(value, list):
        return [_canonical_values(each) for each in value]
    return canonical(value) if isinstance(value, str) and ('"' in value or "json" in value) else value


def _read(
    session: SqlConnection, name: str, table: str, values: Mapping[str, str]
) -> dict[str, tuple[str, str]]:
    """Return, for each object, the `values` of its rows in this catalog as JSON, and a digest of its expression."""
    catalog = _CATALOGS.get(table, Catalog())
    rows = (
        f"select {catalog.address}, json_build_array({', '.join(values.values())})::text as attributes,"
        f" row({catalog.expression})::text as expression from {table} t where {catalog.condition}"
    )
    result = (
        "(select type || ' ' || identity from pg_identify_object(class, id, sub)), attributes, expression"
    )
    found: dict[str, tuple[str, str]] = {}
    # A comment can outlive its object
    existing = (
        (canonical(key), json.dumps(_canonical_values(json.loads(attributes))), expression)
        for key, attributes, expression in session.rows(_user_objects(name, rows, result))
        if key
    )
    for key, attributes, expression in sorted(existing):
        digest = hashlib.sha256(f"{key} {expression}".encode()).hexdigest()[:32]
        found[key] = (f"{found[key][0]},{attributes}" if key in found else attributes, digest)
    return found


def list_expressions(session: SqlConnection, name: str) -> list[str]:
    tables = [table for table, catalog in _CATALOGS.items() if catalog.expression]
    return [digest for table in tables for _, digest in _read(session, name, table, {}).values()]


def record_expressions(session: SqlConnection, name: str, digests: list[str]) -> None:
    """Record the result of `list_expressions`, for either database at the time of the copy."""
    session.run(
        f"create schema if not exists {name}; create table if not exists {name}.expressions (digest text);"
        f" insert into {name}.expressions select unnest({{}}::text[])",
        digests,
    )


def has_recorded_expressions(session: SqlConnection, name: str) -> bool:
    query = "select from pg_tables where schemaname = {} and tablename = 'expressions'"
    return bool(session.rows(query, name))


def _comparable_columns(
    source: SqlConnection, target: SqlConnection, *, owners: bool
) -> dict[str, dict[str, str]]:
    """Return SQL for the value of each column, by catalog."""
    references = dict(
        target.rows(
            "select fkcols[1], pktable::text from pg_get_catalog_foreign_keys() where pkcols = '{oid}'"
        )
    )
    theirs = {row[:2] for row in source.rows(_COLUMNS, _NOT_COMPARED)}
    has_maintain = min(source.major, target.major) >= _MAINTAIN_SINCE
    found: dict[str, dict[str, str]] = {}
    for table, column, kind in target.rows(_COLUMNS, _NOT_COMPARED):
        is_privilege = column.endswith(("owner", "acl")) or table == "pg_default_acl"
        if (table, column) not in theirs or (is_privilege and not owners):
            continue
        values = found.setdefault(table, {"details": _CATALOGS.get(table, Catalog()).details})
        if kind == "aclitem[]":
            values["privileges"] = (
                "array(select distinct concat_ws(' ', pg_get_userbyid(grantee), privilege_type, is_grantable)"
                ' collate "C"'
                f" from unnest(coalesce({column}, {_DEFAULT_PRIVILEGES.get(column, 'null')})) item,"
                f" aclexplode(array[item]) where {has_maintain} or privilege_type <> 'MAINTAIN' order by 1)"
            )
        elif referenced := references.get(column):
            name = _NAMES.get(
                referenced, f"(pg_identify_object('{referenced}'::regclass, nullif({{}}, 0), 0)).identity"
            )
            order = "order by 1" if referenced == "pg_authid" else ""
            values["owner" if column.endswith("owner") else column] = (
                name.format(f"{column}::oid")
                if kind in ("oid", "regproc")
                else f"array(select {name.format('item')} from unnest({column}) item {order})"
            )
        elif column.endswith(
            "options"
        ):  # PostgreSQL's own, such as a column's pg_attver, differ in every copy
            values[column] = f"array(select item from unnest({column}) item where item !~ '^pg_' order by 1)"
        elif kind != "oid":
            values[column] = column
    return found


def _differing_columns(names: list[str], ours: str, theirs: str) -> list[str]:
    def by_column(rows: str) -> Iterator[tuple[Any, ...]]:
        return zip(*json.loads(f"[{rows}]"), strict=True)

    return [name for name, a, b in zip(names, by_column(ours), by_column(theirs), strict=True) if a != b]


def compare(
    source: SqlConnection, target: SqlConnection, name: str, *, owners: bool
) -> tuple[list[str], list[str]]:
    """Return the differences, and the objects whose expressions cannot be compared because none were recorded.

    Values are not reported: a function or a user mapping may contain a password.
    """
    recorded = {
        digest
        for each in (source, target)
        if has_recorded_expressions(each, name)
        for digest in each.column(f"select digest from {name}.expressions")
    }
    catalogs = _comparable_columns(source, target, owners=owners)
    if name == IMPORT:
        del catalogs["pg_seclabel"]
    differences = dict[str, str]()
    unknown = list[str]()
    # The objects themselves come before their parts
    for table in sorted(catalogs, key=lambda each: _CATALOGS.get(each, Catalog()).address != Catalog.address):
        ours, theirs = on_each((source, target), _read, name, table, catalogs[table])
        part = (
            "" if _CATALOGS.get(table, Catalog()).address == Catalog.address else f"its entry in {table} is "
        )
        for key in sorted((ours.keys() | theirs.keys()) - differences.keys()):
            if key not in ours or key not in theirs:
                if key != _PUBLIC_SCHEMA:  # every new database has it
                    differences[key] = f"{part}only on the {'source' if key in ours else 'target'}"
            elif ours[key][0] != theirs[key][0]:
                columns = _differing_columns(list(catalogs[table]), ours[key][0], theirs[key][0])
                differences[key] = f"different {', '.join(columns)}"
            elif ours[key] != theirs[key] and not recorded:
                unknown.append(key)
            elif ours[key] != theirs[key] and not {ours[key][1], theirs[key][1]} <= recorded:
                differences[key] = "different definition"
    return [f"{key}: {what}" for key, what in differences.items()], unknown


class Fingerprint:
    """A value that changes with any DDL in one database. Reading it is fast enough for a cutover."""

    def __init__(self, session: SqlConnection, name: str) -> None:
        columns = session.rows(_COLUMNS, f"^({_MAINTAINED})")
        parts = []
        for table in sorted({row[0] for row in columns}):
            catalog = _CATALOGS.get(table, Catalog())
            version = "t.xmin"
            if table == "pg_class":  # TRUNCATE and REFRESH update its rows
                version = ", ".join(column for each, column, _ in columns if each == table)
            hashed = f'hashtextextended(row({catalog.address}, {version})::text collate "C", 0)'
            parts.append(
                f"select {catalog.address}, {hashed} as hash from {table} t where {catalog.condition}"
            )
        self._session = session
        self._query = session.prepare(_user_objects(name, " union all ".join(parts), "sum(hash)"))

    def read(self) -> str:
        return str(self._session.value(self._query))
