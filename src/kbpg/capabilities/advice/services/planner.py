"""Plan a statement as its role, without running it. See docs/adr/0044-checked-advice.md."""

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass

from psycopg import errors
from psycopg.sql import SQL

from kbpg.capabilities.advice.services.plans import PlannedStatement
from kbpg.capabilities.advice.services.scratch import ScratchTransaction
from kbpg.capabilities.advice.services.workload import Statement

MIN_ASSUMED_LIMIT = 10

# A superuser's statement is planned as the database's owner, who may since have redefined the objects in it
_ROLE_QUERY = SQL("""
select r.oid, planned_as.rolname, planned_as.rolsuper
  from pg_roles r cross join pg_database d
  join pg_roles planned_as on planned_as.oid = case when r.rolsuper then d.datdba else r.oid end
 where r.rolname = {} and d.datname = current_database()
""")
# In ascending precedence. kbpg's own session has replaced the server's search_path.
_SETTINGS_QUERY = SQL("""
select name, value from (
  select -2, name, boot_val from pg_settings where name = 'search_path'
  union all
  select -1, name, setting from pg_file_settings where name = 'search_path' and applied
  union all
  select 2 * (setrole <> 0)::int + (setdatabase <> 0)::int, name, option_value
    from pg_db_role_setting, pg_options_to_table(setconfig) join pg_settings on name = option_name
   where setrole in (0, {}::oid)
     and setdatabase in (0, (select oid from pg_database where datname = current_database()))
     and (name in ('search_path', 'work_mem') or category like 'Query Tuning%')
) settings (precedence, name, value) order by precedence
""")
_FIXED_SETTINGS = {"max_parallel_workers_per_gather": "0", "jit": "off"}
"""The cost of a parallel plan is that of one process, and would understate the work that an index saves."""

_TYPED_LITERAL = re.compile(
    r"\b(interval|date|timestamptz|timestamp(?: with(?:out)? time zone)?)\s+(\$\d+)", re.IGNORECASE
)
_LIMIT = re.compile(r"\b(limit|fetch\s+(?:first|next))\s+\$\d+", re.IGNORECASE)


@dataclass(frozen=True)
class _Role:
    planned_as: str
    settings: Mapping[str, str]


class Planner:
    def __init__(self, transaction: ScratchTransaction) -> None:
        self.transaction = transaction
        self._roles: dict[str, _Role] = {}

    def plan(self, statement: Statement) -> PlannedStatement:
        """Return the generic plan. Raises `psycopg.Error`."""
        self.transaction.require_time()
        if statement.role not in self._roles:
            self._roles[statement.role] = self._read_role(statement.role)
        role = self._roles[statement.role]
        explain = f"EXPLAIN (GENERIC_PLAN, VERBOSE, FORMAT JSON) {_plannable_text(statement)}"
        [document] = self.transaction.query_as(role.planned_as, explain, {**role.settings, **_FIXED_SETTINGS})
        if not document or "Plan" not in document[0]:
            raise errors.FeatureNotSupported("a rule replaces the statement")
        return PlannedStatement(statement, document[0]["Plan"])

    def _read_role(self, name: str) -> _Role:
        rows = self.transaction.query(_ROLE_QUERY.format(name))
        if not rows:
            raise errors.UndefinedObject(f'role "{name}" does not exist')
        [(oid, planned_as, is_superuser)] = rows
        if is_superuser:
            raise errors.FeatureNotSupported("both its role and the database's owner are superusers")
        settings = dict(self.transaction.query(_SETTINGS_QUERY.format(oid)))
        return _Role(planned_as, settings)


def _plannable_text(statement: Statement) -> str:
    """Undo two effects of normalization: `interval $1` is not SQL, and `LIMIT $1` counts as a tenth of all rows."""
    limit = max(MIN_ASSUMED_LIMIT, math.ceil(statement.rows_per_call))
    text = _TYPED_LITERAL.sub(r"(\2::\1)", statement.text)
    return _LIMIT.sub(rf"\1 {limit}", text)
