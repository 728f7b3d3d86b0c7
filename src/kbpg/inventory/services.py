"""Settings of the services: PostgreSQL, HAProxy, PgBouncer."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Literal

from pydantic import AfterValidator, BeforeValidator, Field, PlainValidator, WithJsonSchema

from kbpg.inventory.document import UNITS, Padded, Word, printable, shown
from kbpg.inventory.types import (
    LONGEST_TIMEOUT,
    BaseDir,
    ClusterName,
    Duration,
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
    as_plain,
    for_postgresql,
)
from kbpg.inventory.types import Network as ClientNetwork

# --- How images are built, and what is done to the hosts before ---


_GB = 1024**3


def _argument_name(value: str) -> str:
    if not value.isascii() or not value.isidentifier():
        raise ValueError(f"wanted the name of a build argument: {shown(value)}")
    return value


def _network(value: str) -> str:
    if any(c.isspace() for c in value) or value.startswith("-"):
        raise ValueError(f"wanted the name of a Docker network such as host: {shown(value)}")
    return value


def _package(value: str) -> str:
    # Debian Policy 5.6.1, and 5.6.12 for the version
    if not re.fullmatch(r"[a-z0-9][a-z0-9+.-]+(=[A-Za-z0-9][A-Za-z0-9.+~:-]*)?", value):
        raise ValueError(f"wanted the name of a Debian package such as pgbackrest: {shown(value)}")
    return value


PackageName = Annotated[Text, AfterValidator(_package), WithJsonSchema({"type": "string"})]
ArgumentName = Annotated[str, AfterValidator(_argument_name), WithJsonSchema({"type": "string"})]
Network = Annotated[Text, AfterValidator(_network), WithJsonSchema({"type": "string"})]
Builder = Annotated[Literal["auto", "controller", "first_db"], BeforeValidator(as_plain)]
Care = Annotated[Literal["managed", "report"], BeforeValidator(as_plain)]
Switch = Annotated[Literal["managed", "off"], BeforeValidator(as_plain)]


class BuildImages(Section):
    """Base images, where they are not the ones that follow from `versions`."""

    python: Image | None = Field(
        None, description="base of the Patroni image (null: python:PYTHON-slim-trixie)"
    )
    pgvector: Image | None = Field(
        None,
        description="source of PostgreSQL and pgvector (null: pgvector/pgvector:PGVECTOR-pgMAJOR-trixie)",
    )
    debian: Image | None = Field(
        None, description="base of the HAProxy and PgBouncer images (null: debian:trixie-slim)"
    )


@dataclass(frozen=True)
class BaseImages:
    """The base images to use: the inventory's, or those that follow from the versions."""

    python: str
    pgvector: str
    debian: str


class Build(Section):
    """Where and how the images are built."""

    on: Builder = Field(
        "auto",
        description="controller, first_db, or auto: the controller if its Docker has the architecture of the hosts",
    )
    ca_bundle: LocalPath | None = Field(
        None,
        description="PEM file with the certificate authorities that builds trust (null: the base image's)",
    )
    args: dict[ArgumentName, FreeText] = Field(
        {}, description="build arguments, such as a proxy's address; no secrets"
    )
    network: Network | None = Field(
        None, description="Docker network of the build, such as host (null: Docker's default)"
    )
    wheels: LocalPath | None = Field(
        None, description="directory of Python wheels to install Patroni from (null: the package index)"
    )
    packages: Annotated[tuple[PackageName, ...], Field(strict=False)] = Field(
        (),
        description="Debian packages that the Patroni image has besides, such as [pgbackrest]; a version may be "
        "pinned with =",
    )
    patch_patroni: bool = Field(
        True,
        description="apply kbpg's patches to Patroni and its Raft library; false needs a ttl of 20 s or more",
    )
    revision: FreeText = Field(
        "", description="any text; a change rebuilds the images. kbpg images update sets it"
    )
    images: BuildImages = Field(BuildImages(), description="base images, where they are not the default ones")


class Prepare(Section):
    """What step 01 may change on the hosts, and what it asks of them."""

    install_docker: bool = Field(True, description="whether to install Docker where it is missing")
    sysctls: Care = Field(
        "managed", description="managed: kernel settings are set; report: they are only read"
    )
    clock: Care = Field(
        "managed", description="managed: a time service is set up; report: the clock is only read"
    )
    live_restore: Switch = Field(
        "managed",
        description="managed: containers go on while Docker restarts (live-restore in the hosts' daemon.json, beside "
        "what is there; not in a swarm); off: daemon.json is left as it is",
    )
    firewall: Switch = Field(
        "off",
        description="managed: rules of the hosts' kernel (nftables) say who may connect to kbpg's ports, and to "
        "nothing else, docs/firewall.md; off: no rules, those of an earlier managed are removed",
    )
    allowed_clients: Annotated[tuple[ClientNetwork, ...], Field(strict=False)] | None = Field(
        None,
        description="networks and addresses whose programs may connect to the proxies with firewall: managed, such "
        "as [10.20.0.0/16]; the hosts always may (null: everyone)",
    )
    minimum_disk: Size = Field(
        5 * _GB,
        description="bytes that must be free under base_dir to install; 256 MB once the host holds the cluster",
    )
    max_clock_skew: Seconds = Field(
        0.5, gt=0, le=60, description="seconds the hosts' clocks may differ; Raft's leases depend on them"
    )


# --- What the cluster is: names, versions, timers, ports ---


Synchronous = Annotated[Literal["quorum", "strict", "off"], BeforeValidator(as_plain)]
Listen = Annotated[Literal["host", "any"], BeforeValidator(as_plain)]


class Cluster(Section):
    """The cluster's names and its promise about acknowledged commits."""

    name: ClusterName = Field(
        description="name of the cluster, Patroni's scope; fixed once the cluster is born"
    )
    database: Identifier = Field("keybuzz", description="the application's database")
    superuser: Identifier = Field("kb_admin", description="the cluster's superuser, for people and for kbpg")
    app_user: Identifier = Field("kb_app", description="the role the application connects as")
    base_dir: BaseDir = Field(
        "/opt/keybuzz",
        description="directory on every host that holds kbpg's files and data; fixed once the cluster is born",
    )
    load_balancer: OutsideEndpoint | None = Field(
        None,
        description="address or name of a load balancer in front of the proxies; it is outside kbpg, and stands in "
        "connection strings (null: all proxies do), in the certificates and, where it is an address, in the rules "
        "of prepare.firewall",
    )
    proxy_listen: Listen = Field(
        "host",
        description="where the proxies take clients: host, at the proxy's address and 127.0.0.1; any, at all its "
        "IPv4 addresses, as a virtual address that moves between the proxies needs (docs/connecting.md). HAProxy's "
        "statistics stay at the proxy's address",
    )
    synchronous: Synchronous = Field(
        "quorum",
        description="quorum: a commit waits for any replica (any two, of five hosts), and with no replica left the "
        "leader goes on alone and kbpg says so; strict: with no replica left writes stop; off: asynchronous, a "
        "failover may lose acknowledged commits. Patroni before 4.0 has no quorum commit: there quorum means named "
        "replicas",
    )


class Versions(Section):
    """The versions to install."""

    postgresql: int = Field(16, description="major version of PostgreSQL; 16 is the supported one")
    patroni: Release = Field("4.1.5", description="Patroni's version, 3.3.6 or newer")
    pgvector: Release = Field(
        "0.8.1", description="pgvector's version; the shipped inventory names a newer one"
    )
    pgbackrest: Release = Field(
        "2.55.1", description="pgBackRest's version, which the base image's package sources must have"
    )
    python: PythonRelease = Field(
        "3.12", description="Python in the Patroni image; in quotes, 3.10 would be 3.1"
    )


SMALLEST_TTL = 20
"""Seconds: the smallest `ttl` of a Patroni as its authors release it. That of kbpg's image takes less (ADR 0025)."""


class Timers(Section):
    """Patroni's timers; it wants `loop_wait + 2 * retry_timeout <= ttl`."""

    ttl: Duration = Field(
        20,
        ge=10,
        le=3600,
        description="seconds after which a silent leader loses its lock; at least 10",
    )
    loop_wait: Duration = Field(
        2, ge=1, le=600, description="seconds between two rounds of Patroni; at least 1"
    )
    retry_timeout: Duration = Field(
        5,
        ge=3,
        le=600,
        description="seconds Patroni retries PostgreSQL and Raft before the leader steps down; at least 3",
    )
    primary_start_timeout: Duration = Field(
        0,
        ge=0,
        le=86400,
        description="seconds a crashed leader may take to start again; 0: another takes over at once",
    )
    maximum_lag_on_failover: Size = Field(
        1024**2,
        description="bytes a replica may be behind and still become leader, with `synchronous: off`; otherwise the "
        "replicas' votes decide, and it has no effect",
    )
    member_slots_ttl: Duration = Field(
        86400,
        ge=0,
        le=86400 * 30,
        description="seconds the leader keeps WAL for a replica that is away, up to `max_slot_wal_keep_size`; "
        "Patroni before 4.0 keeps none once `ttl` has passed",
    )


class Ports(Section):
    """TCP ports. 1024 or higher, because nothing in the containers runs as root."""

    postgresql: Port = Field(5432, description="PostgreSQL on the db hosts; fixed once the cluster is born")
    patroni: Port = Field(
        8008, description="Patroni's REST API on the db hosts; fixed once the cluster is born"
    )
    raft: Port = Field(
        7000, description="Raft, the consensus store, on the db hosts; fixed once the cluster is born"
    )
    primary: Port = Field(5432, description="HAProxy to the leader, on the proxies")
    replicas: Port = Field(5433, description="HAProxy to the replicas, read-only, on the proxies")
    stats: Port = Field(8404, description="HAProxy's statistics and metrics, on the proxies")
    pgbouncer: Port = Field(6432, description="PgBouncer on the proxies")
    backup: Port = Field(8432, description="pgBackRest's server, on the proxy that keeps backups")
    host_metrics: Port = Field(9100, description="metrics of every host, with monitoring")
    postgresql_metrics: Port = Field(
        9187, description="metrics of PostgreSQL on the db hosts, with monitoring"
    )
    pgbouncer_metrics: Port = Field(9127, description="metrics of PgBouncer on the proxies, with monitoring")
    prometheus: Port = Field(9090, description="Prometheus, on monitoring.server")
    alertmanager: Port = Field(9093, description="Alertmanager, on monitoring.server")


# --- What fault drills need to know of the hosts ---


Command = Annotated[tuple[Text, ...], Field(strict=False, min_length=1)]


class Drills(Section):
    """How `kbpg drill` switches hosts off and on; a lab's hosts need none of it."""

    power_off: Command | None = Field(
        None,
        description="command of the controller that cuts a host's power, as a list of words, in which {host} and "
        "{address} are replaced (null: drills that need it are refused)",
    )
    power_on: Command | None = Field(
        None, description="command of the controller that switches a host on; one that is on stays on"
    )


# --- PostgreSQL settings under `postgresql.parameters`: which are taken, and which somebody else owns ---
# Owned by Patroni: `CMDLINE_OPTIONS` and the recovery parameters of patroni/postgresql/config.py, and what
# https://patroni.readthedocs.io/en/latest/patroni_configuration.html calls controlled by Patroni. Owned by
# kbpg: what the inventory says elsewhere, and what acknowledged commits depend on.


Parameter = str | int | float | bool

_RECOVERY = "Patroni writes the recovery settings of every node itself"
_FILES = "kbpg decides where files are"

OWNED: dict[str, str] = {
    "listen_addresses": "Patroni sets it from the host's address",
    "port": "set ports.postgresql",
    "cluster_name": "Patroni sets it to cluster.name",
    "max_connections": "set postgresql.max_connections",
    "synchronous_standby_names": "Patroni sets it from the replicas that are there: set cluster.synchronous",
    "password_encryption": "kbpg wants SCRAM-SHA-256 everywhere",
    "hot_standby": "Patroni sets it",
    "wal_log_hints": "Patroni keeps it on, pg_rewind needs it",
    "full_page_writes": "it stays on, pg_rewind needs it",
    "fsync": "it stays on: without it a power cut destroys the data",
    "data_directory": _FILES,
    "hba_file": _FILES,
    "ident_file": _FILES,
    "config_file": _FILES,
    "external_pid_file": _FILES,
    "unix_socket_directories": _FILES,
    "include": _FILES,
    "include_dir": _FILES,
    "include_if_exists": _FILES,
    "default_transaction_read_only": "whether a node takes writes is what Patroni decides",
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
        _RECOVERY,
    ),
}
"""Settings that cannot be set under `postgresql.parameters`, and why."""

_NAME = re.compile(r"[a-z_][a-z0-9_$]*(\.[a-z_][a-z0-9_$]*)?")


def check_name(value: str) -> str:
    """Return the setting's name; raises ValueError for an owned one, and for upper case."""
    name = value.lower()
    if not _NAME.fullmatch(name):
        raise ValueError(f"not the name of a PostgreSQL setting: {shown(value)}")
    if name in OWNED:
        raise ValueError(f"cannot be set here: {OWNED[name]}")
    if name != value:
        raise ValueError(f"write it in lower case: {name}")
    return value


def _setting_name(value: str) -> str:
    """Return the name of a setting; raises ValueError for what is none."""
    if not _NAME.fullmatch(value):
        raise ValueError(f"not the name of a PostgreSQL setting: {shown(value)}")
    return value


SettingName = Annotated[Text, AfterValidator(_setting_name), WithJsonSchema({"type": "string"})]


def check_value(value: Any) -> Parameter:
    """Return a setting's value: one line of text, a number or a boolean; raises ValueError for all else."""
    if value is None:
        raise ValueError("has no value: remove the key to get back what kbpg computes")
    if isinstance(value, (list, dict)):
        raise ValueError(f"wanted text, a number, true or false, got {shown(value)}")  # noqa: TRY004
    if isinstance(value, float) and not math.isfinite(value):
        raise ValueError("wanted a finite number")
    if isinstance(value, Word):
        return str(value)
    if isinstance(value, Padded):
        return value.written  # octal, as in postgresql.conf: log_file_mode: 0640
    if isinstance(value, str):
        return for_postgresql(printable(value))
    if isinstance(value, (int, float)):
        return value
    raise ValueError(f"wanted text, a number, true or false, got {shown(value)}")


def bytes_of(value: Parameter, unit: int) -> int | None:
    """Return the bytes that PostgreSQL reads in a setting of memory; `unit` is what a bare number counts in.

    None where it is no size, which PostgreSQL itself will refuse.
    """
    match = re.fullmatch(r"\s*([0-9]+(?:\.[0-9]*)?)\s*(B|kB|MB|GB|TB)?\s*", str(value))
    return round(float(match[1]) * ({"B": 1, **UNITS}[match[2]] if match[2] else unit)) if match else None


# --- The programs: PostgreSQL, HAProxy and PgBouncer ---


MB = 1024**2

Fallback = Annotated[Literal["primary", "none"], BeforeValidator(as_plain)]
Balance = Annotated[Literal["leastconn", "roundrobin", "source"], BeforeValidator(as_plain)]
Isolation = Annotated[Literal["idle", "strict"], BeforeValidator(as_plain)]

Parameters = dict[
    Annotated[str, PlainValidator(check_name), WithJsonSchema({"type": "string"})],
    Annotated[
        Parameter,
        PlainValidator(check_value),
        WithJsonSchema({"type": ["string", "number", "boolean"]}),
    ],
]


class Postgresql(Section):
    """What PostgreSQL may use, and settings that override what kbpg computes."""

    memory: Annotated[Size, Field(ge=256 * MB)] | None = Field(
        None,
        description="bytes of a db host's memory this cluster may use, such as 8GB (null: the host's "
        "memory, or its cgroup limit)",
    )
    max_connections: Annotated[int, Field(ge=25, le=10000)] | None = Field(
        None, description="connections PostgreSQL accepts, 25 or more (null: computed from PgBouncer's pools)"
    )
    parameters: Parameters = Field(
        {}, description="PostgreSQL settings that override what kbpg computes, such as work_mem: 32MB"
    )
    mounts: Annotated[tuple[BaseDir, ...], Field(strict=False)] = Field(
        (),
        description="directories of the db hosts that PostgreSQL's container has too, at the same path, such as "
        "[/srv/backup]: for archived WAL and backups (docs/backup.md)",
    )
    app_idle_in_transaction_timeout: Duration | None = Field(
        600,
        ge=0,
        le=LONGEST_TIMEOUT,
        description="seconds the application's role may leave a transaction open and idle before PostgreSQL ends its "
        "session; 0: forever (null: none is set, and one set by hand stays)",
    )
    app_statement_timeout: Duration | None = Field(
        None,
        ge=0,
        le=LONGEST_TIMEOUT,
        description="seconds a statement of the application's role may take; 0: forever (null: none is set, and one "
        "set by hand stays)",
    )
    locale: Text = Field(
        "C.UTF-8", description="locale of new databases; C.UTF-8 does not change with the image"
    )


class Haproxy(Section):
    """HAProxy's limits and how fast it notices."""

    max_connections: int = Field(5000, ge=10, le=1_000_000, description="connections one HAProxy accepts")
    memory_limit: Size | None = Field(
        None,
        description="bytes one HAProxy may use, its workers of before a reload included (null: 1GB, or more where "
        "`max_connections` need it; 0: no limit)",
    )
    check_interval: Milliseconds = Field(
        500, ge=50, le=60_000, description="milliseconds between two health checks of a node"
    )
    check_fast_interval: Milliseconds = Field(
        250, ge=50, le=60_000, description="milliseconds between two checks while a node changes state"
    )
    check_fall: int = Field(
        2,
        ge=1,
        le=100,
        description="failed checks until a node is out; with TLS twice as many, faster",
    )
    check_rise: int = Field(2, ge=1, le=100, description="good checks until a node is in")
    replica_max_lag: Size = Field(
        16 * MB, description="bytes a replica may be behind the leader and still serve the read-only port"
    )
    read_fallback: Fallback = Field(
        "primary",
        description="who serves reads when no replica is fit to: primary, the leader does; none, readers wait or "
        "are refused",
    )
    balance: Balance = Field(
        "leastconn",
        description="which replica a new connection to ports.replicas gets: leastconn, the one with the fewest; "
        "roundrobin, each in turn; source, the same for the same client address, so that every driver can cancel its "
        "queries. PgBouncer's own use all replicas in any case",
    )
    client_timeout: Duration = Field(
        86400,
        ge=1,
        le=86400 * 30,
        description="seconds without a byte from either side, a statement that runs included, until HAProxy closes "
        "a connection",
    )
    drain_timeout: Duration = Field(
        3600,
        ge=1,
        le=86400 * 30,
        description="seconds after a reload of HAProxy until connections of before it are closed",
    )


class Pgbouncer(Section):
    """PgBouncer's pools (transaction mode)."""

    max_client_connections: int = Field(
        2000, ge=1, le=1_000_000, description="client connections one PgBouncer accepts"
    )
    memory_limit: Size | None = Field(
        None,
        description="bytes one PgBouncer may use (null: 1GB, or more where its clients and pools need it; "
        "0: no limit)",
    )
    pool_size: int = Field(
        50, ge=1, le=10_000, description="server connections per user of the application's database"
    )
    reserve_pool_size: int = Field(
        10, ge=0, le=10_000, description="additional server connections when clients wait too long"
    )
    read_pool_size: int = Field(
        20,
        ge=1,
        le=10_000,
        description="server connections for reads of the application's database (NAME_ro), all roles together",
    )
    max_prepared_statements: int = Field(
        200,
        ge=0,
        le=100_000,
        description="prepared statements kept per connection; 0: none in transaction mode",
    )
    query_wait_timeout: Duration = Field(
        60,
        ge=0,
        le=86400,
        description="seconds a query may wait for a server connection, above a failover; 0: forever",
    )
    superuser_access: bool = Field(True, description="whether the superuser may connect through PgBouncer")
    isolation: Isolation = Field(
        "idle",
        description="when a server connection is cleaned of what a client left in its session (settings, locks, "
        "temporary tables): idle, before it is used again after a moment without work; strict, after every "
        "transaction, which costs a round trip each",
    )
    ignored_parameters: Annotated[tuple[SettingName, ...], Field(strict=False)] = Field(
        ("extra_float_digits", "geqo", "jit"),
        description="settings that clients may name when they connect, by themselves or in `options=-c NAME=VALUE`, "
        "without effect; any other one that a transaction pool cannot keep is refused",
    )


# --- Whether connections are encrypted and verified, and whose certificates they use ---


Mode = Literal["off", "require"]
DEFAULT_MODE: Mode = "require"
"""The mode of an inventory that says nothing."""


class Tls(Section):
    """Encryption between all programs and to clients. `tls: require` is short for `tls: {mode: require}`."""

    word: ClassVar[str] = "mode"

    mode: Annotated[Mode, BeforeValidator(as_plain)] = Field(
        DEFAULT_MODE,
        description="off: nothing is required, passwords are SCRAM, data travel in clear; require: every hop is "
        "encrypted and verified",
    )
    certificates: LocalPath | None = Field(
        None,
        description="directory with certificates of your own authority: ca.crt, and NAME.crt and NAME.key for every "
        "host and for kbpg (null: kbpg issues them, under pki/ beside the credentials file)",
    )
