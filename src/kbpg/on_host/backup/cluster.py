"""The live cluster, seen from this host: PostgreSQL and Patroni's REST API."""

from __future__ import annotations

import base64
import json
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kbpg.common.wait import Poll
from kbpg.common.wal import parse_lsn
from kbpg.on_host.backup import host
from kbpg.on_host.own_sessions import (
    OWN_SETTINGS,
    disable_transaction_timeout,
    format_options,
    own_settings,
)
from kbpg.on_host.protocol import AgentError

if TYPE_CHECKING:  # slow imports are left to the functions that need them: most commands are short
    import psycopg

LOCAL = "127.0.0.1"


def _read_patroni_config(name: str) -> Any:
    import yaml

    return yaml.safe_load((host.PATRONI / name).read_text(encoding="utf-8"))


def _superuser_password() -> str:
    return str(_read_patroni_config("secrets.yml")["postgresql"]["authentication"]["superuser"]["password"])


def local_node_name() -> str:
    return str(_read_patroni_config("patroni.yml")["name"])


def libpq_environment() -> dict[str, str]:
    """Return the environment in which libpq programs log in as the superuser, through a password file."""
    escaped = _superuser_password().replace("\\", "\\\\").replace(":", "\\:")
    with tempfile.NamedTemporaryFile("w", encoding="utf-8", dir=host.TEMPORARY, delete=False) as new:
        new.write(f"*:*:*:*:{escaped}\n")
    file = Path(new.name).replace(host.TEMPORARY / "pgpass")
    return {
        **os.environ,
        "PGHOST": LOCAL,
        "PGPASSFILE": str(file),
        "PGCONNECT_TIMEOUT": "5",
        "PGOPTIONS": format_options(own_settings(host.settings().postgresql)),
    }


def conninfo(**values: object) -> str:
    escaped = {name: str(value).replace("\\", "\\\\").replace("'", "\\'") for name, value in values.items()}
    return " ".join(f"{name}='{value}'" for name, value in escaped.items())


def node_conninfo(address: str, database: str) -> str:
    """Return the superuser's connection string for a node, without the password."""
    settings = host.settings()
    verified = {"sslmode": "verify-full", "sslrootcert": host.PATRONI / "tls" / "ca.crt"}
    return conninfo(
        host=address,
        port=settings.port,
        user=settings.superuser,
        dbname=database,
        application_name="kbpg backup",
        keepalives_idle=5,
        keepalives_interval=2,
        keepalives_count=5,
        **(verified if settings.tls and address != LOCAL else {}),
    )


@contextmanager
def connect(address: str = LOCAL, database: str = "postgres") -> Iterator[psycopg.Connection[Any]]:
    """Connect to a node as the superuser. Database errors become `AgentError`."""
    import psycopg

    try:
        with psycopg.connect(
            node_conninfo(address, database),
            password=_superuser_password(),
            connect_timeout=5,
            tcp_user_timeout=15_000,
            options=format_options(
                OWN_SETTINGS | {"search_path": "pg_catalog", "synchronous_commit": "local"}
            ),
            autocommit=True,
        ) as connection:
            disable_transaction_timeout(connection)
            yield connection
    except psycopg.Error as error:
        raise AgentError(f"PostgreSQL at {address}: {' '.join(str(error).split())}") from error


@dataclass(frozen=True)
class LocalStatus:
    """This host's PostgreSQL. `timeline` is 0 on a replica that is not streaming; `lsn` is written or replayed."""

    primary: bool
    timeline: int
    lsn: int


_STATUS = """
select not pg_is_in_recovery(),
       case when pg_is_in_recovery() then (select received_tli from pg_stat_wal_receiver where status = 'streaming')
            else ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int end,
       case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_lsn() end::text
"""


def local_status() -> LocalStatus | None:
    """Query this host's PostgreSQL; None if it does not accept connections."""
    with suppress(AgentError, OSError), connect() as connection:
        return read_status(connection)
    return None


def read_status(connection: psycopg.Connection[Any]) -> LocalStatus:
    primary, timeline, lsn = connection.execute(_STATUS).fetchall()[0]
    return LocalStatus(primary, timeline or 0, parse_lsn(lsn))


def _call_patroni_api(path: str, body: bytes | None = None, headers: dict[str, str] | None = None) -> Any:
    import ssl
    import urllib.request

    api = _read_patroni_config("patroni.yml")["restapi"]
    context = None
    if "certfile" in api:
        context = ssl.create_default_context(cafile=api["cafile"])
        context.load_cert_chain(api["certfile"], api["keyfile"])
    url = f"{'https' if context else 'http'}://{api['connect_address']}{path}"
    request = urllib.request.Request(url, body, headers or {}, method="PATCH" if body else "GET")  # noqa: S310
    with urllib.request.urlopen(request, timeout=10, context=context) as response:  # noqa: S310
        return json.load(response)


def node_status() -> dict[str, Any]:
    """Return the local Patroni's status. Unlike `local_status`, this needs no password."""
    try:
        return dict(_call_patroni_api("/patroni"))
    except (OSError, ValueError) as error:
        raise AgentError(f"PostgreSQL or Patroni on this host is not responding: {error}") from error


def members() -> list[dict[str, Any]]:
    """Return the cluster's members as the local Patroni knows them; none if it does not respond."""
    try:
        return list(_call_patroni_api("/cluster").get("members") or ())
    except (OSError, ValueError):
        return []


def primary() -> dict[str, Any] | None:
    """Return the member that holds the leader lock and is running."""
    return next((m for m in members() if m.get("role") == "leader" and m.get("state") == "running"), None)


def is_standby_site() -> bool:
    """Return whether the other site archives. A standby, or a former source, must upload nothing."""
    with suppress(OSError, ValueError, KeyError):
        return (
            "site" in _read_patroni_config("patroni.yml")["kbpg"] and not _call_patroni_api("/site")["active"]
        )
    return False


def holds_leader_lock(timeout: float = 15.0) -> bool:
    """Wait for any primary, then return whether it is this node."""
    found = Poll(timeout, 0.5).until(primary)
    return found is not None and found["name"] == local_node_name()


def resume_patroni() -> None:
    """End Patroni's maintenance mode."""
    login = _read_patroni_config("secrets.yml")["restapi"]["authentication"]
    token = base64.b64encode(f"{login['username']}:{login['password']}".encode()).decode()
    headers = {"Content-Type": "application/json", "Authorization": f"Basic {token}"}
    _call_patroni_api("/config", b'{"pause": null, "kbpg_unconfirmed_pause": null}', headers)
