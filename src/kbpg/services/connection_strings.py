"""Connection settings for clients, in the format of each driver."""

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Literal
from urllib.parse import quote, urlencode

from kbpg.common.errors import CredentialsError, UsageError
from kbpg.common.secret import MASK, Secret
from kbpg.credentials.scram import is_verifier
from kbpg.engine.transport.trust import ca_certificate_file
from kbpg.inventory import client_timeouts
from kbpg.inventory.types import read_only_database_name
lazy from kbpg.credentials.model import Credentials
lazy from kbpg.inventory.model import Inventory

# --- Connection settings ---


class UriKind(StrEnum):
    """The route of a connection: to the primary or the replicas, through HAProxy alone or through PgBouncer."""

    DIRECT = "direct"
    POOLED = "pooled"
    READ_ONLY = "read-only"
    READ_ONLY_POOLED = "read-only-pooled"

    @property
    def is_pooled(self) -> bool:
        return self in (UriKind.POOLED, UriKind.READ_ONLY_POOLED)


@dataclass(frozen=True)
class Endpoint:
    """A database, its addresses and a login. Without a password, `***` is shown in its place.

    `ca_file` is the CA certificate that verifies every server, None if `tls` is off. With `read_write` the server
    must accept writes; with `read_only` the session must reject them. `fast_detection` selects short timeouts.
    `direct_port` bypasses PgBouncer, and is set only for a pooled endpoint of the primary.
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
    fast_detection: bool = False
    direct_port: int | None = None

    @classmethod
    def from_inventory(
        cls,
        inventory: Inventory,
        credentials: Credentials,
        kind: UriKind = UriKind.POOLED,
        *,
        user: Literal["app", "superuser"] = "app",
        role: str | None = None,
        database: str | None = None,
        show_password: bool = False,
        fast_detection: bool = False,
    ) -> Endpoint:
        """Return the endpoint of an inventory database: the load balancer if there is one, otherwise every proxy.

        `database` defaults to the application's. `role` names a login role of the inventory and overrides `user`.
        """
        name = credentials.app_user if user == "app" else credentials.superuser
        password = credentials.app_password if user == "app" else credentials.superuser_password
        if role is not None:
            name = role
            password = credentials.roles[role]
        if show_password and is_verifier(password):
            raise CredentialsError(
                f"the password of {name} is unknown: {inventory.credentials_path} has only its verifier",
                hint="take it from your application's configuration, or set a new one with kbpg credentials rotate",
            )
        ports, balancer = inventory.ports, inventory.client_address
        database = database or inventory.cluster.database
        return cls(
            hosts=(str(balancer),) if balancer else tuple(str(proxy.address) for proxy in inventory.proxies),
            port=ports.pgbouncer
            if kind.is_pooled
            else ports.replicas
            if kind is UriKind.READ_ONLY
            else ports.primary,
            database=read_only_database_name(database) if kind is UriKind.READ_ONLY_POOLED else database,
            user=name,
            password=password if show_password else None,
            ca_file=ca_file_path(inventory),
            pooled=kind.is_pooled,
            # Right after a failover HAProxy may still route to the old primary. Not set for PgBouncer: it reports
            # the in_hot_standby of its first server connection to every client (pgbouncer issue 859), so one
            # connection made during a promotion would permanently lock out clients that use target_session_attrs.
            read_write=kind is UriKind.DIRECT,
            # Replicas reject writes anyway; a primary that serves reads does so only if the session requests it
            read_only=kind is UriKind.READ_ONLY and inventory.haproxy.read_fallback == "primary",
            fast_detection=fast_detection,
            direct_port=ports.primary if kind is UriKind.POOLED else None,
        )

    @property
    def connect_timeout(self) -> int:
        """Return the seconds that a login may take at each address."""
        if self.fast_detection:
            return client_timeouts.FAST_CONNECT_TIMEOUT
        if len(self.hosts) == 1:
            return client_timeouts.SINGLE_ADDRESS_CONNECT_TIMEOUT
        return client_timeouts.CONNECT_TIMEOUT

    @property
    def tcp_options(self) -> Mapping[str, int]:
        """Return libpq's options for detecting a dead proxy or load balancer."""
        if self.fast_detection:
            return client_timeouts.FAST_DETECTION_OPTIONS
        return client_timeouts.KEEPALIVE_OPTIONS

    @property
    def password_or_mask(self) -> str:
        return MASK if self.password is None else self.password.reveal()


def ca_file_path(inventory: Inventory) -> str | None:
    """Return the path of the CA certificate that verifies every server; None if `tls` is off."""
    return None if inventory.tls.mode == "off" else str(ca_certificate_file(inventory))


def tls_verify_options(ca_file: str | None) -> dict[str, str]:
    """Return libpq's options for verifying the server; none without a CA certificate."""
    return {"sslmode": "verify-full", "sslrootcert": ca_file} if ca_file else {}


# --- libpq: psql, psycopg, Ruby's pg and other drivers built on it (PostgreSQL manual, 34.1.1.2) ---


READ_ONLY_SESSION_OPTION = "-c default_transaction_read_only=on"
"""The startup parameter `options` of a read-only session."""


def format_libpq_uri(to: Endpoint) -> str:
    """Return a URI that lists every address. All its options are supported by libpq 12 and newer."""
    return _format_url("postgresql", to, _libpq_options(to))


def _libpq_options(to: Endpoint) -> dict[str, str]:
    """Return the libpq options other than address, database and login."""
    options = tls_verify_options(to.ca_file)
    options["connect_timeout"] = str(to.connect_timeout)
    options |= {name: str(value) for name, value in to.tcp_options.items()}
    return options | _read_write_options(to) | _read_only_options(to)


def _read_only_options(to: Endpoint) -> dict[str, str]:
    return {"options": READ_ONLY_SESSION_OPTION} if to.read_only else {}


def _format_url(scheme: str, to: Endpoint, options: Mapping[str, str]) -> str:
    hosts = ",".join(f"{_format_host(host)}:{to.port}" for host in to.hosts)
    return (
        f"{scheme}://{_format_userinfo(to)}@{hosts}/{_url_encode(to.database)}{_format_query_string(options)}"
    )


def _format_userinfo(to: Endpoint) -> str:
    password = MASK if to.password is None else _url_encode(to.password.reveal())
    return f"{_url_encode(to.user)}:{password}"


def _format_query_string(options: Mapping[str, str]) -> str:
    return f"?{urlencode(options, quote_via=quote)}" if options else ""


def _format_host(address: str) -> str:
    return f"[{address}]" if ":" in address else _url_encode(address)


def _url_encode(text: str) -> str:
    return quote(text, safe="")


# --- URLs for other drivers, which reject unknown options or pass them to the server ---


def format_jdbc_url(to: Endpoint) -> str:
    """Return the URL for pgJDBC, which has its own option names."""
    login = {"user": to.user, "password": to.password_or_mask}
    options = {
        **tls_verify_options(to.ca_file),
        "connectTimeout": str(to.connect_timeout),
        "tcpKeepAlive": "true",
    }
    if to.ca_file:
        # pgJDBC waits only 5 s by default, but HAProxy holds new connections during a failover
        options["sslResponseTimeout"] = str(to.connect_timeout * 1000)
    if to.read_write:
        options["targetServerType"] = "primary"
    hosts = ",".join(f"{_format_host(host)}:{to.port}" for host in to.hosts)
    query = urlencode(login | options | _read_only_options(to), safe=MASK, quote_via=quote)
    return f"jdbc:postgresql://{hosts}/{_url_encode(to.database)}?{query}"


def format_single_host_url(to: Endpoint, **more: str) -> str:
    """Return a URL that most drivers accept: one address, and only the TLS and session options plus `more`."""
    return _format_url(
        "postgresql",
        replace(to, hosts=to.hosts[:1]),
        tls_verify_options(to.ca_file) | more | _read_only_options(to),
    )


def format_go_pq_url(to: Endpoint) -> str:
    """Return the URL for Go's lib/pq.

    It prepares a parameterized query as an unnamed statement and sends the values later, so PgBouncer may pass them
    to another server connection. With `binary_parameters` it sends both at once.
    """
    return format_single_host_url(to, binary_parameters="yes") if to.pooled else format_single_host_url(to)


def format_asyncpg_url(to: Endpoint) -> str:
    """Return the URL for Python's asyncpg, which treats unknown options as session settings."""
    return _format_url(
        "postgresql", to, tls_verify_options(to.ca_file) | _read_write_options(to) | _read_only_options(to)
    )


def format_pgx_url(to: Endpoint) -> str:
    """Return the URL for Go's pgx, which treats unknown options as session settings."""
    timeout = {"connect_timeout": str(to.connect_timeout)}
    return _format_url(
        "postgresql",
        to,
        tls_verify_options(to.ca_file) | timeout | _read_write_options(to) | _read_only_options(to),
    )


def _read_write_options(to: Endpoint) -> dict[str, str]:
    return {"target_session_attrs": "read-write"} if to.read_write else {}


def format_sqlalchemy_url(to: Endpoint) -> str:
    """Return the URL for SQLAlchemy with psycopg. Multiple addresses are given as repeated `host` options."""
    if len(to.hosts) == 1:
        return _format_url("postgresql+psycopg", to, _libpq_options(to))
    hosts = "&".join(f"host={_url_encode(f'{host}:{to.port}')}" for host in to.hosts)
    return f"postgresql+psycopg://{_format_userinfo(to)}@/{_url_encode(to.database)}?{hosts}&{_format_query_string(_libpq_options(to))[1:]}"


# --- Application source code and configuration ---


def format_django_settings(to: Endpoint) -> str:
    options = "".join(
        f"\n            {_json_literal(name)}: {_json_literal(text)},"
        for name, text in _libpq_options(to).items()
    )
    # A server-side cursor belongs to a session, which a transaction pool shares between clients
    cursors = '\n        "DISABLE_SERVER_SIDE_CURSORS": True,' if to.pooled else ""
    return f"""\
DATABASES = {{
    "default": {{
        "ENGINE": "django.db.backends.postgresql",
        "HOST": {_json_literal(",".join(to.hosts))},
        "PORT": {to.port},
        "NAME": {_json_literal(to.database)},
        "USER": {_json_literal(to.user)},
        "PASSWORD": {_json_literal(to.password_or_mask)},
        "OPTIONS": {{{options}
        }},{cursors}
    }}
}}"""


_IS_RAILS_DATABASE_TASK = "defined?(Rake.application) && Rake.application.top_level_tasks.grep(/\\bdb:/).any?"


def format_rails_config(to: Endpoint) -> str:
    """Return the entry for Rails' config/database.yml, which is processed by ERB before it is parsed as YAML.

    Tasks such as db:migrate bypass PgBouncer, because they hold a session-level advisory lock.
    """
    lines = _rails_settings(to)
    if to.direct_port is None:
        return "\n".join(["production:", *lines])
    direct = replace(to, port=to.direct_port, pooled=False, read_write=True, fast_detection=False)
    direct_lines = _rails_settings(direct)
    return "\n".join(
        [
            "production:",
            *(line for line in lines if line in direct_lines),
            f"<% if {_IS_RAILS_DATABASE_TASK} %>",
            *(line for line in direct_lines if line not in lines),
            "<% else %>",
            *(line for line in lines if line not in direct_lines),
            "<% end %>",
        ]
    )


def _rails_settings(to: Endpoint) -> list[str]:
    keys: dict[str, str | int | bool] = {
        "adapter": "postgresql",
        "host": ",".join(to.hosts),
        "port": to.port,
        "database": to.database,
        "username": to.user,
        "password": to.password_or_mask,
        **_libpq_options(to),
    }
    if to.pooled:
        # Rails deallocates prepared statements with SQL, but PgBouncer has renamed them, so the transaction aborts
        keys["prepared_statements"] = False
    return [f"  {name}: {_json_literal(value)}".replace("<%", r"\u003c%") for name, value in keys.items()]


def format_php_pdo(to: Endpoint) -> str:
    options = ["PDO::ATTR_ERRMODE => PDO::ERRMODE_EXCEPTION", f"PDO::ATTR_TIMEOUT => {to.connect_timeout}"]
    if to.pooled:
        # PDO deallocates prepared statements with SQL, but PgBouncer has renamed them, so the transaction aborts
        # while commit() returns true. With prepares disabled, values are still sent separately from the statement
        options.append("PDO::PGSQL_ATTR_DISABLE_PREPARES => true")
    # PDO appends its own connect_timeout, which takes precedence
    words = {name: text for name, text in _libpq_options(to).items() if name != "connect_timeout"}
    texts = (f"pgsql:{_format_dsn(to, words)}", to.user, to.password_or_mask)
    return f"new PDO({', '.join(map(_single_quote, texts))}, [{', '.join(options)}])"


def format_perl_dbi(to: Endpoint) -> str:
    options = ["RaiseError => 1", "AutoCommit => 1"]
    if to.pooled:
        options.append("pg_server_prepare => 0")  # for the same reason as in PHP
    texts = (f"dbi:Pg:{_format_dsn(to, _libpq_options(to))}", to.user, to.password_or_mask)
    return f"DBI->connect({', '.join(map(_single_quote, texts))}, {{{', '.join(options)}}})"


def _format_dsn(to: Endpoint, options: Mapping[str, str]) -> str:
    """Return libpq's keyword/value format as PDO and DBI expect it: separated by semicolons instead of spaces."""
    words = {"host": ",".join(to.hosts), "port": str(to.port), "dbname": to.database, **options}
    return ";".join(f"{name}={_quote_dsn_value(text)}" for name, text in words.items())


def _quote_dsn_value(text: str) -> str:
    if ";" in text:
        raise UsageError(
            f'{text}: PHP and Perl treat ";" as the end of an option', hint="use another --format"
        )
    return text if re.fullmatch(r"[\w.,:/-]+", text, re.ASCII) else _single_quote(text)


def _single_quote(text: str) -> str:
    """Quote a string for PHP, Perl and libpq."""
    escaped = text.replace("\\", "\\\\").replace("'", "\\'")
    return f"'{escaped}'"


def _json_literal(value: str | int | bool) -> str:
    """Return a JSON literal, which is also valid YAML and, for a string, valid Python."""
    return json.dumps(value, ensure_ascii=False)


# --- Environment files ---


_NEEDS_NO_QUOTES = re.compile(r"[\w.,:/@%+=-]*", re.ASCII)
"""Values that no parser needs quoted."""


def format_dotenv(to: Endpoint) -> str:
    """Return a .env file that shells, Docker Compose and dotenv libraries all parse the same way.

    A variable that cannot be quoted portably is replaced by a comment. That can only be the password, which is also
    in DATABASE_URL.
    """
    lines = [
        "# docker run --env-file treats quotes as part of the value: use kbpg uri --format docker for that"
    ]
    for name, value in _environment_variables(to).items():
        quoted = _quote_dotenv_value(value)
        lines.append(
            f"# {name}: omitted because it cannot be quoted portably; it is in DATABASE_URL"
            if quoted is None
            else f"{name}={quoted}"
        )
    return "\n".join(lines)


def format_docker_env_file(to: Endpoint) -> str:
    """Return a file for `docker run --env-file`, which takes everything after the = literally."""
    return "\n".join(f"{name}={value}" for name, value in _environment_variables(to).items())


def _environment_variables(to: Endpoint) -> dict[str, str]:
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
        "DATABASE_URL": format_single_host_url(to),
        "PGHOST": ",".join(to.hosts),
        "PGPORT": str(to.port),
        "PGDATABASE": to.database,
        "PGUSER": to.user,
        "PGPASSWORD": to.password_or_mask,
        **{variable: options[name] for name, variable in names.items() if name in options},
    }


def _quote_dotenv_value(value: str) -> str | None:
    """Quote a value as needed; return None if parsers would disagree with any quoting.

    In single quotes, shells have no escapes but other parsers do; in double quotes, each has its own. Python's
    dotenv expands ${NAME} in both.
    """
    if _NEEDS_NO_QUOTES.fullmatch(value):
        return value
    if not re.search(r"['\\]|\$\{", value):
        return f"'{value}'"
    return None if re.search(r'["$`\\!]', value) else f'"{value}"'


# --- All formats ---


@dataclass(frozen=True)
class ConnectionFormat:
    """An output format for some clients.

    `one_address` names the part that contains only the first address, because those clients accept only one.
    `pooled_note` is what those clients must change to use PgBouncer.
    """

    write: Callable[[Endpoint], str]
    one_address: str = ""
    pooled_note: str | None = None

    def notes(self, to: Endpoint) -> list[str]:
        """Return what the user must know that the format cannot express."""
        notes = []
        if self.one_address and len(to.hosts) > 1:
            notes.append(
                f"{self.one_address} contains only {to.hosts[0]}, because these clients accept a single address: "
                "they cannot connect while that proxy is down; a load balancer avoids this (docs/connecting.md)"
            )
        if self.pooled_note and to.pooled:
            notes.append(self.pooled_note)
        return notes


DEFAULT_FORMAT = "libpq"
FORMATS: Mapping[str, ConnectionFormat] = {
    DEFAULT_FORMAT: ConnectionFormat(format_libpq_uri),
    "jdbc": ConnectionFormat(format_jdbc_url),
    "node": ConnectionFormat(format_single_host_url, one_address="the URL"),
    "sqlalchemy": ConnectionFormat(format_sqlalchemy_url),
    "django": ConnectionFormat(format_django_settings),
    "asyncpg": ConnectionFormat(
        format_asyncpg_url,
        pooled_note="pass create_pool a reset coroutine that does nothing: its RESET ALL discards the connection's "
        "settings, and is slow before PostgreSQL 18 (docs/applications.md)",
    ),
    "go": ConnectionFormat(format_pgx_url),
    "pq": ConnectionFormat(format_go_pq_url, one_address="the URL"),
    "php": ConnectionFormat(format_php_pdo),
    "rails": ConnectionFormat(format_rails_config),
    "perl": ConnectionFormat(format_perl_dbi),
    "env": ConnectionFormat(format_dotenv, one_address="DATABASE_URL"),
    "docker": ConnectionFormat(format_docker_env_file, one_address="DATABASE_URL"),
}
"""The values of `kbpg uri --format`, in the order of its help."""
FAST_DETECTION_FORMATS = ("libpq", "sqlalchemy", "django", "php", "rails", "perl")
"""The formats that pass TCP options to libpq. It has no environment variables for them."""
