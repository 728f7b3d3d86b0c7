"""The inventory as a whole."""

from __future__ import annotations

import difflib
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, ClassVar, Final, Literal

from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    PlainValidator,
    PrivateAttr,
    WithJsonSchema,
    model_validator,
)

from kbpg.errors import UsageError
from kbpg.inventory import document
from kbpg.inventory.backup import Backup
from kbpg.inventory.document import Padded, Word, shown
from kbpg.inventory.monitoring import Monitoring
from kbpg.inventory.services import (
    BaseImages,
    Build,
    Cluster,
    Drills,
    Haproxy,
    Pgbouncer,
    Ports,
    Postgresql,
    Prepare,
    SettingName,
    Timers,
    Tls,
    Versions,
)
from kbpg.inventory.types import (
    EVERYWHERE,
    LONGEST_TIMEOUT,
    LOOPBACK,
    METRICS_ROLE,
    Address,
    Duration,
    EmptyList,
    Endpoint,
    Fingerprints,
    HostName,
    Identifier,
    IPv4Network,
    JumpHost,
    LocalPath,
    Seconds,
    Section,
    SshPort,
    Text,
    UserName,
    as_plain,
)
from kbpg.local import expanded

# --- Databases and roles besides the application's own: what a list entry of each may say ---


def _extension(value: str) -> str:
    if not re.fullmatch(r"[a-z][a-z0-9_-]{0,62}", value):
        raise ValueError(f"wanted the name of an extension such as pg_trgm or uuid-ossp, got {shown(value)}")
    return value


def _target(value: str) -> str:
    parts = value.split(".")
    if len(parts) > 2:
        raise ValueError(f"wanted a database or DATABASE.SCHEMA, got {shown(value)}")
    for part in parts:
        document.identifier(part)
    return value


def _group(value: str) -> str:
    """Check the name of a role to be a member of: PostgreSQL's own are named in the rules."""
    if not re.fullmatch(r"[a-z_][a-z0-9_]{0,62}", value):
        raise ValueError(f"wanted the name of a role, got {shown(value)}")
    return value


def _lower(value: Any) -> Any:
    """Return the name of a setting in the case that it is compared in: PostgreSQL writes some as TimeZone."""
    return value.lower() if isinstance(value, str) else value


def _setting(value: Any) -> Any:
    """Check the value of a setting: text as it is written, a number, true or false, names as a list, or null."""
    if isinstance(value, (list, tuple)) and all(isinstance(each, str) for each in value):
        return tuple(document.text(each) for each in value)
    if isinstance(value, Word):
        return str(value)
    if isinstance(value, Padded):
        return value.written
    if isinstance(value, str):
        return document.printable(value)
    if value is None or (isinstance(value, (int, float)) and math.isfinite(value)):
        return value
    raise ValueError(f"wanted text, a number, true, false, null or a list of names, got {shown(value)}")


ICU = "icu:"
"""How the name of a locale begins that is not the C library's, but ICU's."""
UNNAMED = "unnamed_entry_of_"
"""How the name begins that an entry without a usable one has while the rest of the inventory is judged."""

Extension = Annotated[Text, AfterValidator(_extension), WithJsonSchema({"type": "string"})]
Target = Annotated[Text, AfterValidator(_target), WithJsonSchema({"type": "string"})]
Group = Annotated[Text, AfterValidator(_group), WithJsonSchema({"type": "string"})]
Access = Annotated[Literal["none", "connect", "read", "write", "create"], BeforeValidator(as_plain)]
Setting = str | int | float | bool | tuple[str, ...] | None
"""The value of a setting as the inventory has it; null takes it back."""
Settings = Annotated[
    dict[
        Annotated[SettingName, BeforeValidator(_lower)],
        Annotated[
            Setting,
            PlainValidator(_setting),
            WithJsonSchema({"type": ["string", "number", "boolean", "array", "null"]}),
        ],
    ],
    BeforeValidator(lambda value: {} if value is None else value),
]


class OwnDatabase(Section):
    """One more database, or what the application's has more; PgBouncer serves it by its name, and as NAME_ro."""

    name: Identifier = Field(description="the database's name")
    owner: Identifier | None = Field(
        None, description="who owns it: a role of the inventory (null: cluster.app_user)"
    )
    schemas: Annotated[tuple[Identifier, ...], Field(strict=False), EmptyList] = Field(
        (), description="schemas besides public, owned by the database's owner"
    )
    extensions: Annotated[tuple[Extension, ...], Field(strict=False), EmptyList] = Field(
        (), description="extensions to create; vector has the version of versions.pgvector"
    )
    pool_size: int = Field(
        20,
        ge=1,
        le=10_000,
        description="server connections of one PgBouncer to it, all roles together; as many again for reads",
    )
    locale: Text | None = Field(
        None,
        description="how text is sorted and put into upper case: de_DE.UTF-8 of the C library, or icu:de of ICU; "
        "fixed once the database is made (null: postgresql.locale)",
    )
    settings: Settings = Field(
        {},
        description="PostgreSQL's settings for sessions in it, such as {search_path: [sales, public]}; a role's own "
        "go first. null takes one back; one that is removed here stays",
    )


class Grant(Section):
    """What a role may do in one place. What the inventory names is made so; what it does not name stays."""

    on: Target = Field(description="a database, or DATABASE.SCHEMA")
    access: Access = Field(
        description="on a database: connect, create (also schemas), none; in a schema: read, write, create (also "
        "tables), none. A grant in a schema lets the role connect to its database"
    )


class OwnRole(Section):
    """One more role, whose password is in the credentials file as POSTGRES_ROLE_NAME_PASS, or the application's."""

    name: Identifier = Field(description="the role's name")
    login: bool = Field(True, description="whether it logs in; false: a group for others to be members of")
    create_databases: bool = Field(
        False,
        description="whether it may create databases, which are its own (CREATEDB): for tests that make one each",
    )
    connection_limit: Annotated[int, Field(ge=1, le=10_000)] | None = Field(
        None, description="connections it may have, at least one for each proxy (null: no limit)"
    )
    idle_in_transaction_timeout: Duration | None = Field(
        None,
        ge=0,
        le=LONGEST_TIMEOUT,
        description="seconds it may leave a transaction open and idle before PostgreSQL ends its session; 0: forever "
        "(null: none is set, and one set by hand stays)",
    )
    statement_timeout: Duration | None = Field(
        None,
        ge=0,
        le=LONGEST_TIMEOUT,
        description="seconds one of its statements may take; 0: forever (null: none is set, and one set by hand "
        "stays)",
    )
    settings: Settings = Field(
        {},
        description="PostgreSQL's settings for its sessions, such as {hnsw.ef_search: 100, work_mem: 64MB}. null "
        "takes one back; one that is removed here stays",
    )
    member_of: Annotated[tuple[Group, ...], Field(strict=False), EmptyList] = Field(
        (),
        description="roles whose rights it has: others of the inventory, or PostgreSQL's own such as pg_monitor",
    )
    grants: Annotated[tuple[Grant, ...], Field(strict=False), EmptyList] = Field(
        (), description="what it may do where: entries with on and access"
    )
    cascade: bool = Field(
        False,
        description="whether others lose what they have from this role when it is taken from the role itself (false: "
        "the role keeps that, and plan and apply-all say who has it)",
    )
    direct_from: Annotated[tuple[IPv4Network, ...], Field(strict=False), EmptyList] = Field(
        (),
        description="networks and addresses from which it may also connect to the db hosts themselves, past the "
        "proxies, such as [10.30.0.7]: for a program that has to reach each node",
    )


# --- The hosts and how SSH reaches them ---


Role = Literal["db", "proxy"]


class SshSettings(Section):
    """How SSH reaches the hosts, unless a host says otherwise."""

    user: UserName | None = Field(
        None,
        description="login, root or a user who may sudo everything (null: ~/.ssh/config, else root)",
    )
    port: SshPort | None = Field(None, description="SSH port of the hosts (null: ~/.ssh/config, else 22)")
    key: LocalPath | None = Field(
        None,
        description="private key file; its certificate KEY-cert.pub is used too (null: ~/.ssh/config and the agent)",
    )
    jump: JumpHost | None = Field(
        None,
        description="host to go through, as user@host:port, root if no user is named (null: ~/.ssh/config, else "
        "directly)",
    )
    jump_fingerprint: Fingerprints = Field(
        (),
        description="fingerprint of the jump host's key, SHA256:…, or a list; no other is taken (empty: known_hosts)",
    )
    known_hosts: LocalPath | None = Field(
        None, description="file with the hosts' keys (null: ~/.ssh/config, else ~/.ssh/known_hosts)"
    )
    connect_timeout: Seconds = Field(
        10,
        ge=1,
        le=600,
        description="seconds each stage of a login may take; unless it is set, status and diagnose give up sooner",
    )
    sudo: bool = Field(
        True,
        description="whether to use sudo where the login is not root; a password that it wants is asked for once",
    )


class HostSsh(Section):
    """What is different about SSH to this host; what is not given comes from `ssh:`."""

    host: Endpoint | None = Field(
        None, description="address or name SSH connects to (null: ~/.ssh/config, else the host's address)"
    )
    user: UserName | None = Field(None, description="login on this host")
    port: SshPort | None = Field(None, description="SSH port of this host")
    key: LocalPath | None = Field(None, description="private key file for this host")
    jump: JumpHost | None = Field(None, description="host to go through, as user@host:port")
    jump_fingerprint: Fingerprints = Field(
        (),
        description="fingerprint of this jump host's key; comes from `ssh:` only together with jump",
    )
    fingerprint: Fingerprints = Field(
        (),
        description="fingerprint of this host's key, SHA256:… as ssh-keygen -l prints it, or a list for several key "
        "types; no other key is taken, and nobody is asked (empty: known_hosts)",
    )
    known_hosts: LocalPath | None = Field(None, description="file with this host's key")
    connect_timeout: Seconds | None = Field(
        None, ge=1, le=600, description="seconds each stage of a login may take"
    )
    sudo: bool | None = Field(None, description="whether to use sudo where the login is not root")


class Host(Section):
    """One server. Compares and hashes by value, so it can be a dictionary's key."""

    role: ClassVar[Role]

    name: HostName = Field(description="the host's name; on a db host also Patroni's member name")
    address: Address = Field(
        description="IPv4 address in the cluster's network, by which the other hosts reach this one"
    )
    ssh: HostSsh = Field(HostSsh(), description="what is different about SSH to this host")

    def __str__(self) -> str:
        return self.name


class DbHost(Host):
    """A host that runs Patroni and PostgreSQL."""

    role: ClassVar[Role] = "db"


class ProxyHost(Host):
    """A host that runs HAProxy and PgBouncer."""

    role: ClassVar[Role] = "proxy"


@dataclass(frozen=True)
class Ssh:
    """How the inventory wants one host reached: the host's own settings over those of all, paths absolute.

    None is what the inventory does not say: there ~/.ssh/config decides, then SSH's defaults and the host's
    address.
    """

    host: str | None
    port: int | None
    user: str | None
    key: Path | None
    jump: str | None
    known_hosts: Path | None
    connect_timeout: float
    sudo: bool
    fingerprints: tuple[str, ...] = ()
    jump_fingerprints: tuple[str, ...] = ()


# --- Failover presets: timers of Patroni, HAProxy and PgBouncer that belong together ---
# A preset is the default of the keys it names, each of which may still be given by itself. The less a preset waits,
# the more often a short disturbance (a paused virtual machine, a switch that restarts) costs a failover that was not
# needed. Patroni wants `loop_wait + 2 * retry_timeout <= ttl`, and PgBouncer must let clients wait longer than a
# failover takes (`inventory/prediction.py`); tests/unit/inventory/test_presets.py keeps both.


DEFAULT: Final = "fast"
"""What an inventory means that names none. New ones name theirs (inventory.yaml)."""

PRESETS: Mapping[str, Mapping[str, Mapping[str, int]]] = {
    "instant": {
        "timers": {"ttl": 10, "loop_wait": 1, "retry_timeout": 4, "primary_start_timeout": 0},
        "haproxy": {"check_interval": 500, "check_fast_interval": 250, "check_fall": 2, "check_rise": 2},
        "pgbouncer": {"query_wait_timeout": 60},
    },
    "fast": {
        "timers": {"ttl": 20, "loop_wait": 2, "retry_timeout": 5, "primary_start_timeout": 0},
        "haproxy": {"check_interval": 500, "check_fast_interval": 250, "check_fall": 2, "check_rise": 2},
        "pgbouncer": {"query_wait_timeout": 60},
    },
    "balanced": {
        "timers": {"ttl": 30, "loop_wait": 5, "retry_timeout": 10, "primary_start_timeout": 0},
        "haproxy": {"check_interval": 1000, "check_fast_interval": 500, "check_fall": 3, "check_rise": 2},
        "pgbouncer": {"query_wait_timeout": 90},
    },
    "tolerant": {
        "timers": {"ttl": 60, "loop_wait": 10, "retry_timeout": 20, "primary_start_timeout": 60},
        "haproxy": {"check_interval": 2000, "check_fast_interval": 1000, "check_fall": 3, "check_rise": 2},
        "pgbouncer": {"query_wait_timeout": 180},
    },
}
"""Name → section → key → value, in the units of the keys: seconds, and milliseconds for HAProxy's intervals."""


def with_preset(value: Any) -> Any:
    """Return the raw inventory with the keys of its preset filled in where it does not give them itself.

    What is no mapping, or names no preset, is returned as it is: the models say what is wrong with it.
    """
    if not isinstance(value, Mapping):
        return value
    name = value.get("failover", DEFAULT)
    preset = PRESETS.get(name) if isinstance(name, str) else None
    filled = dict(value)
    for section, keys in (preset or {}).items():
        given = filled.get(section)
        if given is None or isinstance(given, Mapping):
            filled[section] = {**keys, **(given or {})}
    return filled


# --- The inventory itself ---


Failover = Annotated[Literal["instant", "fast", "balanced", "tolerant"], BeforeValidator(as_plain)]


METRICS_CONNECTIONS = 6
"""Connections that the exporter may have to its PostgreSQL: one that stays, and one for each scrape under way."""


class Inventory(Section):
    """What must be. Made by `kbpg.inventory.load`, which also checks the rules between the fields."""

    cluster: Cluster = Field(description="the cluster's names and its promise about acknowledged commits")
    credentials: LocalPath = Field(
        "credentials/postgres.env", description="the credentials file, relative to the inventory"
    )
    versions: Versions = Field(Versions(), description="the versions to install")
    failover: Failover = Field(
        DEFAULT,
        description="preset of the timers of Patroni, HAProxy and PgBouncer: the defaults of the keys listed under "
        "Failover presets",
    )
    timers: Timers = Field(
        Timers(),
        description="Patroni's timers; loop_wait + 2 * retry_timeout <= ttl",
    )
    ports: Ports = Field(Ports(), description="TCP ports, 1024 or higher")
    postgresql: Postgresql = Field(Postgresql(), description="what PostgreSQL may use, and its settings")
    haproxy: Haproxy = Field(Haproxy(), description="HAProxy's limits and how fast it notices")
    pgbouncer: Pgbouncer = Field(Pgbouncer(), description="PgBouncer's pools (transaction mode)")
    tls: Tls = Field(
        Tls(), description="encryption between all programs and to clients; a plain word is the mode"
    )
    databases: Annotated[tuple[OwnDatabase, ...], Field(strict=False), EmptyList] = Field(
        (),
        description="databases besides cluster.database, and what that one has more; one that is removed here is "
        "reported, never dropped",
    )
    roles: Annotated[tuple[OwnRole, ...], Field(strict=False), EmptyList] = Field(
        (),
        description="roles besides the superuser and the application's, and more about the application's; one that "
        "is removed here is reported, never dropped",
    )
    backup: Backup | None = Field(None, description="backups, and where they go (null: none are made)")
    monitoring: Monitoring | None = Field(
        None,
        description="metrics of all hosts and programs, and alarms (null: none but HAProxy's and Patroni's own)",
    )
    ssh: SshSettings = Field(
        SshSettings(), description="how SSH reaches the hosts, unless a host says otherwise"
    )
    build: Build = Field(Build(), description="where and how the images are built")
    prepare: Prepare = Field(
        Prepare(), description="what may be changed on the hosts, and what is asked of them"
    )
    drills: Drills = Field(Drills(), description="how kbpg drill switches hosts off and on")
    db: Annotated[tuple[DbHost, ...], Field(strict=False, json_schema_extra={"minItems": 3})] = Field(
        description="the hosts that run PostgreSQL: three, or a larger odd number; the first starts as leader"
    )
    proxies: Annotated[tuple[ProxyHost, ...], Field(strict=False, json_schema_extra={"minItems": 1})] = Field(
        description="the hosts that run HAProxy and PgBouncer: at least one, two for high availability"
    )

    _path: Path = PrivateAttr(default=Path("inventory.yaml"))

    @model_validator(mode="before")
    @classmethod
    def _preset_gives_defaults(cls, value: Any) -> Any:
        return with_preset(value)

    @property
    def path(self) -> Path:
        """The inventory file, as it was given."""
        return self._path

    @property
    def directory(self) -> Path:
        """The absolute directory of the inventory file; relative paths in it start here."""
        return self._path.absolute().parent

    @property
    def credentials_path(self) -> Path:
        """The absolute path of the credentials file."""
        return self.resolve(self.credentials)

    @property
    def pki_path(self) -> Path:
        """The absolute directory of the certificates and keys that kbpg issues, beside the credentials file."""
        return self.credentials_path.parent / "pki"

    @property
    def own_certificates_path(self) -> Path | None:
        """The absolute path of `tls.certificates`."""
        return self.resolve(self.tls.certificates) if self.tls.certificates else None

    @property
    def ca_bundle_path(self) -> Path | None:
        """The absolute path of `build.ca_bundle`."""
        return self.resolve(self.build.ca_bundle) if self.build.ca_bundle else None

    @property
    def wheels_path(self) -> Path | None:
        """The absolute path of `build.wheels`."""
        return self.resolve(self.build.wheels) if self.build.wheels else None

    @property
    def hosts(self) -> tuple[Host, ...]:
        """All hosts in the inventory's order: db, then proxies."""
        return (*self.db, *self.proxies)

    def with_metrics_role(self) -> Inventory:
        """Return it with the role of the exporters among its own, where there is monitoring.

        So that one has a password, gets into PostgreSQL and PgBouncer, and is rotated as any other. It belongs in
        after the rules have judged what the user wrote.
        """
        if self.monitoring is None:
            return self
        role = OwnRole(
            name=METRICS_ROLE,
            member_of=("pg_monitor",),
            connection_limit=max(METRICS_CONNECTIONS, len(self.proxies)),
            grants=(Grant(on=self.cluster.database, access="connect"),),
            direct_from=tuple(f"{host.address}/32" for host in self.db),
        )
        return self.model_copy(update={"roles": (*self.roles, role)})

    @property
    def monitoring_host(self) -> Host | None:
        """The proxy that runs Prometheus and Alertmanager, None where there is none."""
        name = self.monitoring.server if self.monitoring else None
        return next((host for host in self.proxies if host.name == name), None)

    @property
    def repository_host(self) -> Host | None:
        """The proxy whose disk holds backups, None where there is no repository of that type."""
        for repository in self.backup.repositories if self.backup else ():
            if repository.type == "host":
                return self.host(repository.host) if repository.host else self.proxies[-1]
        return None

    @property
    def first_db(self) -> DbHost:
        """The db host that leads after a first install."""
        return self.db[0]

    @property
    def images(self) -> BaseImages:
        """The base images: those of `build.images`, or the ones that follow from `versions`."""
        chosen, versions = self.build.images, self.versions
        return BaseImages(
            python=chosen.python or f"python:{versions.python}-slim-trixie",
            pgvector=chosen.pgvector
            or f"pgvector/pgvector:{versions.pgvector}-pg{versions.postgresql}-trixie",
            debian=chosen.debian or "debian:trixie-slim",
        )

    def listens_at(self, proxy: Host) -> tuple[str, ...]:
        """Return the addresses at which a proxy takes clients."""
        return (EVERYWHERE,) if self.cluster.proxy_listen == "any" else (proxy.address, LOOPBACK)

    @property
    def login_roles(self) -> tuple[str, ...]:
        """The names of the roles besides the application's that log in, and so have a password of their own."""
        return tuple(role.name for role in self.roles if role.login and role.name != self.cluster.app_user)

    @property
    def application_database(self) -> OwnDatabase:
        """The application's database, with what `databases:` adds to it."""
        name = self.cluster.database
        return next((each for each in self.databases if each.name == name), OwnDatabase(name=name))

    @property
    def other_databases(self) -> tuple[OwnDatabase, ...]:
        """The databases besides the application's."""
        return tuple(each for each in self.databases if each.name != self.cluster.database)

    @property
    def all_databases(self) -> tuple[OwnDatabase, ...]:
        """The application's database, then the others."""
        return (self.application_database, *self.other_databases)

    @property
    def database_names(self) -> tuple[str, ...]:
        """The names of the application's database and of all others."""
        return tuple(database.name for database in self.all_databases)

    def owner_of(self, database: OwnDatabase) -> str:
        """Return who owns a database of the list."""
        return database.owner or self.cluster.app_user

    def locale_of(self, database: OwnDatabase) -> str:
        """Return the locale that a database gets when it is made."""
        return database.locale or self.postgresql.locale

    @property
    def first_locale(self) -> str:
        """The locale of the databases that a cluster is born with: the C library's in any case."""
        locale = self.postgresql.locale
        return "C.UTF-8" if locale.startswith(ICU) else locale

    def host(self, name: str) -> Host:
        """Return the host of that name; raises UsageError."""
        for host in self.hosts:
            if host.name == name:
                return host
        names = [host.name for host in self.hosts]
        close = difflib.get_close_matches(name, names, n=1)
        raise UsageError(
            f"no host {name} in {self._path}" + (f", did you mean {close[0]}?" if close else ""),
            hint=f"hosts: {', '.join(names)}",
        )

    def resolve(self, path: str) -> Path:
        """Return `path` absolute: `~/` expanded, relative to the inventory's directory."""
        return self.directory / expanded(path)

    def sets_connect_timeout(self, host: Host) -> bool:
        """Return whether the inventory itself gives a `connect_timeout` for `host`."""
        return bool(host.ssh.connect_timeout) or "connect_timeout" in self.ssh.model_fields_set

    def ssh_for(self, host: Host) -> Ssh:
        """Return how SSH reaches `host`: its own settings first, then those of all hosts."""
        own, shared = host.ssh, self.ssh
        key = own.key or shared.key
        known_hosts = own.known_hosts or shared.known_hosts
        return Ssh(
            host=own.host,
            port=own.port or shared.port,
            user=own.user or shared.user,
            key=self.resolve(key) if key else None,
            jump=own.jump or shared.jump,
            known_hosts=self.resolve(known_hosts) if known_hosts else None,
            connect_timeout=own.connect_timeout or shared.connect_timeout,
            sudo=shared.sudo if own.sudo is None else own.sudo,
            fingerprints=own.fingerprint,
            # Of another jump host than all others' they would be wrong
            jump_fingerprints=own.jump_fingerprint or (() if own.jump else shared.jump_fingerprint),
        )
