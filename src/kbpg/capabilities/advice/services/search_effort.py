"""The setting that trades a vector index's speed for recall, and its value for the applications."""

import math
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import psycopg

from kbpg.capabilities.advice.services.indexes import Index

DEFAULT_EF_SEARCH = 40
MAX_EF_SEARCH = 1000
DEFAULT_LISTS = 100

# A superuser counts only if no other role can read the table
_READERS_QUERY = """
select oid, oid::regrole::text
  from pg_roles
 where rolcanlogin and has_any_column_privilege(oid, %s::regclass, 'select')
   and has_database_privilege(oid, current_database(), 'connect')
 order by rolsuper fetch first row with ties
"""
_DEFAULTS_QUERY = (
    "select name, boot_val from pg_settings where name ~ '^(hnsw|ivfflat)[.]' and context = 'user'"
)
# In ascending precedence
_SETTINGS_QUERY = """
select lower(name), value from (
  select -1, name, setting from pg_file_settings where applied
  union all
  select 2 * (setrole <> 0)::int + (setdatabase <> 0)::int, option_name, option_value
    from pg_db_role_setting, pg_options_to_table(setconfig)
   where setrole in (0, %s::oid)
     and setdatabase in (0, (select oid from pg_database where datname = current_database()))
) settings (precedence, name, value)
 where name ~* '^(hnsw|ivfflat)[.]' order by precedence
"""


@dataclass(frozen=True)
class SearchEffort:
    """`roles` has the quoted roles that log in with each value of the setting `name`.

    `settings` are all of pgvector's for a role with the lowest value.
    """

    name: str
    maximum: int
    roles: Mapping[int, list[str]]
    settings: Mapping[str, str]

    def at(self, value: int) -> dict[str, str]:
        return {**self.settings, self.name: str(value)}


def read_search_effort(connection: psycopg.Connection[Any], index: Index) -> SearchEffort:
    connection.execute("load 'vector'")  # pg_settings has only the settings of loaded libraries
    defaults = dict(connection.execute(_DEFAULTS_QUERY).fetchall())
    if index.method == "hnsw":
        name = "hnsw.ef_search"
        default = _number(defaults.get(name), DEFAULT_EF_SEARCH)
        maximum = MAX_EF_SEARCH
    else:
        options = dict(each.split("=", 1) for each in index.options)
        name = "ivfflat.probes"
        maximum = _number(options.get("lists"), DEFAULT_LISTS)
        # From pgvector 1.0.0, the default is no fixed number, but the square root of the lists
        default = _number(defaults.get(name), math.isqrt(maximum))

    roles = defaultdict(list)
    settings_by_value = {}
    for oid, role in connection.execute(_READERS_QUERY, [index.table]).fetchall():
        settings = dict(connection.execute(_SETTINGS_QUERY, [oid]).fetchall())
        value = _number(settings.get(name), default)
        roles[value].append(role)
        settings_by_value[value] = defaults | settings
    return SearchEffort(name, maximum, dict(roles), settings_by_value[min(roles)])


def _number(text: str | None, default: int) -> int:
    """Return `default` unless the text is a positive integer."""
    return int(text) if text and text.isdecimal() and int(text) > 0 else default
