"""Give Patroni's sessions kbpg's settings. Patroni passes its own `options`, so libpq ignores PGOPTIONS."""

from __future__ import annotations

from typing import Any

from patroni.psycopg import connect as patroni_connect

from kbpg.on_host.own_sessions import OWN_SETTINGS, disable_transaction_timeout, format_options
from patroni import psycopg


def _connect(*arguments: Any, **login: Any) -> Any:
    if "replication" in login:
        return patroni_connect(*arguments, **login)
    # The last value of a setting counts, so Patroni keeps its statement_timeout
    login["options"] = f"{format_options(OWN_SETTINGS)} {login.get('options', '')}"
    connection = patroni_connect(*arguments, **login)
    disable_transaction_timeout(connection)
    return connection


def install() -> None:
    psycopg.connect = _connect
