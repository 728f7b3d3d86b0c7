"""Connection settings for clients, in the format of each driver."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import TYPE_CHECKING, Literal
from urllib.parse import quote, urlencode

from kbpg.errors import UsageError
from kbpg.hosts.trust import authority_file
from kbpg.inventory.prediction import KEEPALIVE_IDLE, KEEPALIVE_INTERVAL, TCP_USER_TIMEOUT
from kbpg.inventory.types import read_name
from kbpg.secret import MASK, Secret

if TYPE_CHECKING:
    from kbpg.credentials.model import Credentials
    from kbpg.inventory.model import Inventory


# --- Connection settings ---


CONNECT_TIMEOUT = 3
"""Seconds that a client waits for one address before it tries the next or fails; libpq's minimum is 2. Without it a
client waits minutes for an unresponsive address."""


class UriKind(StrEnum):
    """The route of a connection: to the primary or the replicas, through HAProxy alone or through PgBouncer."""

    DIRECT = "direct"
    POOLED = "pooled"
    READ_ONLY = "read-only"
    READ_ONLY_POOLED = "read-only-pooled"

    @property
    def pooled(self) -> bool:
        """Return whether it goes through PgBouncer."""
        return self in (UriKind.POOLED, UriKind.READ_ONLY_POOLED)


@dataclass(frozen=True)
class Endpoint:
    """A database, its addresses and a login. Without a password, `***` is shown in its place.

    `ca_file` is the CA certificate that verifies every server, None if `tls` is off. With `read_write` the server
    must accept writes; with `read_only` the session must reject them.
    """

    hosts: tuple[str, ...]
    port: int
    database: str
    user: str
    password: Secret | None = None
    ca_file: str | None = None
    pooled: bool = False
    read_write: bool = False
    read_only: bool = False

    @classmethod
    def of(
        cls,
        inventory: Inventory,
        credentials: Credentials,
        kind: UriKind = UriKind.POOLED,
        *,
        user: Literal["app", "superuser"] = "app",
        role: str | None = None,
        database: str | None = None,
        show_password: bool = False,
    ) -> Endpoint:
        """Return the endpoint of an inventory database: the load balancer if there is one, otherwise every proxy.

        `database` defaults to the application's. `role` names a login role of the inventory and overrides `user`.
        """
        name = credentials.app_user if user == "app" else credentials.superuser
        password = credentials.app_password if user == "app" else credentials.superuser_password
        if role is not None:
            name, password = role, credentials.roles[role]
        ports, balancer = inventory.ports, inventory.cluster.load_balancer
        database = database or inventory.cluster.database
        return cls(
            hosts=(str(balancer),) if balancer else tuple(str(proxy.address) for proxy in inventory.proxies),
            port=ports.pgbouncer
            if kind.pooled
            else ports.replicas
            if kind is UriKind.READ_ONLY
            else ports.primary,
            database=read_name(database) if kind is UriKind.READ_ONLY_POOLED else database,
            user=name,
            password=password if show_password else None,
            ca_file=authority(inventory),
            pooled=kind.pooled,
            # Right after a failover HAProxy may still route to the old primary. Not set for PgBouncer: it reports
            # the in_hot_standby of its first server connection to every client (pgbouncer issue 859), so one
            # connection made during a promotion would permanently lock out clients that use target_session_attrs.
            read_write=kind is UriKind.DIRECT,
            # Replicas reject writes anyway; a primary that serves reads does so only if the session requests it
            read_only=kind is UriKind.READ_ONLY and inventory.haproxy.read_fallback == "primary",
        )

    @property
    def shown_password(self) -> str:
        return MASK if self.password is None else self.password.reveal()


def authority(inventory: Inventory) -> str | None:
    """Return the path of the CA certificate that verifies every server; None if `tls` is off."""
    return None if inventory.tls.mode == "off" else str(authority_file(inventory))


def verified(ca_file: str | None) -> dict[str, str]:
    """Return libpq's options for verifying the server; none without a CA certificate."""
    return {"sslmode": "verify-full", "sslrootcert": ca_file} if ca_file else {}


# --- libpq: psql, psycopg, Ruby's pg and other drivers built on it (PostgreSQL manual, 34.1.1.2) ---


READ_ONLY = "-c default_transaction_read_only=on"
"""The startup parameter `options` of a read-only session."""


def libpq(to: Endpoint) -> str:
    """Return a URI that lists every address. All its options are supported by libpq 12 and newer."""
    return _url("postgresql", to, _libpq_options(to))


def _libpq_options(to: Endpoint) -> dict[str, str]:
    """Return the libpq options other than address, database and login."""
    options = verified(to.ca_file)
    # Also needed with a single address: a load balancer that moves to another machine leaves dead connections too.
    options["connect_timeout"] = str(CONNECT_TIMEOUT)
    options["tcp_user_timeout"] = str(TCP_USER_TIMEOUT)
    options["keepalives_idle"] = str(KEEPALIVE_IDLE)
    options["keepalives_interval"] = str(KEEPALIVE_INTERVAL)
    if to.read_write:
        options["target_session_attrs"] = "read-write"
    return options | _session(to)


def _session(to: Endpoint) -> dict[str, str]:
    return {"options": READ_ONLY} if to.read_only else {}


def _url(scheme: str, to: Endpoint, options: Mapping[str, str]) -> str:
    hosts = ",".join(f"{_host(host)}:{to.port}" for host in to.hosts)
    return f"{scheme}://{_login(to)}@{hosts}/{_encoded(to.database)}{_query(options)}"


def _login(to: Endpoint) -> str:
    password = MASK if to.password is None else _encoded(to.password.reveal())
    return f"{_encoded(to.user)}:{password}"


def _query(options: Mapping[str, str]) -> str:
    return f"?{urlencode(options, quote_via=quote)}" if options else ""


def _host(address: str) -> str:
    return f"[{address}]" if ":" in address else _encoded(address)


def _encoded(text: str) -> str:
    return quote(text, safe="")


# --- URLs for other drivers, which reject unknown options or pass them to the server ---


def jdbc(to: Endpoint) -> str:
    """Return the URL for pgJDBC, which has its own option names."""
    login = {"user": to.user, "password": to.shown_password}
    options = {**verified(to.ca_file), "connectTimeout": str(CONNECT_TIMEOUT), "tcpKeepAlive": "true"}
    if to.read_write:
        options["targetServerType"] = "primary"
    hosts = ",".join(f"{_host(host)}:{to.port}" for host in to.hosts)
    query = urlencode(login | options | _session(to), safe=MASK, quote_via=quote)
    return f"jdbc:postgresql://{hosts}/{_encoded(to.database)}?{query}"


def plain_url(to: Endpoint, **more: str) -> str:
    """Return a URL that most drivers accept: one address, and only the TLS and session options plus `more`."""
    return _url("postgresql", replace(to, hosts=to.hosts[:1]), verified(to.ca_file) | more | _session(to))


def lib_pq(to: Endpoint) -> str:
    """Return the URL for Go's lib/pq.

    It prepares a parameterized query as an unnamed statement and sends the values later, so PgBouncer may pass them
    to another server connection. With `binary_parameters` it sends both at once.
    """
    return plain_url(to, binary_parameters="yes") if to.pooled else plain_url(to)


def asyncpg(to: Endpoint) -> str:
    """Return the URL for Python's asyncpg, which treats unknown options as session settings."""
    return _url("postgresql", to, verified(to.ca_file) | _read_write(to) | _session(to))


def pgx(to: Endpoint) -> str:
    """Return the URL for Go's pgx, which treats unknown options as session settings."""
    timeout = {"connect_timeout": str(CONNECT_TIMEOUT)}
    return _url("postgresql", to, verified(to.ca_file) | timeout | _read_write(to) | _session(to))


def _read_write(to: Endpoint) -> dict[str, str]:
    return {"target_session_attrs": "read-write"} if to.read_write else {}


def sqlalchemy(to: Endpoint) -> str:
    """Return the URL for SQLAlchemy with psycopg. Multiple addresses are given as repeated `host` options."""
    if len(to.hosts) == 1:
        return _url("postgresql+psycopg", to, _libpq_options(to))
    hosts = "&".join(f"host={_encoded(f'{host}:{to.port}')}" for host in to.hosts)
    return (
        f"postgresql+psycopg://{_login(to)}@/{_encoded(to.database)}?{hosts}&{_query(_libpq_options(to))[1:]}"
    )


# --- Application source code and configuration ---


def django(to: Endpoint) -> str:
    """Return DATABASES for Django's settings."""
    options = "".join(
        f"\n            {_json(name)}: {_json(text)}," for name, text in _libpq_options(to).items()
    )
    # A server-side cursor belongs to a session, which a transaction pool shares between clients
    cursors = '\n        "DISABLE_SERVER_SIDE_CURSORS": True,' if to.pooled else ""
    return f"""\
DATABASES = {{
    "default": {{
        "ENGINE": "django.db.backends.postgresql",
        "HOST": {_json(",".join(to.hosts))},
        "PORT": {to.port},
        "NAME": {_json(to.database)},
        "USER": {_json(to.user)},
        "PASSWORD": {_json(to.shown_password)},
        "OPTIONS": {{{options}
        }},{cursors}
    }}
}}"""


def rails(to: Endpoint) -> str:
    """Return the entry for Rails' config/database.yml, which is processed by ERB before it is parsed as YAML."""
    keys: dict[str, str | int | bool] = {
        "adapter": "postgresql",
        "host": ",".join(to.hosts),
        "port": to.port,
        "database": to.database,
        "username": to.user,
        "password": to.shown_password,
        **_libpq_options(to),
    }
    if to.pooled:
        # Rails deallocates prepared statements with SQL, but PgBouncer has renamed them, so the transaction aborts.
        # Migrations take a session-level advisory lock, which does not work in a transaction pool
        keys |= {"prepared_statements": False, "advisory_locks": False}
    lines = [f"  {name}: {_json(value)}".replace("<%", r"\u003c%") for name, value in keys.items()]
    return "\n".join(["production:", *lines])


def php(to: Endpoint) -> str:
    """Return the expression that connects with PHP's PDO."""
    options = ["PDO::ATTR_ERRMODE => PDO::ERRMODE_EXCEPTION", f"PDO::ATTR_TIMEOUT => {CONNECT_TIMEOUT}"]
    if to.pooled:
        # PDO deallocates prepared statements with SQL, but PgBouncer has renamed them, so the transaction aborts
        # while commit() returns true. With prepares disabled, values are still sent separately from the statement
        options.append("PDO::PGSQL_ATTR_DISABLE_PREPARES => true")
    # PDO appends its own connect_timeout, which takes precedence
    words = {name: text for name, text in _libpq_options(to).items() if name != "connect_timeout"}
    texts = (f"pgsql:{_words(to, words)}", to.user, to.shown_password)
    return f"new PDO({', '.join(map(_single_quoted, texts))}, [{', '.join(options)}])"


def perl(to: Endpoint) -> str:
    """Return the expression that connects with Perl's DBI and DBD::Pg."""
    options = ["RaiseError => 1", "AutoCommit => 1"]
    if to.pooled:
        options.append("pg_server_prepare => 0")  # for the same reason as in PHP
    texts = (f"dbi:Pg:{_words(to, _libpq_options(to))}", to.user, to.shown_password)
    return f"DBI->connect({', '.join(map(_single_quoted, texts))}, {{{', '.join(options)}}})"


def _words(to: Endpoint, options: Mapping[str, str]) -> str:
    """Return libpq's keyword/value format as PDO and DBI expect it: separated by semicolons instead of spaces."""
    words = {"host": ",".join(to.hosts), "port": str(to.port), "dbname": to.database, **options}
    return ";".join(f"{name}={_word(text)}" for name, text in words.items())


def _word(text: str) -> str:
    if ";" in text:
        raise UsageError(
            f'{text}: PHP and Perl treat ";" as the end of an option', hint="use another --format"
        )
    return text if re.fullmatch(r"[\w.,:/-]+", text, re.ASCII) else _single_quoted(text)


def _single_quoted(text: str) -> str:
    """Quote a string for PHP, Perl and libpq."""
    escaped = text.replace("\\", "\\\\").replace("'", "\\'")
    return f"'{escaped}'"


def _json(value: str | int | bool) -> str:
    """Return a JSON literal, which is also valid YAML and, for a string, valid Python."""
    return json.dumps(value, ensure_ascii=False)


# --- Environment files ---


_BARE = re.compile(r"[\w.,:/@%+=-]*", re.ASCII)
"""Values that no parser needs quoted."""


def env(to: Endpoint) -> str:
    """Return a .env file that shells, Docker Compose and dotenv libraries all parse the same way.

    A variable that cannot be quoted portably is replaced by a comment. That can only be the password, which is also
    in DATABASE_URL.
    """
    lines = [
        "# docker run --env-file treats quotes as part of the value: use kbpg uri --format docker for that"
    ]
    for name, value in _environment(to).items():
        quoted = _in_env(value)
        lines.append(
            f"# {name}: omitted because it cannot be quoted portably; it is in DATABASE_URL"
            if quoted is None
            else f"{name}={quoted}"
        )
    return "\n".join(lines)


def docker(to: Endpoint) -> str:
    """Return a file for `docker run --env-file`, which takes everything after the = literally."""
    return "\n".join(f"{name}={value}" for name, value in _environment(to).items())


def _environment(to: Endpoint) -> dict[str, str]:
    """Return DATABASE_URL, which most frameworks read, and libpq's variables (PostgreSQL manual, 34.15)."""
    names = {
        "sslmode": "PGSSLMODE",
        "sslrootcert": "PGSSLROOTCERT",
        "connect_timeout": "PGCONNECT_TIMEOUT",
        "target_session_attrs": "PGTARGETSESSIONATTRS",
        "options": "PGOPTIONS",
    }
    options = _libpq_options(to)
    return {
        "DATABASE_URL": plain_url(to),
        "PGHOST": ",".join(to.hosts),
        "PGPORT": str(to.port),
        "PGDATABASE": to.database,
        "PGUSER": to.user,
        "PGPASSWORD": to.shown_password,
        **{variable: options[name] for name, variable in names.items() if name in options},
    }


def _in_env(value: str) -> str | None:
    """Quote a value as needed; return None if parsers would disagree with any quoting.

    In single quotes, shells have no escapes but other parsers do; in double quotes, each has its own. Python's
    dotenv expands ${NAME} in both.
    """
    if _BARE.fullmatch(value):
        return value
    if not re.search(r"['\\]|\$\{", value):
        return f"'{value}'"
    return None if re.search(r'["$`\\!]', value) else f'"{value}"'


# --- All formats ---


@dataclass(frozen=True)
class Format:
    """An output format: `of` describes the clients that use it.

    `one_address` names the part that contains only the first address, because those clients accept only one.
    """

    of: str
    write: Callable[[Endpoint], str]
    one_address: str = ""

    def alone(self, to: Endpoint) -> str:
        """Return a warning if the format omits addresses, otherwise ""."""
        if not self.one_address or len(to.hosts) == 1:
            return ""
        return (
            f"{self.one_address} contains only {to.hosts[0]}, because these clients accept a single address: they "
            "cannot connect while that proxy is down; a load balancer avoids this (docs/connecting.md)"
        )


DEFAULT = "libpq"
FORMATS: Mapping[str, Format] = {
    DEFAULT: Format("psql, psycopg, Ruby's pg and other libpq clients", libpq),
    "jdbc": Format("Java", jdbc),
    "node": Format("Node.js: pg", plain_url, one_address="the URL"),
    "sqlalchemy": Format("Python: SQLAlchemy with psycopg", sqlalchemy),
    "django": Format("Python: Django's settings.py", django),
    "asyncpg": Format("Python: asyncpg", asyncpg),
    "go": Format("Go: pgx", pgx),
    "pq": Format("Go: lib/pq", lib_pq, one_address="the URL"),
    "php": Format("PHP: PDO", php),
    "rails": Format("Ruby on Rails' database.yml", rails),
    "perl": Format("Perl: DBI", perl),
    "env": Format("a .env file", env, one_address="DATABASE_URL"),
    "docker": Format("a file for docker run --env-file", docker, one_address="DATABASE_URL"),
}
"""The values of `kbpg uri --format`, in the order of its help."""
