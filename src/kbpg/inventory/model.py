"""The inventory's top-level model, with databases, roles and failover presets."""

import difflib
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Final, Literal

from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    PlainValidator,
    PrivateAttr,
    WithJsonSchema,
    model_validator,
)

from kbpg.common.errors import InventoryError, UsageError
from kbpg.common.local import expand_tilde
from kbpg.inventory import document
from kbpg.inventory.access import AccessSettings, RoleAccess
from kbpg.inventory.backup import Backup
from kbpg.inventory.cdc import Publication, Slot
from kbpg.inventory.consensus import STORE_PROFILES, StoreProfile
from kbpg.inventory.document import Loc, Yaml11Boolean, ZeroPaddedNumber, format_value
from kbpg.inventory.external_etcd import ExternalEtcd
from kbpg.inventory.hosts import LAB_KEY_COMMENT, DbHost, Host, ProxyHost, Ssh, SshSettings
from kbpg.inventory.log_shipping import LogShipping
from kbpg.inventory.maintenance import Maintenance
from kbpg.inventory.monitoring import Monitoring
from kbpg.inventory.pgbackrest import PACKAGE as PGBACKREST_PACKAGE
from kbpg.inventory.pgbackrest import Pin, upstream_version
from kbpg.inventory.query_history import QueryHistory
from kbpg.inventory.services import (
    BaseImages,
    Build,
    Cluster,
    Drills,
    Extension,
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
from kbpg.inventory.site import SiteSettings, is_common_key
from kbpg.inventory.sources import Sources
from kbpg.inventory.topology import Topology
from kbpg.inventory.types import (
    ALL_INTERFACES,
    LOOPBACK,
    MAX_SESSION_TIMEOUT,
    METRICS_ROLE,
    STRING_SCHEMA,
    Duration,
    EmptyList,
    Identifier,
    IPv4Network,
    LocalPath,
    Section,
    Text,
    matching,
)

# --- Additional databases and roles ---


def _validate_grant_target(value: str) -> str:
    parts = value.split(".")
    if len(parts) > 2:
        raise ValueError(f"expected a database or DATABASE.SCHEMA, got {format_value(value)}")
    for part in parts:
        document.validate_identifier(part)
    return value


def _lowercase_setting_name(value: Any) -> Any:
    """Lower-case a setting's name for comparison: PostgreSQL spells some in mixed case, such as TimeZone."""
    return value.lower() if isinstance(value, str) else value


def _validate_setting_value(value: Any) -> Any:
    """Validate a setting's value: text (kept as written), a number, a boolean, a list of names, or null."""
    if isinstance(value, (list, tuple)) and all(isinstance(each, str) for each in value):
        return tuple(document.validate_text(each) for each in value)
    if isinstance(value, Yaml11Boolean):
        return str(value)
    if isinstance(value, ZeroPaddedNumber):
        return value.written
    if isinstance(value, str):
        return document.validate_printable(value)
    if value is None or (isinstance(value, (int, float)) and math.isfinite(value)):
        return value
    raise ValueError(
        f"expected text, a number, true, false, null or a list of names, got {format_value(value)}"
    )


ICU_PREFIX = "icu:"
"""Prefix of a locale name that selects the ICU provider instead of libc."""
PLACEHOLDER_NAME_PREFIX = "unnamed_entry_of_"
"""Prefix of the placeholder name for an entry without a valid name, so that the rest can still be validated."""

Target = Annotated[Text, AfterValidator(_validate_grant_target), STRING_SCHEMA]
Group = Annotated[Text, matching(r"[a-z_][a-z0-9_]{0,62}", "the name of a role"), STRING_SCHEMA]
"""A role in `member_of`. It may start with pg_; rules/roles.py lists those allowed."""
Access = Literal["none", "connect", "read", "write", "create"]
Setting = str | int | float | bool | tuple[str, ...] | None
"""A setting's value in the inventory; null resets the setting."""
Settings = Annotated[
    dict[
        Annotated[SettingName, BeforeValidator(_lowercase_setting_name)],
        Annotated[
            Setting,
            PlainValidator(_validate_setting_value),
            WithJsonSchema({"type": ["string", "number", "boolean", "array", "null"]}),
        ],
    ],
    BeforeValidator(lambda value: {} if value is None else value),
]


class OwnDatabase(Section):
    """An additional database, or additions to the application database. PgBouncer serves it as NAME and NAME_ro."""

    name: Identifier = Field(description="database name")
    owner: Identifier | None = Field(
        None, description="owner, which must be a role in the inventory (null: cluster.app_user)"
    )
    schemas: Annotated[tuple[Identifier, ...], Field(strict=False), EmptyList] = Field(
        (), description="schemas to create in addition to public, owned by the database's owner"
    )
    extensions: Annotated[tuple[Extension, ...], Field(strict=False), EmptyList] = Field(
        (),
        description="extensions to create, with their packages and settings (docs/extensions.md); versions.pgvector "
        "sets the version of vector",
    )
    publications: Annotated[tuple[Publication, ...], Field(strict=False), EmptyList] = Field(
        (), description="publications for logical replication (docs/cdc.md); one that is removed here is kept"
    )
    slots: Annotated[tuple[Slot, ...], Field(strict=False), EmptyList] = Field(
        (),
        description="logical replication slots (docs/cdc.md); one that is removed here is kept until kbpg slots drop",
    )
    pool_size: Annotated[int, Field(ge=1, le=10_000)] | None = Field(
        None,
        description="server connections from each PgBouncer to this database, for all roles together; the read-only "
        "pool has the same size (null: its share of `pgbouncer.shared_connections`, at most 20)",
    )
    locale: Text | None = Field(
        None,
        description="locale for collation and case conversion, such as de_DE.UTF-8 (libc) or icu:de (ICU); cannot be "
        "changed once the database exists (null: postgresql.locale)",
    )
    settings: Settings = Field(
        {},
        description="PostgreSQL settings for sessions in this database, such as {search_path: [sales, public]}; a "
        "role's settings take precedence. null resets a setting; removing it here leaves it set",
    )


class Grant(Section):
    """A role's privileges on one database or schema. Privileges on objects not listed here are left unchanged."""

    on: Target = Field(description="a database, or DATABASE.SCHEMA")
    access: Access = Field(
        description="on a database: connect, create (may also create schemas), none; on a schema: read, write, "
        "create (may also create tables), none. A grant on a schema also lets the role connect to its database"
    )


class OwnRole(Section):
    """An additional role, or additions to the application role.

    An additional role's password is POSTGRES_ROLE_NAME_PASS in the credentials file.
    """

    name: Identifier = Field(description="role name")
    login: bool = Field(True, description="whether the role can log in; false: a group role")
    create_databases: bool = Field(
        False,
        description="whether the role may create databases (CREATEDB), which it then owns; useful for tests that "
        "each create one",
    )
    replication: bool = Field(
        False,
        description="whether the role may read replication slots (REPLICATION), and through them all data of the "
        "cluster",
    )
    connection_limit: Annotated[int, Field(ge=1, le=10_000)] | None = Field(
        None, description="maximum number of connections, at least one per proxy (null: no limit)"
    )
    idle_in_transaction_timeout: Duration | None = Field(
        None,
        ge=0,
        le=MAX_SESSION_TIMEOUT,
        description="seconds a session may be idle in a transaction before PostgreSQL terminates it; 0: no timeout "
        "(null: not managed; a value set by hand is kept)",
    )
    statement_timeout: Duration | None = Field(
        None,
        ge=0,
        le=MAX_SESSION_TIMEOUT,
        description="seconds a statement may run; 0: no timeout (null: not managed; a value set by hand is kept)",
    )
    settings: Settings = Field(
        {},
        description="PostgreSQL settings for the role's sessions, such as {hnsw.ef_search: 100, work_mem: 64MB}. "
        "With {role: NAME}, they act as NAME and also get its settings. "
        "null resets a setting; removing it here leaves it set",
    )
    member_of: Annotated[tuple[Group, ...], Field(strict=False), EmptyList] = Field(
        (),
        description="roles whose privileges it inherits: other roles in the inventory, or predefined roles such as "
        "pg_monitor",
    )
    grants: Annotated[tuple[Grant, ...], Field(strict=False), EmptyList] = Field(
        (), description="privileges on databases and schemas: entries with on and access"
    )
    cascade: bool = Field(
        False,
        description="whether revoking a privilege from this role also revokes the grants that depend on it (false: "
        "the role keeps the privilege, and plan and apply-all report who depends on it)",
    )
    direct_from: Annotated[tuple[IPv4Network, ...], Field(strict=False), EmptyList] = Field(
        (),
        description="networks and addresses from which the role may also connect directly to the db hosts, bypassing "
        "the proxies, such as [10.30.0.7]: for a client that must reach every node",
    )
    access: RoleAccess = Field(
        RoleAccess(), description="the role's databases, client networks and method (docs/access.md)"
    )

    @property
    def acts_as(self) -> str | None:
        """The role that its sessions run as, and that owns what they create."""
        name = self.settings.get("role")
        return None if name is None else str(name)


# --- Failover presets ---
# A preset provides matching defaults for Patroni, HAProxy and PgBouncer timers; each key can still be set explicitly.
# The shorter the timers, the more often a brief disturbance (a paused virtual machine, a restarting switch) causes an
# unnecessary failover. Patroni requires `loop_wait + 2 * retry_timeout <= ttl`, and PgBouncer must let clients wait
# longer than a failover takes (`inventory/prediction.py`); tests/unit/inventory/test_presets.py checks both.


DEFAULT_PRESET: Final = "fast"

PRESETS: Mapping[str, Mapping[str, Mapping[str, int]]] = {
    "instant": {
        "timers": {
            "ttl": 10,
            "loop_wait": 1,
            "retry_timeout": 4,
            "primary_start_timeout": 0,
            "stall_timeout": 20,
        },
        "haproxy": {"check_interval": 500, "check_fast_interval": 250, "check_fall": 2, "check_rise": 2},
        "pgbouncer": {"query_wait_timeout": 60},
    },
    "fast": {
        "timers": {
            "ttl": 20,
            "loop_wait": 2,
            "retry_timeout": 5,
            "primary_start_timeout": 0,
            "stall_timeout": 20,
        },
        "haproxy": {"check_interval": 500, "check_fast_interval": 250, "check_fall": 2, "check_rise": 2},
        "pgbouncer": {"query_wait_timeout": 60},
    },
    "balanced": {
        "timers": {
            "ttl": 30,
            "loop_wait": 5,
            "retry_timeout": 10,
            "primary_start_timeout": 0,
            "stall_timeout": 20,
        },
        "haproxy": {"check_interval": 1000, "check_fast_interval": 500, "check_fall": 3, "check_rise": 2},
        "pgbouncer": {"query_wait_timeout": 90},
    },
    "tolerant": {
        "timers": {
            "ttl": 60,
            "loop_wait": 10,
            "retry_timeout": 20,
            "primary_start_timeout": 60,
            "stall_timeout": 60,
        },
        "haproxy": {"check_interval": 2000, "check_fast_interval": 1000, "check_fall": 3, "check_rise": 2},
        "pgbouncer": {"query_wait_timeout": 180},
    },
}
"""Name → section → key → value, in the units of the keys: seconds, and milliseconds for HAProxy's intervals."""


# --- The inventory ---


ConsensusName = Literal["raft", "etcd", "external-etcd"]
Failover = Literal["instant", "fast", "balanced", "tolerant"]


METRICS_CONNECTIONS = 6
"""The exporter's connection limit in PostgreSQL: one persistent connection, plus one per scrape in progress."""
HISTORY_CONNECTIONS = 4
"""Added to that limit for the two collectors of each node, either of which may have left a dead session."""


class Inventory(Section):
    """The desired state of a cluster. Created by `kbpg.inventory.load`, which also checks the cross-field rules."""

    cluster: Cluster = Field(description="the cluster's names, client endpoints and replication mode")
    credentials: LocalPath = Field(
        "credentials/postgres.env", description="the credentials file, relative to the inventory"
    )
    versions: Versions = Field(Versions(), description="the versions to install")
    consensus: ConsensusName = Field(
        "raft",
        description="where Patroni keeps the leader lock: raft, inside Patroni; etcd, in a container on each db "
        "host; external-etcd, in an existing etcd. apply-all migrates a running cluster (docs/etcd.md)",
    )
    external_etcd: ExternalEtcd | None = Field(
        None, description="the etcd for consensus: external-etcd; also required while migrating away from it"
    )
    failover: Failover = Field(
        DEFAULT_PRESET,
        description="preset for the timers of Patroni, HAProxy and PgBouncer; it sets the defaults of the keys "
        "listed under Failover presets",
    )
    timers: Timers = Field(
        Timers(),
        description="Patroni's timers; loop_wait + 2 * retry_timeout <= ttl",
    )
    ports: Ports = Field(Ports(), description="TCP ports, 1024 or higher")
    postgresql: Postgresql = Field(Postgresql(), description="PostgreSQL's resources and settings")
    haproxy: Haproxy = Field(Haproxy(), description="HAProxy's limits, health checks and routing")
    pgbouncer: Pgbouncer = Field(Pgbouncer(), description="PgBouncer's pools (transaction mode)")
    tls: Tls = Field(
        Tls(), description="encryption between all services and to clients; a single word sets the mode"
    )
    databases: Annotated[tuple[OwnDatabase, ...], Field(strict=False), EmptyList] = Field(
        (),
        description="additional databases, and additions to cluster.database; a database that is removed here is "
        "reported, never dropped",
    )
    roles: Annotated[tuple[OwnRole, ...], Field(strict=False), EmptyList] = Field(
        (),
        description="additional roles, and additions to cluster.app_user; a role that is removed here is reported, "
        "never dropped",
    )
    access: AccessSettings = Field(
        AccessSettings(), description="the LDAP directory and custom pg_hba.conf lines (docs/access.md)"
    )
    backup: Backup | None = Field(
        None, description="backup repositories, schedule and retention (null: no backups)"
    )
    monitoring: Monitoring | None = Field(
        None,
        description="metrics of all hosts and services, and alerts (null: only HAProxy's and Patroni's built-in "
        "metrics)",
    )
    query_history: QueryHistory | None = Field(
        None, description="records statement statistics and wait events for kbpg queries (null: no history)"
    )
    maintenance: Maintenance | None = Field(
        None, description="the window for unattended updates (docs/maintenance.md; null: none)"
    )
    log_shipping: LogShipping | None = Field(
        None, description="sends the services' logs to a syslog receiver (null: they stay on the hosts)"
    )
    site: SiteSettings | None = Field(
        None, description="pairs this cluster with a standby or source at a second site (docs/sites.md)"
    )
    ssh: SshSettings = Field(
        SshSettings(), description="SSH settings for all hosts; a host may override them"
    )
    build: Build = Field(Build(), description="where and how the images are built")
    prepare: Prepare = Field(
        Prepare(), description="what kbpg may change on the hosts, and what it requires of them"
    )
    drills: Drills = Field(Drills(), description="how kbpg drill powers hosts off and on")
    db: Annotated[tuple[DbHost, ...], Field(strict=False, json_schema_extra={"minItems": 1})] = Field(
        description="the hosts that run PostgreSQL: three or a larger odd number, or one without failover; the first "
        "is the initial primary. Those with replica_only or delay do not count"
    )
    proxies: Annotated[tuple[ProxyHost, ...], Field(strict=False, json_schema_extra={"minItems": 1})] = Field(
        description="the hosts that run HAProxy and PgBouncer: at least one, two for high availability. A db host "
        "may be listed here too, with the same name and address"
    )

    _path: Path = PrivateAttr(default=Path("inventory.yaml"))
    _peer: Inventory | None = PrivateAttr(default=None)
    _sources: Sources = PrivateAttr(default_factory=Sources)
    _pair_error: InventoryError | None = PrivateAttr(default=None)

    @model_validator(mode="before")
    @classmethod
    def _fill_preset_defaults(cls, value: Any) -> Any:
        """Return the raw inventory with its preset's values filled in for the keys that it does not set.

        A value that is not a mapping, or has an unknown preset, is returned unchanged for the models to reject.
        """
        if not isinstance(value, Mapping):
            return value
        name = value.get("failover", DEFAULT_PRESET)
        preset = PRESETS.get(name.lower()) if isinstance(name, str) else None
        filled = dict(value)
        for section, keys in (preset or {}).items():
            given = filled.get(section)
            if given is None or isinstance(given, Mapping):
                filled[section] = {**keys, **(given or {})}
        return filled

    @property
    def path(self) -> Path:
        """The path of the inventory file, as given."""
        return self._path

    @property
    def peer(self) -> Inventory | None:
        """The other site's inventory, whose own `peer` is None. See `peer_is_missing`."""
        return self._peer

    @property
    def peer_is_missing(self) -> bool:
        """Whether the other site's inventory is unusable. `peer` is then a stand-in without hosts."""
        return self._peer is not None and not self._peer.db

    @property
    def pair_error(self) -> InventoryError | None:
        """Why no configuration may be rendered: the other site's inventory is unusable, or does not match."""
        return self._pair_error

    @property
    def sources(self) -> Sources:
        return self._sources

    @property
    def shared_path(self) -> Path | None:
        return self._sources.shared_path

    def files_defining(self, loc: Loc) -> list[Path]:
        """Return the files to which an edit of this key must be written.

        That is the file that sets it now, at both sites if they should agree on it. If none does, such a key belongs
        in the shared file.
        """
        sites = self.sites if is_common_key(loc) else (self,)
        is_new = is_common_key(loc) and not any(site.sources.own_sets(loc) for site in sites)
        files = (
            site.shared_path if site.shared_path and (is_new or site.sources.shared_sets(loc)) else site.path
            for site in sites
        )
        return list(dict.fromkeys(files))

    @property
    def sites(self) -> tuple[Inventory, ...]:
        return (self, self._peer) if self._peer else (self,)

    @property
    def directory(self) -> Path:
        """The absolute directory of the inventory file, against which relative paths are resolved."""
        return self._path.absolute().parent

    @property
    def credentials_path(self) -> Path:
        return self.resolve_path(self.credentials)

    @property
    def pki_path(self) -> Path:
        """The absolute directory of the certificates and keys that kbpg issues, beside the credentials file."""
        return self.credentials_path.parent / "pki"

    @property
    def user_certificates_path(self) -> Path | None:
        return self.resolve_path(self.tls.certificates) if self.tls.certificates else None

    @property
    def ca_bundle_path(self) -> Path | None:
        return self.resolve_path(self.build.ca_bundle) if self.build.ca_bundle else None

    @property
    def wheels_path(self) -> Path | None:
        return self.resolve_path(self.build.wheels) if self.build.wheels else None

    @property
    def hosts(self) -> tuple[Host, ...]:
        """All hosts in the inventory's order: db, then proxies. A combined host appears once, as a db host."""
        return (*self.db, *(host for host in self.proxies if not self.is_db(host.name)))

    def is_db(self, name: str) -> bool:
        return any(host.name == name for host in self.db)

    def is_proxy(self, name: str) -> bool:
        return any(host.name == name for host in self.proxies)

    def require_db_host(self, name: str) -> None:
        """Raises `UsageError`."""
        if not self.is_db(name):
            raise UsageError(f"{name} is not a db host", hint=f"db hosts: {', '.join(map(str, self.db))}")

    def is_repository_host(self, name: str) -> bool:
        return self.repository_host is not None and self.repository_host.name == name

    @property
    def topology(self) -> Topology:
        """The roles of all db hosts. During an upgrade, `Context.topology` has only those of one cluster."""
        return Topology(self.db)

    @property
    def has_failover(self) -> bool:
        return len(self.topology.voters) > 1

    @property
    def has_synchronous_standby(self) -> bool:
        """Whether commits are expected to wait for a replica."""
        return self.has_failover and self.cluster.synchronous != "off"

    @property
    def store_profile(self) -> StoreProfile:
        return STORE_PROFILES[self.consensus]

    @property
    def consensus_ports(self) -> Mapping[int, str]:
        return {getattr(self.ports, key): purpose for key, purpose in self.store_profile.ports.items()}

    @property
    def client_address(self) -> str | None:
        """The one address of all proxies, if there is one."""
        return self.cluster.load_balancer or self.cluster.virtual_ip

    @property
    def has_metrics_role(self) -> bool:
        """Whether there are exporters or collectors of the query history, which share this role."""
        return self.monitoring is not None or self.query_history is not None

    def with_metrics_role(self) -> Inventory:
        """Return the inventory with the metrics role added to `roles`, if it has one.

        That role then gets a password, access to PostgreSQL and PgBouncer, and rotation like any other. Its name is
        reserved, so call this after validation.
        """
        if not self.has_metrics_role:
            return self
        for_history = HISTORY_CONNECTIONS if self.query_history else 0
        role = OwnRole(
            name=METRICS_ROLE,
            member_of=("pg_monitor",),
            connection_limit=max(METRICS_CONNECTIONS, len(self.proxies)) + for_history,
            grants=(Grant(on=self.cluster.database, access="connect"),),
            direct_from=tuple(f"{host.address}/32" for host in self.db),
        )
        return self.model_copy(update={"roles": (*self.roles, role)})

    @property
    def monitoring_host(self) -> Host | None:
        """The proxy that runs Prometheus and Alertmanager, if any."""
        name = self.monitoring.server if self.monitoring else None
        return next((host for host in self.proxies if host.name == name), None)

    @property
    def backs_up_from_replica(self) -> bool:
        return self.backup is not None and self.backup.from_replica

    @property
    def repository_host(self) -> Host | None:
        """The proxy that holds the repository of type host, if any."""
        for repository in self.backup.repositories if self.backup else ():
            if repository.type == "host":
                named = (host for host in reversed(self.proxies) if repository.host in (None, host.name))
                return next(named, None)
        return None

    @property
    def first_db(self) -> DbHost:
        """The db host that is the primary after the first install."""
        return self.topology.voter_hosts[0]

    @property
    def is_lab(self) -> bool:
        """Whether it logs in with a key that `kbpg lab up` created, which only lab hosts accept."""
        if self.ssh.key is None:
            return False
        try:
            public_key = self.resolve_path(f"{self.ssh.key}.pub").read_text(encoding="utf-8")
        except OSError, ValueError:
            return False
        return public_key.endswith(f" {LAB_KEY_COMMENT}\n")

    @property
    def images(self) -> BaseImages:
        chosen = self.build.images
        versions = self.versions
        return BaseImages(
            python=chosen.python or f"python:{versions.python}-slim-trixie",
            pgvector=chosen.pgvector
            or f"pgvector/pgvector:{versions.pgvector}-pg{versions.postgresql}-trixie",
            debian=chosen.debian or "debian:trixie-slim",
        )

    @property
    def pgbackrest_pin(self) -> Pin | None:
        """A version in `build.packages` wins over `versions.pgbackrest`."""
        if package := self.build.pinned_packages.get(PGBACKREST_PACKAGE):
            return Pin(upstream_version(package) or package, package, "build.packages")
        number = self.versions.pgbackrest
        return Pin(number, f"{number}-*", "versions.pgbackrest") if number else None

    @property
    def additional_packages(self) -> list[str]:
        """`build.packages`, except pgBackRest if the image gets it for `backup:`."""
        own = PGBACKREST_PACKAGE if self.backup else None
        return [each for each in self.build.packages if each.partition("=")[0] != own]

    def listen_addresses(self, proxy: Host) -> tuple[str, ...]:
        return (ALL_INTERFACES,) if self.cluster.proxy_listen == "any" else (proxy.address, LOOPBACK)

    @property
    def login_roles(self) -> tuple[str, ...]:
        """The names of the additional roles that can log in, and therefore have a password."""
        return tuple(role.name for role in self.roles if role.login and role.name != self.cluster.app_user)

    @property
    def application_database(self) -> OwnDatabase:
        """The application database, with its entry in `databases:` if it has one."""
        name = self.cluster.database
        return next((each for each in self.databases if each.name == name), OwnDatabase(name=name))

    @property
    def other_databases(self) -> tuple[OwnDatabase, ...]:
        return tuple(each for each in self.databases if each.name != self.cluster.database)

    @property
    def all_databases(self) -> tuple[OwnDatabase, ...]:
        return (self.application_database, *self.other_databases)

    @property
    def database_names(self) -> tuple[str, ...]:
        """The names of all databases, the application database first."""
        return tuple(database.name for database in self.all_databases)

    @property
    def slot_names(self) -> tuple[str, ...]:
        return tuple(slot.name for database in self.databases for slot in database.slots)

    def owner_of(self, database: OwnDatabase) -> str:
        return database.owner or self.cluster.app_user

    def locale_of(self, database: OwnDatabase) -> str:
        return database.locale or self.postgresql.locale

    @property
    def initdb_locale(self) -> str:
        """The locale for initdb, which is always a libc locale."""
        locale = self.postgresql.locale
        return "C.UTF-8" if locale.startswith(ICU_PREFIX) else locale

    def host(self, name: str) -> Host:
        """Return the host with this name; raises UsageError."""
        for host in self.hosts:
            if host.name == name:
                return host
        names = [host.name for host in self.hosts]
        close = difflib.get_close_matches(name, names, n=1)
        raise UsageError(
            f"no host {name} in {self._path}" + (f", did you mean {close[0]}?" if close else ""),
            hint=f"hosts: {', '.join(names)}",
        )

    def resolve_path(self, path: str) -> Path:
        """Return `path` as an absolute path, expanding `~/` and resolving it against the inventory's directory."""
        return self.directory / expand_tilde(path)

    def has_explicit_connect_timeout(self, host: Host) -> bool:
        return bool(host.ssh.connect_timeout) or "connect_timeout" in self.ssh.model_fields_set

    def ssh_settings_for(self, host: Host) -> Ssh:
        """Return the effective SSH settings of `host`: its overrides, then those of `ssh:`."""
        own = host.ssh
        shared = self.ssh
        key = own.key or shared.key
        known_hosts = own.known_hosts or shared.known_hosts
        return Ssh(
            host=own.host,
            port=own.port or shared.port,
            user=own.user or shared.user,
            key=self.resolve_path(key) if key else None,
            jump=own.jump or shared.jump,
            known_hosts=self.resolve_path(known_hosts) if known_hosts else None,
            connect_timeout=own.connect_timeout or shared.connect_timeout,
            sudo=shared.sudo if own.sudo is None else own.sudo,
            fingerprints=own.fingerprint,
            # The shared fingerprints do not apply to a different jump host
            jump_fingerprints=own.jump_fingerprint or (() if own.jump else shared.jump_fingerprint),
        )
