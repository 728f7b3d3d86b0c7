"""The settings of the sessions that kbpg and its services open for themselves.

As startup options, they take precedence over the configuration files and over the defaults of roles and databases.
A session that stands in for an application must not have them. A physical replication connection needs none: it has
no database or role defaults, and runs no transaction.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

OWN_SETTINGS = {
    "role": "none",
    "local_preload_libraries": "",
    "exit_on_error": "off",
    "statement_timeout": "0",
    "lock_timeout": "0",
    "idle_in_transaction_session_timeout": "0",
    "idle_session_timeout": "0",
    "default_transaction_read_only": "off",
    "default_transaction_isolation": "read committed",  # replicas refuse serializable
    # How statements are parsed, and results printed
    "array_nulls": "on",
    "bytea_output": "hex",
    "client_encoding": "UTF8",
    "datestyle": "ISO",
    "extra_float_digits": "1",
    "intervalstyle": "postgres",
    "quote_all_identifiers": "off",
    "standard_conforming_strings": "on",
    "timezone": "UTC",
}
"""Any role may set these, on every supported version."""
TRANSACTION_TIMEOUT = "transaction_timeout"
TRANSACTION_TIMEOUT_SINCE = 17
"""An older server rejects a login that sets it."""


def own_settings(major: int) -> dict[str, str]:
    return OWN_SETTINGS | ({TRANSACTION_TIMEOUT: "0"} if major >= TRANSACTION_TIMEOUT_SINCE else {})


def format_options(settings: Mapping[str, str], separator: str = " ") -> str:
    """Return the value for libpq's `options`, or PGOPTIONS."""
    escaped = {name: value.replace("\\", "\\\\").replace(" ", "\\ ") for name, value in settings.items()}
    return separator.join(f"-c{separator}{name}={value}" for name, value in escaped.items())


def disable_transaction_timeout(connection: Any) -> None:
    """Complete `OWN_SETTINGS` on a psycopg connection to a server whose version was not known before."""
    if connection.info.server_version // 10000 >= TRANSACTION_TIMEOUT_SINCE:
        with connection.cursor() as cursor:
            cursor.execute(f"set {TRANSACTION_TIMEOUT} = 0")
