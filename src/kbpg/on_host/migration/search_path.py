"""Functions that depend on the search path, which is empty in logical replication workers and in pg_restore."""

from __future__ import annotations

import re

from kbpg.on_host.migration.catalog import canonical
from kbpg.on_host.migration.server import SqlConnection

_OWN_PATH = "(select substr(entry, 13) from unnest(proconfig) entry where starts_with(entry, 'search_path='))"
_FUNCTIONS = f"""
select p.oid, p.oid::regprocedure::text, proname::text, prosrc,
       array(select refobjid from pg_depend where classid = p.tableoid and objid = p.oid and refclassid = classid),
       exists (select from pg_depend where refclassid = p.tableoid and refobjid = p.oid and (
         classid in ('pg_constraint'::regclass, 'pg_class'::regclass)
         or classid = 'pg_attrdef'::regclass and objid in (
           select d.oid from pg_attrdef d, pg_attribute
            where attrelid = adrelid and attnum = adnum and attgenerated <> '')
         or {{}} and classid = 'pg_rewrite'::regclass and objid in (
           select r.oid from pg_rewrite r, pg_class c where c.oid = ev_class and relkind = 'm')))
  from pg_proc p join pg_language l on l.oid = prolang
 where p.oid >= 16384 and lanname not in ('c', 'internal') and {_OWN_PATH} is null"""
_USER_NAMES = (
    "select {0}name::text from {1} where oid >= 16384"
    " except select {0}name::text from {1} where {0}namespace = 'pg_catalog'::regnamespace"
)
_NAME = r'("(?:[^"]|"")+"|\w+\b)'
_REFERENCES = {
    ("pro", "pg_proc"): rf'(?<![\w."]){_NAME}\s*\(',
    ("rel", "pg_class"): rf"\b(?:from|join|update|insert\s+into)\s+(?:only\s+)?{_NAME}(?!\s*\.)",
    ("typ", "pg_type"): rf"::\s*{_NAME}(?!\s*\.)",
}


def _names(pattern: str, body: str) -> set[str]:
    found = re.findall(pattern, re.sub(r"--[^\n]*|/\*.*?\*/", " ", body, flags=re.DOTALL), re.IGNORECASE)
    return {name[1:-1].replace('""', '"') if name[0] == '"' else name.lower() for name in found}


def dependent_functions(session: SqlConnection, *, in_views: bool) -> list[str]:
    """Return the functions that run when a row is stored, and that name a user's object without its schema.

    `in_views` adds those of materialized views. Only the text is searched, so dynamic SQL can hide a name.
    """
    functions = {row[0]: row[1:] for row in session.rows(_FUNCTIONS, in_views)}
    user_names = {
        pattern: {*session.column(_USER_NAMES.format(*key))} for key, pattern in _REFERENCES.items()
    }
    reached = [oid for oid, (*_, is_used) in functions.items() if is_used]
    found = []
    for oid in reached:
        signature, _, body, calls, _ = functions[oid]
        if any(_names(pattern, body) & names for pattern, names in user_names.items()):
            found.append(signature)
        else:
            called = _names(rf"\.{_NAME}\s*\(", body)
            reached += [
                o for o, row in functions.items() if (row[1] in called or o in calls) and o not in reached
            ]
    return sorted(found)


def copy_to_functions(source: SqlConnection, target: SqlConnection) -> None:
    """Repeat ALTER FUNCTION … SET search_path on the target, which is the fix for such a function."""
    query = f"select oid::regprocedure::text, {_OWN_PATH} from pg_proc where oid >= 16384"
    present = {canonical(signature): path for signature, path in target.rows(query)}
    for signature, path in source.rows(query):
        if path is not None and present.get(canonical(signature), path) != path:
            with target.connection.transaction():
                target.run("select set_config('search_path', {}, true)", path)
                target.run(f"alter routine {signature} set search_path from current")
