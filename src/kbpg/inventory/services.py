"""Inventory sections for the cluster, its services (PostgreSQL, HAProxy, PgBouncer), images and host preparation."""

import math
import re
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Literal

from pydantic import AfterValidator, Field, PlainValidator, WithJsonSchema

from kbpg.common.units import GB, MB
from kbpg.inventory.apt_sources import AptSource
from kbpg.inventory.build_args import secret_args
from kbpg.inventory.document import (
    SIZE_UNITS,
    Yaml11Boolean,
    ZeroPaddedNumber,
    format_value,
    validate_printable,
    version_tuple,
)
from kbpg.inventory.majors import (
    MAJOR_VERSIONS,
    NEW_CLUSTER_MAJOR,
    NEW_CLUSTER_PYTHON,
    MajorVersion,
    format_choices,
)
from kbpg.inventory.pooler_processes import (
    MAX_PGBOUNCER_PROCESSES,
)
from kbpg.inventory.types import (
    MAX_SESSION_TIMEOUT,
    STRING_SCHEMA,
    Address,
    BaseDir,
    BooleanOrAuto,
    ClusterName,
    Duration,
    EmptyList,
    FreeText,
    Identifier,
    Image,
    LocalPath,
    Milliseconds,
    OutsideEndpoint,
    Port,
    PythonRelease,
    Release,
    Seconds,
    Section,
    Size,
    Text,
    matching,
    normalize_parameter_units,
)
from kbpg.inventory.types import Network as ClientNetwork

# --- Image builds and host preparation ---


def _validate_package_name(value: str) -> str:
    # Debian Policy 5.6.1, and 5.6.12 for the version
    if not re.fullmatch(r"[a-z0-9][a-z0-9+.-]+(=[A-Za-z0-9][A-Za-z0-9.+~:-]*)?", value):
        raise ValueError(
            f"expected the name of a Debian package such as pgbackrest, got {format_value(value)}"
        )
    return value


PackageName = Annotated[Text, AfterValidator(_validate_package_name), STRING_SCHEMA]
ArgumentName = Annotated[
    str, matching(r"[A-Za-z_][A-Za-z0-9_]*", "the name of a build argument"), STRING_SCHEMA
]
Network = Annotated[Text, matching(r"(?!-)\S+", "the name of a Docker network such as host"), STRING_SCHEMA]
Builder = Literal["auto", "controller", "first_db"]
ManagedOrReport = Literal["managed", "report"]
ManagedOrOff = Literal["managed", "off"]


class BuildImages(Section):
    """Overrides for the base images, which are otherwise derived from `versions`."""

    python: Image | None = Field(
        None, description="source of Python for Patroni and the log shipper (null: python:PYTHON-slim-trixie)"
    )
    pgvector: Image | None = Field(
        None,
        description="base of the Patroni image, with PostgreSQL and pgvector (null: "
        "pgvector/pgvector:PGVECTOR-pgMAJOR-trixie)",
    )
    debian: Image | None = Field(
        None, description="base of the proxy and etcd images (null: debian:trixie-slim)"
    )


@dataclass(frozen=True)
class BaseImages:
    """The effective base images: from `build.images`, or derived from `versions`."""

    python: str
    pgvector: str
    debian: str


class Build(Section):
    """Where and how the images are built."""

    on: Builder = Field(
        "auto",
        description="where to build: controller, first_db, or auto, which uses the controller if its Docker has the "
        "hosts' CPU architecture",
    )
    ca_bundle: LocalPath | None = Field(
        None,
        description="PEM file with the CA certificates that builds trust (null: those of the base image)",
    )
    args: dict[ArgumentName, FreeText] = Field(
        {},
        description="build arguments for pip and apt, such as the address of an HTTP proxy; the hosts record "
        "only values that are known to be no secret (docs/teams.md)",
    )
    network: Network | None = Field(
        None, description="Docker network of the build, such as host (null: Docker's default)"
    )
    wheels: LocalPath | None = Field(
        None, description="directory of Python wheels to install Patroni from (null: the package index)"
    )
    packages: Annotated[tuple[PackageName, ...], Field(strict=False)] = Field(
        (),
        description="additional Debian packages for the Patroni image, such as [locales-all]; pin a version with =",
    )
    apt_sources: Annotated[tuple[AptSource, ...], Field(strict=False), EmptyList] = Field(
        (), description="additional sources for packages and postgresql.extension_packages"
    )
    patch_patroni: BooleanOrAuto = Field(
        "auto",
        description="which of kbpg's [patches](patroni.md) Patroni gets. auto: only those "
        "that this inventory needs; true: all; false: none, which needs a ttl of 20 s or more",
    )
    revision: FreeText = Field(
        "", description="any text; a change rebuilds the images. kbpg images update sets it"
    )
    images: BuildImages = Field(BuildImages(), description="overrides for the default base images")

    @property
    def pinned_packages(self) -> dict[str, str]:
        return dict(package.split("=", 1) for package in self.packages if "=" in package)

    @property
    def public_args(self) -> list[str]:
        """The arguments that an image's last stage may declare: `docker history` shows their values.

        apt needs only the proxy variables, which Docker passes without a declaration, and then does not record.
        """
        return sorted(self.args.keys() - secret_args(self.args).keys())


class Prepare(Section):
    """What step 01 may change on the hosts, and what it requires of them."""

    install_docker: bool = Field(True, description="whether to install Docker where it is missing")
    sysctls: ManagedOrReport = Field(
        "managed", description="managed: kbpg sets kernel parameters; report: it neither sets nor checks them"
    )
    clock: ManagedOrReport = Field(
        "managed", description="managed: kbpg sets up time synchronization; report: it only checks the clock"
    )
    live_restore: ManagedOrOff = Field(
        "managed",
        description="managed: containers keep running while Docker restarts (adds live-restore to the hosts' "
        "daemon.json; not in a swarm); off: daemon.json is left unchanged",
    )
    firewall: ManagedOrOff = Field(
        "managed",
        description="managed: nftables rules on each host restrict access to kbpg's ports "
        "(docs/firewall.md); off: no rules, and any that kbpg installed earlier are removed",
    )
    allowed_clients: Annotated[tuple[ClientNetwork, ...], Field(strict=False)] | None = Field(
        None,
        description="networks and addresses that may connect to the proxies, such as [10.20.0.0/16]; requires "
        "firewall: managed. The cluster's hosts are always allowed (null: everyone)",
    )
    minimum_disk: Size = Field(
        5 * GB,
        description="bytes that must be free under base_dir to install; 256 MB once the cluster is installed",
    )
    max_clock_skew: Seconds = Field(
        0.5,
        gt=0,
        le=60,
        description="seconds by which the hosts' clocks may differ; recovery targets and logs depend on them",
    )


# --- Names, versions, timers and ports ---


Synchronous = Literal["quorum", "strict", "off"]
Listen = Literal["host", "any"]


class Cluster(Section):
    """The cluster's names, client endpoints and replication mode."""

    name: ClusterName = Field(
        description="cluster name, used as Patroni's scope; cannot be changed after install"
    )
    namespace: ClusterName | None = Field(
        None,
        description="Patroni's namespace in the consensus store; kbpg upgrade finish sets it, and it cannot be "
        "changed by hand (null: Patroni's default)",
    )
    database: Identifier = Field("keybuzz", description="the application database")
    superuser: Identifier = Field("kb_admin", description="the superuser, used by administrators and by kbpg")
    app_user: Identifier = Field("kb_app", description="the role the application connects as")
    base_dir: BaseDir = Field(
        "/opt/keybuzz",
        description="directory on every host that holds kbpg's files and data; cannot be changed after install",
    )
    load_balancer: OutsideEndpoint | None = Field(
        None,
        description="address or name of a load balancer in front of the proxies. kbpg does not manage it, but adds "
        "it to the certificates, to the rules of prepare.firewall if it is an address, and to connection strings "
        "(null: connection strings list all proxies)",
    )
    virtual_ip: Address | None = Field(
        None,
        description="an unused address on the proxies' network, which keepalived assigns to a proxy that can serve "
        "clients; requires proxy_listen: any (docs/virtual-ip.md)",
    )
    proxy_listen: Listen = Field(
        "host",
        description="where the proxies listen for clients: host, on the proxy's address and 127.0.0.1; any, on all "
        "its IPv4 addresses, as a virtual IP address requires (docs/virtual-ip.md). HAProxy's statistics stay on the "
        "proxy's address",
    )
    synchronous: Synchronous = Field(
        "strict",
        description="strict: a commit waits for any one replica (any two with five hosts), also if none is left; "
        "quorum: with no replica left, the primary commits alone; off: asynchronous, so a failover may lose "
        "acknowledged commits. Without failover, commits never wait. Patroni before 4.0 uses named synchronous "
        "standbys instead of quorum commit, and losing one stalls commits for about `ttl`",
    )
    failsafe_mode: bool = Field(
        True,
        description="whether the primary keeps accepting writes without a quorum in the consensus store, as long as "
        "it reaches Patroni on every other db host",
    )
    protect: bool = Field(
        True,
        description="whether an outdated inventory, and changes such as removing a host or a backup repository, need "
        "a confirmation (docs/teams.md)",
    )


class Versions(Section):
    """The versions to install."""

    postgresql: int = Field(
        16,
        description="PostgreSQL major version, with the last year of its upstream support: "
        + format_choices(f"{each.number} ({each.last_year_of_support})" for each in MAJOR_VERSIONS.values())
        + f"; kbpg init writes {NEW_CLUSTER_MAJOR}. After install, only kbpg upgrade changes it",
    )
    patroni: Release = Field(
        "5.0.0",
        description="Patroni version, from 3.3.6 to 5.x. Releases before 5.0.0 can lose acknowledged commits",
    )
    pgvector: Release = Field(
        "0.8.7",
        description="pgvector version. The oldest with a public image is "
        + ", ".join(f"{each.oldest_pgvector_image} for {each.number}" for each in MAJOR_VERSIONS.values()),
    )
    pgbackrest: Release | None = Field(
        None,
        description="pgBackRest version, 2.55.1 or newer (null: the newest that passes a self-test, which the "
        "cluster keeps until its images are updated; docs/backup.md)",
    )
    python: PythonRelease = Field(
        "3.12",
        description="Python version in the Patroni image, 3.11 to 3.15, in quotes; "
        f"kbpg init writes {NEW_CLUSTER_PYTHON}",
    )

    @property
    def major(self) -> MajorVersion:
        return MAJOR_VERSIONS[self.postgresql]

    @property
    def pyyaml(self) -> str:
        """6.0.3 has no wheels for Python 3.15. Older Pythons keep it, because another pin would replace the nodes."""
        return "6.0.5" if version_tuple(self.python) >= (3, 15) else "6.0.3"


UNPATCHED_MIN_TTL = 20
"""The smallest `ttl`, in seconds, that unpatched Patroni accepts. kbpg's patches allow less (ADR 0025)."""


class Timers(Section):
    """Patroni's timers, which must satisfy `loop_wait + 2 * retry_timeout <= ttl`."""

    ttl: Duration = Field(
        20,
        ge=10,
        le=3600,
        description="seconds after which the leader lock of an unresponsive primary expires; at least 10",
    )
    loop_wait: Duration = Field(
        2, ge=1, le=600, description="seconds between runs of Patroni's HA loop; at least 1"
    )
    retry_timeout: Duration = Field(
        5,
        ge=3,
        le=600,
        description="seconds for which Patroni retries PostgreSQL and the consensus store before it demotes the "
        "primary; at least 3",
    )
    primary_start_timeout: Duration = Field(
        0,
        ge=0,
        le=86400,
        description="seconds a crashed primary may take to restart before a failover; 0: fail over immediately",
    )
    stall_timeout: Duration = Field(
        20,
        ge=0,
        le=3600,
        description="seconds for which the primary's disk, WAL writes or postmaster may hang before it fences itself "
        "and a replica is promoted; at least 10, or 0: never, nor for a full disk (docs/incidents.md)",
    )
    maximum_lag_on_failover: Size = Field(
        1024**2,
        description="bytes of replication lag up to which a replica can be promoted; applies only with "
        "`synchronous: off`, because otherwise the synchronous standbys decide",
    )
    member_slots_ttl: Duration = Field(
        86400,
        ge=0,
        le=86400 * 30,
        description="seconds for which the primary retains WAL for a replica that is down, up to "
        "`max_slot_wal_keep_size`; Patroni before 4.0 retains it only for `ttl`",
    )


class Ports(Section):
    """TCP ports. 1024 or higher, because nothing in the containers runs as root."""

    postgresql: Port = Field(5432, description="PostgreSQL on the db hosts; cannot be changed after install")
    patroni: Port = Field(
        8008, description="Patroni's REST API on the db hosts; cannot be changed after install"
    )
    raft: Port = Field(7000, description="Raft on the db hosts; cannot be changed after install")
    etcd: Port = Field(2379, description="etcd for Patroni, on the db hosts; cannot be changed while in use")
    etcd_peer: Port = Field(2380, description="etcd for its other members; cannot be changed while in use")
    primary: Port = Field(5432, description="HAProxy's route to the primary, on the proxies")
    replicas: Port = Field(5433, description="HAProxy's read-only route to the replicas, on the proxies")
    stats: Port = Field(8404, description="HAProxy's statistics and metrics, on the proxies")
    pgbouncer: Port = Field(6432, description="PgBouncer on the proxies")
    backup: Port = Field(8432, description="pgBackRest's server, on the proxy that holds the repository")
    backup_replica: Port = Field(
        8433, description="pgBackRest's server on the db hosts, with backup.from_replica"
    )
    host_metrics: Port = Field(9100, description="host metrics on every host, if monitoring is enabled")
    postgresql_metrics: Port = Field(
        9187, description="PostgreSQL metrics on the db hosts, if monitoring is enabled"
    )
    pgbouncer_metrics: Port = Field(
        9127,
        description="PgBouncer metrics on the proxies, if monitoring is enabled; each further process uses the "
        "next port",
    )
    prometheus: Port = Field(9090, description="Prometheus, on monitoring.server")
    alertmanager: Port = Field(9093, description="Alertmanager, on monitoring.server")


# --- Fault drills ---


LocalCommand = Annotated[tuple[Text, ...], Field(strict=False, min_length=1)]
"""Declares that the controller runs a key's value, which is therefore never taken from a host."""


class Drills(Section):
    """How `kbpg drill` powers hosts off and on; not needed for a lab."""

    power_off: LocalCommand | None = Field(
        None,
        description="command, run on the controller, that cuts a host's power: a list of arguments, in which {host} "
        "and {address} are replaced (null: drills that need it cannot run)",
    )
    power_on: LocalCommand | None = Field(
        None, description="command, run on the controller, that powers a host on; a running host must stay on"
    )


# --- Settings under `postgresql.parameters` ---
# Patroni manages `CMDLINE_OPTIONS` and the recovery parameters of patroni/postgresql/config.py, and those that
# https://patroni.readthedocs.io/en/latest/patroni_configuration.html lists as controlled by Patroni. kbpg manages
# those that have their own inventory key, and those on which the durability of commits depends.


Parameter = str | int | float | bool

_RECOVERY_REASON = "Patroni manages the recovery settings of every node"
_FILE_LOCATION_REASON = "kbpg manages file locations"

MANAGED_PARAMETERS: dict[str, str] = {
    "listen_addresses": "Patroni sets it from the host's address",
    "port": "set ports.postgresql",
    "cluster_name": "Patroni sets it to cluster.name",
    "max_connections": "set postgresql.max_connections",
    "synchronous_standby_names": "Patroni sets it from the available replicas; set cluster.synchronous",
    "password_encryption": "kbpg requires SCRAM-SHA-256",
    "hot_standby": "Patroni sets it",
    "wal_log_hints": "Patroni keeps it on because pg_rewind needs it",
    "full_page_writes": "it must stay on because pg_rewind needs it",
    "fsync": "it must stay on, or a power failure can corrupt the data",
    "data_directory": _FILE_LOCATION_REASON,
    "hba_file": _FILE_LOCATION_REASON,
    "ident_file": _FILE_LOCATION_REASON,
    "config_file": _FILE_LOCATION_REASON,
    "external_pid_file": _FILE_LOCATION_REASON,
    "unix_socket_directories": _FILE_LOCATION_REASON,
    "include": _FILE_LOCATION_REASON,
    "include_dir": _FILE_LOCATION_REASON,
    "include_if_exists": _FILE_LOCATION_REASON,
    "default_transaction_read_only": "Patroni decides whether a node accepts writes",
    **dict.fromkeys(
        (
            "primary_conninfo",
            "primary_slot_name",
            "promote_trigger_file",
            "trigger_file",
            "restore_command",
            "archive_cleanup_command",
            "recovery_end_command",
            "recovery_min_apply_delay",
            "recovery_target",
            "recovery_target_action",
            "recovery_target_inclusive",
            "recovery_target_lsn",
            "recovery_target_name",
            "recovery_target_time",
            "recovery_target_timeline",
            "recovery_target_xid",
            "standby_mode",
        ),
        _RECOVERY_REASON,
    ),
}
"""Settings that cannot be set under `postgresql.parameters`, and why."""

_NAME = re.compile(r"[a-z_][a-z0-9_$]*(\.[a-z_][a-z0-9_$]*)?")


def validate_parameter_name(value: str) -> str:
    """Return the setting's name; raises ValueError if it is invalid, managed by kbpg or Patroni, or upper case."""
    name = value.lower()
    if not _NAME.fullmatch(name):
        raise ValueError(f"invalid name for a PostgreSQL setting: {format_value(value)}")
    if name in MANAGED_PARAMETERS:
        raise ValueError(f"cannot be set here: {MANAGED_PARAMETERS[name]}")
    if name != value:
        raise ValueError(f"write it in lower case: {name}")
    return value


def _validate_setting_name(value: str) -> str:
    if not _NAME.fullmatch(value):
        raise ValueError(f"invalid name for a PostgreSQL setting: {format_value(value)}")
    return value


SettingName = Annotated[Text, AfterValidator(_validate_setting_name), STRING_SCHEMA]


def validate_parameter_value(value: Any) -> Parameter:
    """Return a setting's value: one line of text, a number or a boolean. Raises ValueError for anything else."""
    if value is None:
        raise ValueError("has no value: remove the key to use the value that kbpg computes")
    if isinstance(value, float) and not math.isfinite(value):
        raise ValueError("expected a finite number")
    if isinstance(value, Yaml11Boolean):
        return str(value)
    if isinstance(value, ZeroPaddedNumber):
        return value.written  # octal, as in postgresql.conf: log_file_mode: 0640
    if isinstance(value, str):
        return normalize_parameter_units(validate_printable(value))
    if isinstance(value, (int, float)):
        return value
    raise ValueError(f"expected text, a number, true or false, got {format_value(value)}")


def parse_memory_setting(value: Parameter, unit: int) -> int | None:
    """Return a memory setting in bytes, as PostgreSQL reads it; `unit` is the unit of a bare number, in bytes.

    Returns None for an invalid size, which PostgreSQL will reject itself.
    """
    match = re.fullmatch(r"\s*([0-9]+(?:\.[0-9]*)?)\s*(B|kB|MB|GB|TB)?\s*", str(value))
    return (
        round(float(match[1]) * ({"B": 1, **SIZE_UNITS}[match[2]] if match[2] else unit)) if match else None
    )


# --- PostgreSQL, HAProxy and PgBouncer ---


Fallback = Literal["primary", "none"]
Balance = Literal["leastconn", "roundrobin", "source"]
Isolation = Literal["idle", "strict"]

Parameters = dict[
    Annotated[str, PlainValidator(validate_parameter_name), STRING_SCHEMA],
    Annotated[
        Parameter,
        PlainValidator(validate_parameter_value),
        WithJsonSchema({"type": ["string", "number", "boolean"]}),
    ],
]


MAJOR_PLACEHOLDER = "MAJOR"


def _validate_versioned_package_name(value: str) -> str:
    _validate_package_name(value.replace(MAJOR_PLACEHOLDER, "16"))
    return value


Extension = Annotated[
    Text,
    matching(r"[a-z][a-z0-9_-]{0,62}", "the name of an extension such as pg_trgm or uuid-ossp"),
    STRING_SCHEMA,
]
VersionedPackageName = Annotated[Text, AfterValidator(_validate_versioned_package_name), STRING_SCHEMA]


class ExtensionPackage(Section):
    """What an extension needs besides CREATE EXTENSION. It applies once a database lists the extension."""

    name: Extension = Field(description="extension name")
    package: VersionedPackageName | None = Field(
        None,
        description="its Debian package, in which MAJOR is PostgreSQL's major version, such as postgresql-MAJOR-hll; "
        "pin a version with = (null: that of kbpg's catalog, if any)",
    )
    preload: Extension | None = Field(
        None, description="library to add to shared_preload_libraries (null: that of kbpg's catalog, if any)"
    )


class Postgresql(Section):
    """PostgreSQL's resources, and settings that override what kbpg computes."""

    memory: Annotated[Size, Field(ge=256 * MB)] | None = Field(
        None,
        description="bytes of memory from which PostgreSQL's settings are computed, such as 8GB; not a limit (null: "
        "the smallest db host's memory, or its cgroup limit)",
    )
    max_connections: Annotated[int, Field(ge=25, le=10000)] | None = Field(
        None, description="connections PostgreSQL accepts, 25 or more (null: computed from PgBouncer's pools)"
    )
    parameters: Parameters = Field(
        {}, description="PostgreSQL settings that override what kbpg computes, such as work_mem: 32MB"
    )
    extension_packages: Annotated[tuple[ExtensionPackage, ...], Field(strict=False), EmptyList] = Field(
        (),
        description="packages and libraries of extensions that are not in kbpg's catalog (docs/extensions.md)",
    )
    mounts: Annotated[tuple[BaseDir, ...], Field(strict=False)] = Field(
        (),
        description="directories on the db hosts to mount into PostgreSQL's container at the same path, such as "
        "[/srv/backup]: for archived WAL and backups (docs/backup.md)",
    )
    disk_reserve: Size = Field(
        512 * MB,
        description="bytes in a file on each data disk that can be deleted when the disk is full; at most a tenth of "
        "the disk is used; 0: none",
    )
    app_idle_in_transaction_timeout: Duration | None = Field(
        0,
        ge=0,
        le=MAX_SESSION_TIMEOUT,
        description="seconds a session of the application role may be idle in a transaction before PostgreSQL "
        "terminates it; 0: no timeout (null: not managed; a value set by hand is kept)",
    )
    app_statement_timeout: Duration | None = Field(
        None,
        ge=0,
        le=MAX_SESSION_TIMEOUT,
        description="seconds a statement of the application role may run; 0: no timeout (null: not managed; a value "
        "set by hand is kept)",
    )
    locale: Text = Field(
        "C.UTF-8",
        description="locale of new databases; the collation of C.UTF-8 is stable across image updates",
    )


class Haproxy(Section):
    """HAProxy's limits, health checks and routing."""

    max_connections: int = Field(5000, ge=10, le=1_000_000, description="connections each HAProxy accepts")
    max_direct_connections: Annotated[int, Field(ge=0, le=1_000_000)] | None = Field(
        None,
        description="connections that bypass PgBouncer, through each proxy to the primary, and as many to the "
        "replicas; never set below those in use; 0: no limit (null: what PgBouncer's pools leave free)",
    )
    memory_limit: Size | None = Field(
        None,
        description="bytes of memory each HAProxy may use, including old workers after a reload (null: 1GB, or more "
        "if `max_connections` requires it; 0: no limit)",
    )
    check_interval: Milliseconds = Field(
        500, ge=50, le=60_000, description="milliseconds between health checks of a node"
    )
    check_fast_interval: Milliseconds = Field(
        250, ge=50, le=60_000, description="milliseconds between health checks while a node is changing state"
    )
    check_fall: int = Field(
        2,
        ge=1,
        le=100,
        description="failed checks before a node takes no new connections",
    )
    check_rise: int = Field(2, ge=1, le=100, description="successful checks before a node is marked up")
    replica_max_lag: Size = Field(
        16 * MB, description="bytes of replication lag up to which a replica takes new reads"
    )
    replica_max_delay: Duration = Field(
        25,
        ge=0,
        le=86400 * 30,
        description="seconds by which a replica's data may be out of date before it takes no new reads; at "
        "least 5, or 0: no limit",
    )
    read_fallback: Fallback = Field(
        "primary",
        description="where reads go when no replica is available: primary, to the primary; none, clients wait or are "
        "refused",
    )
    balance: Balance = Field(
        "source",
        description="how a replica is chosen for a new connection to ports.replicas: leastconn, fewest connections; "
        "roundrobin, in turn; source, by client address, so that query cancellation works with every driver. "
        "PgBouncer's connections are always spread over all replicas",
    )
    client_timeout: Duration = Field(
        86400 * 24,
        ge=1,
        le=86400 * 30,
        description="seconds without traffic in either direction before HAProxy closes a connection, even while a "
        "statement is running; HAProxy allows at most 24 days",
    )
    drain_timeout: Duration = Field(
        86400 * 24,
        ge=1,
        le=86400 * 30,
        description="seconds for which existing connections may stay open after HAProxy is reloaded; HAProxy allows "
        "at most 24 days",
    )


MIN_COMPUTED_CLIENTS = 2000


DEFAULT_TRANSACTION_WAIT = 15


class Pgbouncer(Section):
    """PgBouncer's pools (transaction mode)."""

    processes: int = Field(
        1,
        ge=1,
        le=MAX_PGBOUNCER_PROCESSES,
        description="processes on each proxy, each of which can use one core; the pools are divided among them, and "
        "a change restarts PgBouncer",
    )
    max_client_connections: Annotated[int, Field(ge=1, le=1_000_000)] | None = Field(
        None,
        description="client connections each PgBouncer accepts (null: what the proxy's memory, `memory_limit` and "
        "open file limit allow, at least 2000)",
    )
    memory_limit: Size | None = Field(
        None,
        description="bytes of memory each PgBouncer may use (null: 1GB per process, or more if its clients and "
        "pools require it; 0: no limit)",
    )
    pool_size: int = Field(
        50,
        ge=1,
        le=10_000,
        description="server connections from each proxy to the application database, for one role; all roles "
        "together get this plus `reserve_pool_size`, and 10 more with `superuser_access`",
    )
    reserve_pool_size: int = Field(
        10, ge=0, le=10_000, description="connections added to `pool_size` when clients have waited for 2 s"
    )
    read_pool_size: int = Field(
        20,
        ge=1,
        le=10_000,
        description="server connections in the application database's read-only pool (NAME_ro), for all roles "
        "together",
    )
    shared_connections: int = Field(
        600,
        ge=1,
        le=100_000,
        description="server connections from each proxy that are divided among the `databases` without a "
        "`pool_size`; each gets at least 2 for writes and 1 for reads",
    )
    max_prepared_statements: int = Field(
        200,
        ge=0,
        le=100_000,
        description="prepared statements cached per connection; 0: clients cannot use prepared statements",
    )
    query_wait_timeout: Duration = Field(
        60,
        ge=0,
        le=86400,
        description="seconds a query may wait for a server connection; should be longer than a failover takes; 0: no "
        "timeout",
    )
    transaction_wait: Annotated[Duration, Field(ge=1, le=600)] | None = Field(
        None,
        description="seconds that clients are paused at most while open transactions finish before a planned "
        "restart; up to a quarter of `query_wait_timeout` (null: 15, or that quarter if it is less)",
    )
    superuser_access: bool = Field(False, description="whether the superuser may connect through PgBouncer")
    isolation: Isolation = Field(
        "strict",
        description="when the session state (settings, locks, temporary tables) of a server connection is reset: "
        "strict, after every transaction, at the cost of a round trip; idle, only after it was idle briefly, so "
        "another client can see a session's settings, such as a tenant id for row security. Before PostgreSQL 18, "
        "idle also ignores a search_path in the connection string",
    )
    ignored_parameters: Annotated[tuple[SettingName, ...], Field(strict=False)] = Field(
        ("extra_float_digits", "geqo", "jit"),
        description="startup parameters that are accepted but ignored, whether sent directly or in "
        "`options=-c NAME=VALUE`; any other parameter that transaction pooling cannot preserve is rejected",
    )

    @property
    def required_clients(self) -> int:
        """The clients that a proxy of any size must have the memory and open files for."""
        return self.max_client_connections or MIN_COMPUTED_CLIENTS

    @property
    def max_transaction_wait(self) -> float:
        """The last checkpoint may take another quarter, which leaves half of the timeout as a margin."""
        return max(self.query_wait_timeout // 4, 1) if self.query_wait_timeout else math.inf

    @property
    def transaction_wait_seconds(self) -> int:
        return self.transaction_wait or int(min(DEFAULT_TRANSACTION_WAIT, self.max_transaction_wait))


# --- TLS ---


Mode = Literal["off", "require"]
DEFAULT_MODE: Mode = "require"


class Tls(Section):
    """Encryption between all services and to clients. `tls: require` is short for `tls: {mode: require}`."""

    word: ClassVar[str] = "mode"

    mode: Mode = Field(
        DEFAULT_MODE,
        description="off: TLS is not required, passwords use SCRAM, and data is sent unencrypted; require: clients "
        "and replication must use TLS (docs/tls.md)",
    )
    certificates: LocalPath | None = Field(
        None,
        description="directory with certificates from your own CA: ca.crt, and NAME.crt and NAME.key for every host "
        "and for kbpg (null: kbpg issues them, in pki/ next to the credentials file)",
    )
