"""The exporters for hosts, PostgreSQL and PgBouncer."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from urllib.parse import quote

from kbpg.capabilities.monitoring import server_containers
from kbpg.credentials.certificate_store import CA_FILE
from kbpg.engine.context import Context
from kbpg.engine.facts import NotKnown, RestFact
from kbpg.engine.model import (
    Resource,
)
from kbpg.engine.transport.trust import CERTIFICATE, KEY, TLS_DIRECTORY
from kbpg.inventory.hosts import Host
from kbpg.inventory.pooler_processes import (
    PoolerProcess,
    pooler_processes,
)
from kbpg.inventory.types import METRICS_ROLE
from kbpg.on_host.own_sessions import (
    OWN_SETTINGS,
    format_options,
)
from kbpg.services.cpu_shares import BACKGROUND_CPU_SHARES
from kbpg.services.docker import exporter_containers
from kbpg.services.layout import HOST_METRICS, PGBOUNCER_EXPORTERS, POSTGRESQL_METRICS, host_paths
from kbpg.services.templates import templates_directory
from kbpg.steps.images import exporters_image
from kbpg.steps.node import ConfigDirectory
from kbpg.steps.resources.container import (
    RSLAVE_SUFFIX,
    BackgroundContainer,
    ContainerSpec,
    LoadedConfiguration,
    RemovedContainers,
    restart_container,
)
from kbpg.steps.resources.files import Directory
from kbpg.steps.resources.probe import Probe

HOST_USER, LOGIN_USER = "64200:64200", "64201:64201"
"""The users of the node exporter, and of the two exporters that log in to a service. The node exporter sees the
host's whole file system, so its user must not own any file with a password."""
CONTAINER_CONFIG_DIR = "/etc/exporter"
WEB_CONFIG = "web.yml"
QUERIES = "postgresql-queries.yaml"
PROGRAM = "/usr/bin/prometheus-{}-exporter"
MEMORY = 128 << 20
"""The memory limit of one exporter, in bytes."""
STOP_TIMEOUT = 5
"""Seconds for an exporter to stop; it has no state to save."""
METRICS_DEADLINE = 30.0
"""Seconds for a newly started exporter to reach its service."""
SCRAPE_TIMEOUT = 20.0
"""Seconds. A scrape adds up the file sizes of every database, and competes with kbpg's own queries."""
LOGGED_IN_METRIC = "pg_replication_is_replica "
"""Each scrape logs in for this. `pg_up` keeps its connection, so its first value after a PostgreSQL restart is 0."""
SESSION_OPTIONS = quote(format_options(OWN_SETTINGS, separator="\t"))
"""The exporter splits its connection string at each space, even within quotes, and needs a `=` in every part."""
COLLECTORS = (
    *("cpu", "diskstats", "filefd", "filesystem", "loadavg", "meminfo", "netdev", "pressure", "stat"),
    *("textfile", "timex", "uname", "vmstat"),
)
"""The enabled collectors of the node exporter."""
EXCLUDED_MOUNT_POINTS = "^/(dev|proc|run|sys|var/lib/docker/.+)($|/)"
"""Mount points that are not disks. Debian's default also excludes /mnt and /media, which may hold data."""


@dataclass(frozen=True)
class Exporter:
    """One exporter on one host: its container, port, options, files and mounts.

    A line of its output starts with `metric` once it has reached the service that it monitors. kbpg checks
    that at `probe_path`, which may skip collectors to save time.
    """

    container: str
    program: str
    port: int
    metric: str
    options: tuple[str, ...]
    user: str = LOGIN_USER
    files: Mapping[str, bytes] = field(default_factory=dict)
    mounts: tuple[str, ...] = ()
    tmpfs: tuple[str, ...] = ()
    probe_path: str = "/metrics"


def host_exporters(context: Context, host: Host) -> list[Exporter]:
    ports = context.inventory.ports
    password = context.credentials.roles[METRICS_ROLE].reveal()
    system = Exporter(
        HOST_METRICS,
        "node",
        ports.host_metrics,
        "node_load1 ",
        (
            "--path.rootfs=/host",
            "--path.procfs=/host/proc",
            "--path.sysfs=/host/sys",
            "--collector.disable-defaults",
            *(f"--collector.{name}" for name in COLLECTORS),
            f"--collector.filesystem.mount-points-exclude={EXCLUDED_MOUNT_POINTS}",
            "--collector.textfile.directory=/metrics",
        ),
        HOST_USER,
        mounts=(f"/:/host:ro{RSLAVE_SUFFIX}", f"{host_paths(context).textfile_metrics_dir}:/metrics:ro"),
        tmpfs=("/host/run:mode=0755,size=1m",),  # hides the sockets of Docker and others
        probe_path="/metrics?collect%5B%5D=loadavg",
    )
    # pg_stat_statements is installed in this database, and covers all databases
    uri = f"{host.address}:{ports.postgresql}/postgres?{_connection_tls_options(context)}"
    uri += f"&options={SESSION_OPTIONS}"
    is_delayed = context.inventory.topology.delay_of(host.name)  # the role arrives after the delay
    postgresql = Exporter(
        POSTGRESQL_METRICS,
        "postgres",
        ports.postgresql_metrics,
        "pg_up " if is_delayed else LOGGED_IN_METRIC,
        (
            "--collector.database_wraparound",
            "--collector.stat_statements",
            f"--extend.query-path={CONTAINER_CONFIG_DIR}/{QUERIES}",
        ),
        files={
            "uri": uri.encode(),
            "password": password.encode(),
            QUERIES: (templates_directory() / "monitoring" / QUERIES).read_bytes(),
        },
    )
    processes = pooler_processes(context.inventory.pgbouncer.processes)
    pgbouncer = [_pgbouncer_exporter(context, host, process) for process in processes]
    return [
        system,
        *([postgresql] if host.name in context.db_names else []),
        *(pgbouncer if host.name in context.proxy_names else []),
    ]


def _pgbouncer_exporter(context: Context, host: Host, process: PoolerProcess) -> Exporter:
    ports = context.inventory.ports
    password = context.credentials.roles[METRICS_ROLE].reveal()
    escaped = password.replace("\\", "\\\\").replace(":", "\\:")
    if process.address:
        # The certificate does not name this loopback address. For the last parameter, see process.ini.j2.
        options = f"{_connection_tls_options(context, 'verify-ca')}&{process.name}=on"
    else:
        options = _connection_tls_options(context)
    console = (
        f"postgres://{METRICS_ROLE}@{process.address or host.address}:{ports.pgbouncer}/pgbouncer?{options}"
    )
    return Exporter(
        PGBOUNCER_EXPORTERS[process.number - 1],
        "pgbouncer",
        process.metrics_port(ports.pgbouncer_metrics),
        "pgbouncer_up 1",
        (f"--pgBouncer.connectionString={console}", "--pgBouncer.pid-file="),
        files={"pgpass": f"*:*:*:{METRICS_ROLE}:{escaped}\n".encode()},
    )


def _connection_tls_options(context: Context, sslmode: str = "verify-full") -> str:
    """Return an exporter's TLS options. It does not support `prefer`, but servers accept both during a TLS change."""
    if context.inventory.tls.mode == "off":
        return "sslmode=disable"
    return f"sslmode={sslmode}&sslrootcert={CONTAINER_CONFIG_DIR}/{TLS_DIRECTORY}/{CA_FILE}"


def exporter_directories(context: Context, host: Host) -> list[Directory]:
    paths = host_paths(context)
    found = [Directory(paths.monitoring_dir), Directory(paths.textfile_metrics_dir)]
    for each in host_exporters(context, host):
        path = paths.monitoring_service_dir(each.container)
        found += [Directory(p, owner=each.user, mode=0o700) for p in (path, f"{path}/{TLS_DIRECTORY}")]
    return found


def exporter_resources(context: Context, host: Host) -> Iterator[Resource]:
    for exporter in host_exporters(context, host):
        path = host_paths(context).monitoring_service_dir(exporter.container)
        directory = ConfigDirectory(context, host, exporter.container, path, owner=exporter.user)
        encrypted = context.inventory.tls.mode == "require"
        contents = {**exporter.files, WEB_CONFIG: _web_config(encrypted=encrypted)}
        files = directory.tls_files()
        files += [
            directory.file(name, text, secret=name in ("password", "pgpass"))
            for name, text in contents.items()
        ]
        config = directory.configuration(*contents.values())
        fact = exporter_containers(context.inventory, host.name)
        spec = _container_spec(context, host, exporter)
        yield from files
        yield BackgroundContainer(spec, fact, config)
        yield LoadedConfiguration(config, fact, partial(restart_container, spec), files)


def _container_spec(context: Context, host: Host, exporter: Exporter) -> ContainerSpec:
    image = exporters_image(context)
    return ContainerSpec(
        name=exporter.container,
        image=image.name,
        inputs=image.inputs,
        command=(
            PROGRAM.format(exporter.program),
            f"--web.listen-address={host.address}:{exporter.port}",
            f"--web.config.file={CONTAINER_CONFIG_DIR}/{WEB_CONFIG}",
            "--log.level=warn",  # one exporter logs a line for each scrape
            *exporter.options,
        ),
        mounts=(
            f"{host_paths(context).monitoring_service_dir(exporter.container)}:{CONTAINER_CONFIG_DIR}:ro",
            *exporter.mounts,
        ),
        stop_timeout=STOP_TIMEOUT,
        tmpfs=exporter.tmpfs,
        user=exporter.user,
        memory=MEMORY,
        cpu_shares=BACKGROUND_CPU_SHARES,
    )


def _web_config(*, encrypted: bool) -> bytes:
    if not encrypted:
        return b"{}\n"
    files = f"  cert_file: {TLS_DIRECTORY}/{CERTIFICATE}\n  key_file: {TLS_DIRECTORY}/{KEY}\n"
    return f"tls_server_config:\n{files}".encode()


@dataclass(frozen=True)
class MetricsFact(RestFact[bool]):
    port: int
    metric: str
    path: str = "/metrics"
    live = True
    timeout = SCRAPE_TIMEOUT

    def parse(self, status: int, body: Any) -> bool:
        if status != 200 or not isinstance(body, str):
            raise NotKnown(f"port {self.port} returned HTTP {status}")
        return f"\n{self.metric}" in body


def metrics_probes(context: Context, host: Host) -> Iterator[Probe]:
    for exporter in host_exporters(context, host):
        fact = MetricsFact(exporter.port, exporter.metric, exporter.probe_path)
        title = f"port {exporter.port} has metrics"
        yield server_containers.container_probe(
            host, exporter.container, title, exporter.metric.strip(), fact, METRICS_DEADLINE
        )


def exporter_removal(context: Context, host: Host) -> list[Resource]:
    """Return the resource that removes the exporters and their files, but nothing else in the same directory."""
    paths = host_paths(context)
    names = exporter_containers(context.inventory, host.name).names
    directories = (paths.textfile_metrics_dir, *map(paths.monitoring_service_dir, names))
    return [RemovedContainers(context, "exporters", names, directories, parent=paths.monitoring_dir)]


def unused_exporter_removal(context: Context) -> RemovedContainers:
    """Return the resource that removes a proxy's exporters for PgBouncer processes that it no longer has."""
    paths = host_paths(context)
    names = PGBOUNCER_EXPORTERS[context.inventory.pgbouncer.processes :]
    return RemovedContainers(context, "unused exporters", names, map(paths.monitoring_service_dir, names))
