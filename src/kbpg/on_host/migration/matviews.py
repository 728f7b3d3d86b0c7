"""Refresh the target's materialized views, which can be neither replicated nor written to."""

from __future__ import annotations

from contextlib import suppress
from graphlib import CycleError, TopologicalSorter

import psycopg

from kbpg.on_host.migration import checksums
from kbpg.on_host.migration.catalog import Table, canonical, list_relations
from kbpg.on_host.migration.server import SqlConnection
from kbpg.on_host.protocol import AgentError

_DEPENDENCIES = """
select distinct ev_class::regclass::text, refobjid::regclass::text, refclassid = 'pg_proc'::regclass
  from pg_rewrite r join pg_depend on classid = r.tableoid and objid = r.oid
 where ev_type = '1' and refobjid >= 16384 and refobjid <> ev_class
   and refclassid in ('pg_class'::regclass, 'pg_proc'::regclass)"""
_AFFECTS_RESULTS = (
    "^(timezone.*|datestyle|intervalstyle|search_path|extra_float_digits|bytea_output|xml.*|array_nulls"
    "|default_text_search_config|lc_(monetary|numeric|time))$"
)
_OWNERS_SETTINGS = f"""
select name, value from (
  select lower(name), reset_val, 0 from pg_settings where name ~* '{_AFFECTS_RESULTS}'
  union all
  select lower(split_part(entry, '=', 1)), substr(entry, strpos(entry, '=') + 1),
         1 + 2 * (setrole <> 0)::int + (setdatabase <> 0)::int
    from pg_db_role_setting, unnest(setconfig) entry, pg_class c, pg_database d
   where c.oid = {{}}::regclass and datname = current_database()
     and setrole in (0, relowner) and setdatabase in (0, d.oid)
) settings (name, value, priority) where name ~ '{_AFFECTS_RESULTS}|\\.' order by priority"""


def _refresh(source: SqlConnection, target: SqlConnection, view: Table) -> None:
    """Refresh with the settings that a new session of the view's owner has on the source."""
    settings = dict(source.rows(_OWNERS_SETTINGS, view.name)) | {"row_security": "on"}
    with target.connection.transaction():
        for name, value in settings.items():
            # Such as a locale that the target lacks. If it matters, the view differs, which is reported
            with suppress(psycopg.DataError, psycopg.ProgrammingError), target.connection.transaction():
                target.run("select pg_catalog.set_config({}, {}, true)", name, value)
        target.run(f"refresh materialized view {view.name}")


def _is_equal(source: SqlConnection, target: SqlConnection, view: Table) -> bool:
    with suppress(psycopg.errors.ObjectNotInPrerequisiteState):  # it is not populated
        return not checksums.unequal((source, target), [view])
    return False


def refresh(source: SqlConnection, target: SqlConnection) -> list[str]:
    """Refresh the views that differ, and return those that still do. Raises `AgentError` if a refresh fails."""
    views = {each.name: each for each in list_relations(source, "m")}
    graph = TopologicalSorter[str](dict.fromkeys(views, ()))
    has_functions = False
    for name, used, is_function in source.rows(_DEPENDENCIES):
        graph.add(name, used)
        has_functions |= is_function
    with suppress(CycleError):  # ordinary views can form one
        views = {name: views[name] for name in graph.static_order() if name in views}
    pending = [each for each in views.values() if not _is_equal(source, target, each)]
    failures: list[str] = []
    while pending:
        failures = []
        for view in pending:
            try:
                _refresh(source, target, view)
            except psycopg.Error as error:
                failures.append(f"{view.name}: {error.diag.message_primary or error}")
        before = pending
        pending = [each for each in pending if not _is_equal(source, target, each)]
        # A function can hide a dependency on a view that was refreshed later
        if pending == before or not (has_functions or failures):
            break
    if failures:
        raise AgentError(
            f"could not refresh materialized views of database {source.database} on the target",
            failures,
            "on the source, fix the cause or run REFRESH MATERIALIZED VIEW … WITH NO DATA",
        )
    for view in list_relations(target, "m"):
        if canonical(view.name) not in map(canonical, views):
            target.run(f"refresh materialized view {view.name} with no data")
    return [each.name for each in pending]
