"""Settings made with ALTER ROLE and ALTER DATABASE."""

from kbpg.inventory.parameter_effects import EFFECTS, Sessions
from kbpg.services.alter_system import quote_parameter_name
from kbpg.services.templates import sql_identifier

SESSION_DEFAULTS_QUERY = f"""
select rolname, datname, lower(option_name), option_value
  from pg_catalog.pg_db_role_setting cross join pg_catalog.pg_options_to_table(setconfig)
  left join pg_catalog.pg_roles r on r.oid = setrole left join pg_catalog.pg_database d on d.oid = setdatabase
 where lower(option_name) = any('{{{",".join(EFFECTS)}}}')
   and not exists (select from unnest(setconfig) entry where starts_with(entry, 'kbpg.'))
 order by 1, 2, 3
"""  # noqa: S608 (constants)
"""Only the parameters that can impair kbpg: others may hold a secret.

A database that an upgrade has made read-only is left out. It has a setting with kbpg's prefix.
"""


def format_alter_clause(sessions: Sessions) -> str:
    if sessions.role is None:
        return (
            f"alter database {sql_identifier(sessions.database)}" if sessions.database else "alter role all"
        )
    in_database = f" in database {sql_identifier(sessions.database)}" if sessions.database else ""
    return f"alter role {sql_identifier(sessions.role)}{in_database}"


def reset_statements(sessions: Sessions, name: str) -> tuple[str, ...]:
    """They run in `kbpg psql`, which has the user's defaults."""
    return (
        "set role none; set default_transaction_read_only = off",
        f"{format_alter_clause(sessions)} reset {quote_parameter_name(name)}",
    )
