"""How to connect: what a client has to know of a database, and how each driver wants it written."""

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


# --- What a client has to know ---


CONNECT_TIMEOUT = 3
"""Seconds a client gives one address before it tries the next, or fails and can try again; libpq's minimum is 2.
Without it a client waits minutes for an address that does not answer."""


class UriKind(StrEnum):
    """The ways in: HAProxy to the leader, PgBouncer to it, and each of them to the replicas."""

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
    """A database, where it is served, and who logs in; without a password, `***` is shown in its place.

    `ca_file` is the certificate that every server is verified with, None where `tls` is off. `read_write`: the server
    has to accept writes. `read_only`: the session has to refuse them.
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
        """Return the load balancer, or else every proxy, for a database of the inventory.

        `database` is by default the application's; `role`, in place of `user`, one of the inventory's own that logs
        in.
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
            # Right after a failover HAProxy may still lead to the old leader. Not through PgBouncer: it repeats
            # the in_hot_standby of its first server connection to every client (pgbouncer issue 859), so that one
            # connection made during a promotion would lock out clients with target_session_attrs for good.
            read_write=kind is UriKind.DIRECT,
            # Replicas refuse writes by themselves; the leader, where it serves reads, because the session asks for it
            read_only=kind is UriKind.READ_ONLY and inventory.haproxy.read_fallback == "primary",
        )

    @property
    def shown_password(self) -> str:
        """Return the password, or what stands in its place."""
        return MASK if self.password is None else self.password.reveal()


def authority(inventory: Inventory) -> str | None:
    """Return the file with the certificate that every server is verified with; None where `tls` is off."""
    return None if inventory.tls.mode == "off" else str(authority_file(inventory))


def verified(ca_file: str | None) -> dict[str, str]:
    """Return libpq's options for a connection whose server proves who it is; none without a certificate."""
    return {"sslmode": "verify-full", "sslrootcert": ca_file} if ca_file else {}


# --- libpq: psql, psycopg, Ruby's pg and all others that are made of it (PostgreSQL's manual, 34.1.1.2) ---


READ_ONLY = "-c default_transaction_read_only=on"
"""What a session for reads asks for, in the startup parameter `options`."""


def libpq(to: Endpoint) -> str:
    """Return a URI that names every address. Every option in it is known to libpq 12 and newer."""
    return _url("postgresql", to, _libpq_options(to))


def _libpq_options(to: Endpoint) -> dict[str, str]:
    """Return the options besides address, database and login, by libpq's names."""
    options = verified(to.ca_file)
    # With one address too: a load balancer that moves to another machine leaves its clients as silent a connection.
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


# --- URLs of other drivers: each refuses, or sends to the server, what it does not know ---


def jdbc(to: Endpoint) -> str:
    """Return the URL of Java's driver; its options have names of their own (documentation of pgJDBC)."""
    login = {"user": to.user, "password": to.shown_password}
    options = {**verified(to.ca_file), "connectTimeout": str(CONNECT_TIMEOUT), "tcpKeepAlive": "true"}
    if to.read_write:
        options["targetServerType"] = "primary"
    hosts = ",".join(f"{_host(host)}:{to.port}" for host in to.hosts)
    query = urlencode(login | options | _session(to), safe=MASK, quote_via=quote)
    return f"jdbc:postgresql://{hosts}/{_encoded(to.database)}?{query}"


def plain_url(to: Endpoint, **more: str) -> str:
    """Return a URL with one address and no option but those of TLS and the session, and `more`: what most take."""
    return _url("postgresql", replace(to, hosts=to.hosts[:1]), verified(to.ca_file) | more | _session(to))


def lib_pq(to: Endpoint) -> str:
    """Return the URL of Go's lib/pq.

    It prepares a query with values without a name, and sends the values later on: PgBouncer may give them to another
    server connection. With `binary_parameters` it sends both at once.
    """
    return plain_url(to, binary_parameters="yes") if to.pooled else plain_url(to)


def asyncpg(to: Endpoint) -> str:
    """Return the URL of Python's asyncpg: what it does not know becomes a setting of the session."""
    return _url("postgresql", to, verified(to.ca_file) | _read_write(to) | _session(to))


def pgx(to: Endpoint) -> str:
    """Return the URL of Go's pgx: what it does not know becomes a setting of the session."""
    timeout = {"connect_timeout": str(CONNECT_TIMEOUT)}
    return _url("postgresql", to, verified(to.ca_file) | timeout | _read_write(to) | _session(to))


def _read_write(to: Endpoint) -> dict[str, str]:
    return {"target_session_attrs": "read-write"} if to.read_write else {}


def sqlalchemy(to: Endpoint) -> str:
    """Return the URL of SQLAlchemy with psycopg: several addresses are an option, `host`, that is repeated."""
    if len(to.hosts) == 1:
        return _url("postgresql+psycopg", to, _libpq_options(to))
    hosts = "&".join(f"host={_encoded(f'{host}:{to.port}')}" for host in to.hosts)
    return (
        f"postgresql+psycopg://{_login(to)}@/{_encoded(to.database)}?{hosts}&{_query(_libpq_options(to))[1:]}"
    )


# --- Source code and configuration of applications ---


def django(to: Endpoint) -> str:
    """Return the DATABASES of Django's settings."""
    options = "".join(
        f"\n            {_json(name)}: {_json(text)}," for name, text in _libpq_options(to).items()
    )
    # A cursor of the server's lives in a session, which a transaction pool gives to others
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
    """Return the entry of Rails' config/database.yml, which is a template of ERB before it is YAML."""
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
        # It ends prepared statements by SQL, and PgBouncer has them under other names: the transaction is lost.
        # Migrations lock the database for a session, which a pool has none of
        keys |= {"prepared_statements": False, "advisory_locks": False}
    lines = [f"  {name}: {_json(value)}".replace("<%", r"\u003c%") for name, value in keys.items()]
    return "\n".join(["production:", *lines])


def php(to: Endpoint) -> str:
    """Return the expression that connects with PHP's PDO."""
    options = ["PDO::ATTR_ERRMODE => PDO::ERRMODE_EXCEPTION", f"PDO::ATTR_TIMEOUT => {CONNECT_TIMEOUT}"]
    if to.pooled:
        # PDO ends prepared statements by SQL, and PgBouncer has them under other names: the transaction is lost,
        # and commit() returns true. Without them values still travel apart from the statement
        options.append("PDO::PGSQL_ATTR_DISABLE_PREPARES => true")
    # PDO adds a connect_timeout of its own, which wins
    words = {name: text for name, text in _libpq_options(to).items() if name != "connect_timeout"}
    texts = (f"pgsql:{_words(to, words)}", to.user, to.shown_password)
    return f"new PDO({', '.join(map(_single_quoted, texts))}, [{', '.join(options)}])"


def perl(to: Endpoint) -> str:
    """Return the expression that connects with Perl's DBI and DBD::Pg."""
    options = ["RaiseError => 1", "AutoCommit => 1"]
    if to.pooled:
        options.append("pg_server_prepare => 0")  # for the reason that PHP has
    texts = (f"dbi:Pg:{_words(to, _libpq_options(to))}", to.user, to.shown_password)
    return f"DBI->connect({', '.join(map(_single_quoted, texts))}, {{{', '.join(options)}}})"


def _words(to: Endpoint, options: Mapping[str, str]) -> str:
    """Return libpq's other notation, as PDO and DBI want it: with semicolons for spaces, texts in quotes."""
    words = {"host": ",".join(to.hosts), "port": str(to.port), "dbname": to.database, **options}
    return ";".join(f"{name}={_word(text)}" for name, text in words.items())


def _word(text: str) -> str:
    if ";" in text:
        raise UsageError(
            f"{text}: PHP and Perl take the ; for the end of an option", hint="use another --format"
        )
    return text if re.fullmatch(r"[\w.,:/-]+", text, re.ASCII) else _single_quoted(text)


def _single_quoted(text: str) -> str:
    """Return a text in quotes, as PHP, Perl and libpq read it."""
    escaped = text.replace("\\", "\\\\").replace("'", "\\'")
    return f"'{escaped}'"


def _json(value: str | int | bool) -> str:
    """Return a value as JSON has it, which is also one of YAML, and a text of Python."""
    return json.dumps(value, ensure_ascii=False)


# --- The environment of a process, as files of it are written ---


_BARE = re.compile(r"[\w.,:/@%+=-]*", re.ASCII)
"""What every reader takes as it stands."""


def env(to: Endpoint) -> str:
    """Return a .env file that shells, Docker Compose and dotenv libraries read the same.

    A variable that has no notation in which they agree is left out, with a word about it: only a password can be one,
    and DATABASE_URL has that too.
    """
    lines = [
        "# docker run --env-file takes quotes for a part of the value: kbpg uri --format docker is for it"
    ]
    for name, value in _environment(to).items():
        quoted = _in_env(value)
        lines.append(
            f"# {name}: readers of this file would not agree about it; it is in DATABASE_URL"
            if quoted is None
            else f"{name}={quoted}"
        )
    return "\n".join(lines)


def docker(to: Endpoint) -> str:
    """Return the file for `docker run --env-file`, which takes every character after the = for the value."""
    return "\n".join(f"{name}={value}" for name, value in _environment(to).items())


def _environment(to: Endpoint) -> dict[str, str]:
    """Return DATABASE_URL, which most frameworks read, and libpq's own variables (PostgreSQL's manual, 34.15)."""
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
    """Return a value in the quotes that it needs; None where readers differ, whatever the quotes.

    In single quotes, a shell knows no escapes and others do; in double quotes, each has its own. Python's dotenv
    replaces ${NAME} in both.
    """
    if _BARE.fullmatch(value):
        return value
    if not re.search(r"['\\]|\$\{", value):
        return f"'{value}'"
    return None if re.search(r'["$`\\!]', value) else f'"{value}"'


# --- All of them, by name ---


@dataclass(frozen=True)
class Format:
    """How a connection is written, and for whom.

    `one_address` is what of it names a single address, the first one, because that is all its readers take.
    """

    of: str
    write: Callable[[Endpoint], str]
    one_address: str = ""

    def alone(self, to: Endpoint) -> str:
        """Return what has to be said of the addresses that are left out, empty where none is."""
        if not self.one_address or len(to.hosts) == 1:
            return ""
        return (
            f"{self.one_address} names {to.hosts[0]} alone, as its readers take one address: without that proxy they "
            "cannot connect; a load balancer before the proxies helps (docs/connecting.md)"
        )


DEFAULT = "libpq"
FORMATS: Mapping[str, Format] = {
    DEFAULT: Format("psql, psycopg, Ruby's pg and all that use libpq", libpq),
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
"""What `kbpg uri --format` knows, in the order of its help."""
