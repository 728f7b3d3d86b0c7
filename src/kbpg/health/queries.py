"""Queries that a diagnosis runs in addition to those of the steps: logs, PgBouncer's console, PostgreSQL views."""

import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from typing import ClassVar

from kbpg.cluster.assessment.log_promise import LogTailFact
from kbpg.cluster.assessment.queries import PostgresFact
from kbpg.cluster.catalog import DATABASES_QUERY
from kbpg.cluster.records.applied import APPLIED_STATE
from kbpg.cluster.unlogged import UNLOGGED_QUERY
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, FactsByHost, NotKnown, ShellFact
from kbpg.engine.model import Placed, Step
from kbpg.engine.transport.host import Output
from kbpg.engine.transport.sql import Login
from kbpg.engine.transport.trust import CERTIFICATE
from kbpg.health import incident_queries
from kbpg.health.status_hooks import StatusHooks
from kbpg.inventory.types import read_only_database_name
from kbpg.on_host.log_parsing.formats import lines_without_client_text
from kbpg.services import pgbouncer
from kbpg.services.alter_system import OVERRIDES_QUERY
from kbpg.services.consensus import consensus_store, member_status_fact
from kbpg.services.damaged_pages import LoggedPagesFact
from kbpg.services.divergence import BranchFact
from kbpg.services.docker import (
    LABEL_REVISION,
    PROXY_CONTAINERS,
    ContainerProbe,
    ContainersFact,
    ImagesFact,
    main_containers,
)
from kbpg.services.haproxy import HaproxyFact
from kbpg.services.installed_certificates import installed_tls_fact
from kbpg.services.invalid_indexes import INVALID_INDEXES_QUERY
from kbpg.services.layout import (
    DATA_COPIER,
    HAPROXY,
    PATRONI,
    PGBACKREST,
    PGBACKREST_BACKUP,
    PGBOUNCER,
    host_paths,
    patroni_image_name,
)
from kbpg.services.machine import ClockFact, HardwareFact, SystemFact
from kbpg.services.path_mtu import PathMtuFact
from kbpg.services.patroni import ConfigFact, NodeFact
from kbpg.services.pgbouncer import PoolerFact
from kbpg.services.postgres import CHANGED_PATH_ERROR
from kbpg.services.prepared_transactions import PREPARED_QUERY
from kbpg.services.session_defaults import SESSION_DEFAULTS_QUERY
from kbpg.services.sessions import SESSIONS_QUERY
from kbpg.services.sql_facts import RolesFact, RowsFact
from kbpg.services.state_file import RAFT_REBUILD_STATE
from kbpg.services.temp_files import TempFilesFact
from kbpg.services.virtual_ip import ReachableFact, virtual_ip_queries
from kbpg.steps.images import HAPROXY_IMAGE, PGBOUNCER_IMAGE
from kbpg.steps.resources import container
from kbpg.steps.resources.collations import COLLATIONS_QUERY
from kbpg.steps.resources.databases import VECTOR_DISTANCE_QUERY, extensions_fact, without_extra_logins
from kbpg.steps.resources.image import Images
from kbpg.steps.resources.live_restore import DaemonFileFact
from kbpg.steps.resources.probe import Probe
from kbpg.steps.resources.versions import versions_fact
lazy from kbpg.steps import all_steps

LOG_LINES = 250
"""Lines to read from each container's log. Patroni prints about 75 per attempt to start a damaged PostgreSQL, and
alternates between two methods (crash recovery, then a normal start), of which only one shows the cause."""
_LOG_MARKER = "kbpg-log-of"
_PGBOUNCER_PACKAGE = "/var/lib/dpkg/status.d/pgbouncer"
DOCKER_ROOT, CONTAINERD_ROOT = "/var/lib/docker", "/var/lib/containerd"
"""The default directories for Docker's images and logs, and for containerd's images."""


@dataclass(frozen=True)
class LogsFact(ShellFact[Mapping[str, tuple[str, ...]]]):
    """The last log lines of the containers in `names`, by name.

    Missing containers and lines with a client's text are omitted.
    """

    names: tuple[str, ...]
    asks_docker = True

    @property
    def script(self) -> str:
        each = [
            f"echo {_LOG_MARKER} {shlex.quote(name)}; {container.log_tail_script(name, LOG_LINES)}"
            for name in self.names
        ]
        return f"command -v docker >/dev/null || exit 45; {'; '.join(each)}; true"

    def parse(self, output: Output) -> Mapping[str, tuple[str, ...]]:
        if output.status == 45:
            raise NotKnown("Docker is not installed")
        found: dict[str, list[str]] = {}
        lines: list[str] = []
        for line in lines_without_client_text(output.stdout):
            if line.startswith(f"{_LOG_MARKER} "):
                lines = found.setdefault(line.split(" ", 1)[1], [])
            else:
                lines.append(line.rstrip())
        return {name: tuple(messages[-LOG_LINES:]) for name, messages in found.items()}


@dataclass(frozen=True)
class OtherContainer:
    """A running container that kbpg does not manage, with the host directories that it mounts."""

    name: str
    image: str
    mounts: tuple[str, ...]


@dataclass(frozen=True)
class NeighboursFact(ShellFact[tuple[OtherContainer, ...]]):
    """The running containers, except those in `ours` and those of kbpg that also mount the data."""

    ours: tuple[str, ...]
    asks_docker = True
    script = "docker ps --no-trunc --format '{{.Names}}\\t{{.Image}}\\t{{.Mounts}}' 2>/dev/null"

    def parse(self, output: Output) -> tuple[OtherContainer, ...]:
        if not output.ok:
            raise NotKnown("Docker is not responding")
        parts = [line.split("\t") for line in output.stdout.splitlines() if line.count("\t") == 2]
        return tuple(
            OtherContainer(name, image, tuple(mount for mount in mounts.split(",") if mount))
            for name, image, mounts in parts
            if name not in (*self.ours, PGBACKREST, PGBACKREST_BACKUP, DATA_COPIER)
        )


@dataclass(frozen=True)
class DiskUsage:
    """The size and free space in bytes of the file system that contains `path`.

    `inodes` is 0 if it has no fixed number of them, as with btrfs.
    """

    path: str
    size: int
    free: int
    inodes: int = 0
    free_inodes: int = 0


@dataclass(frozen=True)
class UsageFact(ShellFact[tuple[DiskUsage, ...]]):
    """The file systems that hold `paths` and Docker's data, each listed once under the first path on it.

    Docker's images and logs are in the data-root from daemon.json, or in its default directory. With the containerd
    image store (the default in new installations of Docker 29), images are in containerd's directory. The daemon is
    not queried, because a full disk may have made it hang.
    """

    paths: tuple[str, ...]

    @property
    def script(self) -> str:
        """Return a script that prints the file system id, its blocks, their size, and its inodes (statfs(2))."""
        root = (
            r"""sed -n 's/.*"data-root"[[:space:]]*:[[:space:]]*"\([^"]*\)".*/\1/p' /etc/docker/daemon.json"""
        )
        arguments = " ".join(shlex.quote(path) for path in self.paths)
        return (
            f"root=$({root} 2>/dev/null); "
            f"stat -f -c '%i %b %a %S %c %d %n' -- {arguments} \"${{root:-{DOCKER_ROOT}}}\" {CONTAINERD_ROOT}"
        )

    def parse(self, output: Output) -> tuple[DiskUsage, ...]:
        """Parse the lines for the paths that exist; missing paths are ignored."""
        found: dict[tuple[str, str, str], DiskUsage] = {}
        for line in output.stdout.splitlines():
            system, blocks, free, size, inodes, free_inodes, path = line.split(" ", 6)
            usage = DiskUsage(
                path, int(blocks) * int(size), int(free) * int(size), int(inodes), int(free_inodes)
            )
            found.setdefault((system, blocks, size), usage)
        if not found:
            raise NotKnown(f"{', '.join(self.paths)}: {output.stderr.strip()}")
        return tuple(found.values())


@dataclass(frozen=True)
class SwappedFact(ShellFact[int | None]):
    """Bytes of PostgreSQL's memory in swap; None if it is not running or the kernel does not account for swap.

    The value comes from its cgroup (v2), because VmSwap in /proc/PID/status omits shared_buffers.
    """

    @property
    def script(self) -> str:
        """Return a script that prints one number per PostgreSQL cgroup, using only shell builtins."""
        return (
            "last=; for p in /proc/[0-9]*; do { read -r c <$p/comm; } 2>/dev/null || continue; "
            '[ "$c" = postgres ] && { read -r g <$p/cgroup; } 2>/dev/null && [ "$g" != "$last" ] || continue; '
            'last=$g; { read -r n <"/sys/fs/cgroup${g#0::}/memory.swap.current"; } 2>/dev/null && echo "$n"; '
            "done; :"
        )

    def parse(self, output: Output) -> int | None:
        """Return the largest value, in case another PostgreSQL runs on the host."""
        return max(map(int, output.stdout.split()), default=None)


@dataclass(frozen=True)
class PgbouncerPackageFact(ContainerProbe[str]):
    """The running PgBouncer's package version; "" if its image has no record of it."""

    container = PGBOUNCER

    @property
    def shortcut(self) -> str:
        return f"sed -n 's/^Version: //p' \"$root{_PGBOUNCER_PACKAGE}\""

    @property
    def script(self) -> str:
        inside = f"sed -n 's/^Version: //p' {_PGBOUNCER_PACKAGE} 2>/dev/null; true"
        return shlex.join(["docker", "exec", PGBOUNCER, "sh", "-c", inside])

    def parse(self, output: Output) -> str:
        if not output.ok:
            raise NotKnown("PgBouncer's container is not running")
        return output.stdout.strip()


@dataclass(frozen=True)
class BuildTimeFact(ShellFact[float]):
    """The Unix time at which an image's packages were upgraded.

    The image's own date can be much later, because a rebuild may take that layer from Docker's cache. An image that
    only copies packages from another stage has no such layer, but its revision's label is cached with them.
    """

    image: str
    asks_docker = True

    @property
    def script(self) -> str:
        history = "docker history --human=false --no-trunc --format '{{.CreatedAt}} {{.CreatedBy}}'"
        newest = f"awk '/apt-get [$]options upgrade|LABEL {LABEL_REVISION}=/ {{ print $1; exit }}'"
        return f"{history} {shlex.quote(self.image)} | {newest}"

    def parse(self, output: Output) -> float:
        try:
            return datetime.fromisoformat(output.stdout.strip()).timestamp()
        except ValueError:
            raise NotKnown(f"could not read the history of {self.image}") from None


MATCHED_LINES = 50


@dataclass(frozen=True)
class _LogSearchFact(ContainerProbe[tuple[str, ...]]):
    """The last `MATCHED_LINES` of PostgreSQL's recent log lines that match `pattern`."""

    container = PATRONI
    pattern: ClassVar[str]
    """For grep. It has no double quote, because Docker's log file escapes those."""
    docker_options: ClassVar[tuple[str, ...]] = ()

    @property
    def shortcut(self) -> str:
        """Succeed only if no line matches, in the json-file driver's current file or the one before it."""
        readable = '[ "${log%-json.log}" != "$log" ] && [ -r "$log" ] && [ ! -e "$log.1.gz" ]'
        tail = f'tail -q -n {container.LOG_SCAN_LINES} "$log.1" "$log"'
        return f"{readable} && ! {tail} | LC_ALL=C grep -aq {shlex.quote(self.pattern)}"

    @property
    def script(self) -> str:
        """Return the script, which also succeeds if no line matches."""
        read = shlex.join(container.docker_logs_command(PATRONI, *self.docker_options))
        return f"{read} 2>&1 | LC_ALL=C grep -a {shlex.quote(self.pattern)} | tail -n {MATCHED_LINES}"

    def parse(self, output: Output) -> tuple[str, ...]:
        return tuple(line for line in output.stdout.split("\n") if line)


@dataclass(frozen=True)
class UnknownStatementsFact(_LogSearchFact):
    pattern = "ERROR:  prepared statement .* does not exist"


@dataclass(frozen=True)
class ChangedPathsFact(_LogSearchFact):
    """One line for each server connection that the session reset has closed in the last minute."""

    pattern = f"FATAL:  .*{CHANGED_PATH_ERROR}"
    docker_options = ("--since", "1m")


# --- SQL queries, run on every node and through every proxy ---


_IDENTIFIER_SQL = "select (pg_control_system()).system_identifier::text"
_SLOTS_SQL = """
select slot_name, slot_type, active, wal_status,
       case when not pg_is_in_recovery() then pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn)::bigint end
  from pg_catalog.pg_replication_slots
"""
_OUTPUT_PLUGINS_SQL = (
    "select slot_name, plugin from pg_catalog.pg_replication_slots where slot_type = 'logical' order by 1"
)
_SETTINGS_SQL = """
select name, setting, unit, pending_restart from pg_catalog.pg_settings
 where name in ('fsync', 'full_page_writes', 'password_encryption', 'max_parallel_maintenance_workers',
                'max_connections', 'max_replication_slots', 'shared_buffers', 'effective_cache_size', 'work_mem',
                'maintenance_work_mem', 'synchronous_standby_names', 'synchronous_commit', 'output_plugin_libraries')
    or pending_restart
"""
_HBA_RULES_SQL = """
select type, array_to_string(database, ','), array_to_string(user_name, ','), coalesce(address, ''), auth_method,
       coalesce(error, '') from pg_catalog.pg_hba_file_rules
"""
_PGVECTOR_VERSIONS_SQL = (
    "select name, version, installed from pg_catalog.pg_available_extension_versions where name = 'vector'"
)
_AFFECTED_INDEXES_SQL = """
select n.nspname, c.relname, k.kind, pg_snapshot_xmax(pg_current_snapshot())::text::bigint - age(c.xmin)
  from pg_catalog.pg_index i join pg_catalog.pg_class c on c.oid = i.indexrelid
  join pg_catalog.pg_namespace n on n.oid = c.relnamespace join pg_catalog.pg_am m on m.oid = c.relam,
  lateral (select array_agg(o.opcname) from pg_catalog.pg_opclass o where o.oid = any (i.indclass)) as o (classes),
  lateral (
    select case
      when m.amname in ('hnsw', 'gin') then m.amname
      when m.amname = 'gist' and o.classes && '{gist_float4_ops,gist_float8_ops}'::name[] then 'float'
      when m.amname = 'btree' and o.classes && '{ltree_ops}'::name[] then 'ltree'
      when m.amname = 'btree' and exists (
        select from pg_catalog.pg_attribute a
         where a.attrelid = c.oid and a.atttypid = 'pg_catalog.bpchar'::regtype and a.atttypmod = -1) then 'bpchar'
      when m.amname = 'brin' and o.classes && '{numeric_minmax_multi_ops}'::name[] then 'numeric'
      when m.amname = 'brin' and array_to_string(o.classes, ' ') ~ '_bloom_ops' then 'bloom'
    end) as k (kind)
 where c.relkind = 'i' and c.relpersistence <> 't' and k.kind is not null order by 1, 2
"""
"""The indexes that a known bug may have corrupted, and the transaction that built each one's current files. VACUUM
updates the pg_class row in place, so its xmin remains that of the last CREATE INDEX or REINDEX."""
_ROUTE_SQL = "select pg_is_in_recovery(), host(inet_server_addr())"
_IDLE_SESSION_STATE_SQL = """
select a.pid, a.usename::text, a.application_name, h.what
  from (select pid, 'an advisory lock' from pg_catalog.pg_locks
         where locktype = 'advisory' and granted
           and database = (select oid from pg_catalog.pg_database where datname = current_database())
        union
        select pg_stat_get_backend_pid(substring(n.nspname from 9)::int), 'a temporary table'
          from pg_catalog.pg_namespace n join pg_catalog.pg_class c on c.relnamespace = n.oid
         where n.nspname ~ '^pg_temp_[0-9]+$' and c.relkind = 'r') as h (pid, what)
  join pg_catalog.pg_stat_activity a using (pid)
 where a.state = 'idle' and a.pid <> pg_backend_pid() order by 1, 4
"""
"""Advisory locks and temporary tables that idle sessions hold in this database. N in pg_temp_N is the backend id."""


class SqlQueries:
    """The SQL queries of the checks. Each is also listed in `on_db_hosts` or `on_proxies`."""

    def __init__(self, context: Context) -> None:
        self._context = context
        ports = context.inventory.ports
        superuser = context.superuser_login()
        app = context.pooled_login()
        self.versions = versions_fact(context)
        self.on_db_hosts = [self.versions]
        self.on_proxies = list[RowsFact]()

        self.identifier = self._on_nodes("identifier", _IDENTIFIER_SQL)
        self.slots = self._on_nodes("slots", _SLOTS_SQL)
        self.plugins = self._on_nodes("plugins", _OUTPUT_PLUGINS_SQL)
        self.settings = self._on_nodes("settings", _SETTINGS_SQL)
        self.overridden = self._on_nodes("overridden", OVERRIDES_QUERY)
        self.session_defaults = self._on_nodes("session defaults", SESSION_DEFAULTS_QUERY)
        self.rules = self._on_nodes("rules", _HBA_RULES_SQL)
        self.available = self._on_nodes("available", _PGVECTOR_VERSIONS_SQL)
        self.sessions = self._on_nodes("sessions", SESSIONS_QUERY)
        self.prepared = self._on_nodes("prepared", PREPARED_QUERY)
        self.notify_queue = self._on_nodes("notify queue", incident_queries.NOTIFY_QUEUE_QUERY)
        self.horizons = self._on_nodes("horizons", incident_queries.SLOT_HORIZONS_QUERY)
        self.invalid_databases = self._on_nodes("invalid databases", incident_queries.INVALID_DATABASES_QUERY)
        self.old_tables = self._in_each_database("old tables", incident_queries.OLD_TABLES_QUERY)
        self.sequences = self._in_each_database("sequences", incident_queries.SEQUENCES_QUERY)
        self.indexes = self._in_each_database("indexes", _AFFECTED_INDEXES_SQL)
        self.invalid_indexes = self._in_each_database("invalid indexes", INVALID_INDEXES_QUERY)
        self.held = self._in_each_database("held", _IDLE_SESSION_STATE_SQL)
        self.unlogged = self._in_each_database("unlogged", UNLOGGED_QUERY)
        self.collations = self._in_each_database("collations", COLLATIONS_QUERY)

        self.primary = self._through_proxies(replace(superuser, port=ports.primary))
        self.replicas = self._through_proxies(replace(superuser, port=ports.replicas))
        self.pooled = self._through_proxies(app)
        self.reads = self._through_proxies(replace(app, database=read_only_database_name(app.database)))
        self.vector = self._through_proxies(app, "vector", VECTOR_DISTANCE_QUERY)

    def _on_nodes(self, name: str, query: str, database: str = "postgres") -> RowsFact:
        fact = RowsFact(self._context.superuser_login(database), f"health {name}", query, live=True)
        self.on_db_hosts.append(without_extra_logins(self._context, fact))
        return fact

    def _in_each_database(self, name: str, query: str) -> list[RowsFact]:
        databases = dict.fromkeys(("postgres", *self._context.inventory.database_names))
        return [self._on_nodes(name, query, database) for database in databases]

    def _through_proxies(self, login: Login, name: str = "route", query: str = _ROUTE_SQL) -> RowsFact:
        pooled = login.port == self._context.inventory.ports.pgbouncer
        fact = RowsFact(login, f"health {name}", query, pooled=pooled, live=True)
        self.on_proxies.append(fact)
        return fact


def connectable_databases_fact(context: Context) -> RowsFact:
    query = f"select oid, datname from pg_catalog.pg_database where datname in ({DATABASES_QUERY})"  # noqa: S608
    return RowsFact(context.superuser_login(), "database oids", query, live=True)


# --- All queries of a diagnosis ---


class HealthQueries:
    """The facts that the checks use. The same objects serve to run the queries and to look up their results."""

    def __init__(self, context: Context) -> None:
        ports = context.inventory.ports
        base = context.inventory.cluster.base_dir
        self.node = NodeFact(ports.patroni)
        self.config = ConfigFact(ports.patroni)
        self.postgres = PostgresFact(context.superuser_login())
        self.member = member_status_fact(context)
        self.haproxy = HaproxyFact(ports.stats)
        self.pooler = PoolerFact(pgbouncer.console_login(context))
        self.roles = RolesFact(context.superuser_login())
        self.extensions = extensions_fact(context, context.inventory.cluster.database)
        self.temp_files = TempFilesFact(context.superuser_login())
        self.views = SqlQueries(context)
        self.usage = UsageFact((base,))
        on_db = (host_paths(context).data_mount, consensus_store(context).data_directory)
        self.usage_on_db = UsageFact((base, *filter(None, on_db), *context.inventory.postgresql.mounts))
        self.clock = ClockFact(context.inventory.prepare.max_clock_skew)

    def disk_usage_query(self, context: Context, host: str) -> UsageFact:
        """Return a host's disk usage query. A db host's has the data, the consensus log and `postgresql.mounts`."""
        return self.usage_on_db if host in context.db_names else self.usage


StepResources = list[tuple["Step", "Placed"]]


def list_step_resources(context: Context) -> StepResources:
    """Return the resources of all steps, except the probes: those cannot drift, and checks replace them."""
    steps = [step for step in all_steps(context.capabilities) if step.name != "diagnostics"]
    return [
        (step, i)
        for step in steps
        for stage in step.stages(context)
        for i in stage.items
        if not isinstance(i.resource, Probe)
    ]


def sample_hosts_by_image(items: StepResources) -> dict[str, str]:
    """Return one host for each of the cluster's images. All have the same build, so the others are not queried."""
    resources = [item.resource for _, item in items if isinstance(item.resource, Images)]
    return {spec.name: each.hosts[0] for each in resources for spec in each.specs if each.hosts}


def build_diagnosis_queries(context: Context, items: StepResources) -> FactsByHost:
    """Return, by host, what the resources in `items`, the status hooks and the core's checks need."""
    ask = HealthQueries(context)
    found: dict[str, list[Fact[object]]] = {}
    for _, item in items:
        for name, fact in item.resource.required_facts(item.place, context):
            found.setdefault(name, []).append(fact)
    for image, name in sample_hosts_by_image(items).items():
        found[name] += [ImagesFact((image,)), BuildTimeFact(image)]
    for host in context.inventory.hosts:
        found.setdefault(host.name, []).append(installed_tls_fact(context, host.name, CERTIFICATE))
    for name in context.db_names:
        found[name] += [
            fact for hooks in context.capabilities.hooks(StatusHooks) for fact in hooks.facts(context)
        ]
        found[name] += [RAFT_REBUILD_STATE.fact(context), ask.config, ask.roles, ask.extensions]
        found[name].append(BranchFact(context.superuser_login()))
        found[name] += [
            SwappedFact(),
            LogTailFact(),
            LoggedPagesFact.for_cluster(context),
            connectable_databases_fact(context),
            ask.temp_files,
            incident_queries.DiskContentsFact(host_paths(context).data_mount),
            incident_queries.InodeUsersFact(host_paths(context).data_mount),
            *ask.views.on_db_hosts,
        ]
        found[name] += _queries_for_any_host(context, name, ask)
    for name in context.proxy_names:
        found[name] += [*ask.views.on_proxies, *_queries_for_any_host(context, name, ask)]
    return found


def checked_containers(context: Context, host: str) -> ContainersFact:
    """Return the host's main containers, except a Patroni that belongs to the other cluster of an upgrade."""
    is_proxy_only = host in context.proxy_names and host not in context.db_names
    return PROXY_CONTAINERS if is_proxy_only else main_containers(context.inventory, host)


def _docker_queries(context: Context, host: str) -> list[Fact[object]]:
    found = [NeighboursFact(checked_containers(context, host).names), SystemFact()]
    on_node = (
        [UnknownStatementsFact(), ChangedPathsFact(), *consensus_store(context).diagnosis_facts]
        if host in context.db_names
        else []
    )
    return [*found, *on_node, *([PgbouncerPackageFact()] if host in context.proxy_names else [])]


def _queries_for_any_host(context: Context, host: str, ask: HealthQueries) -> Iterable[Fact[object]]:
    inventory = context.inventory
    containers = checked_containers(context, host)
    patroni = patroni_image_name(inventory.versions.postgresql)
    address = inventory.cluster.virtual_ip
    images = {PATRONI: patroni, HAPROXY: HAPROXY_IMAGE, PGBOUNCER: PGBOUNCER_IMAGE}
    return (
        APPLIED_STATE.fact(context),
        containers,
        ImagesFact(tuple(images[each] for each in containers.names)),
        *([ReachableFact(address, inventory.ports.pgbouncer)] if address else []),
        *_docker_queries(context, host),
        *virtual_ip_queries(context, host),
        DaemonFileFact(),
        HardwareFact(),
        PathMtuFact.from_host(inventory, host),
        ask.clock,
        ask.disk_usage_query(context, host),
    )
