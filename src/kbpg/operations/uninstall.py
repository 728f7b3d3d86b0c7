"""Uninstall a cluster from its hosts, removing its data only on request. Every step is idempotent.

The proxies go first, then the replicas, and the primary last, so that no replica takes over. The primary then has all
data that the replicas have, and a cluster with kept data restarts from it. Configuration is removed next. Data is
removed before its ownership record, so an interrupted run leaves no data of unknown origin.
"""

import re
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from kbpg.cluster.replicas import DirectorySpaceFact
from kbpg.common.errors import HostError, KbpgError, Refused
from kbpg.common.local import load_host_script
from kbpg.common.parallel import parallel_map
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown, merge_facts
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Writer
from kbpg.inventory.hosts import Role
from kbpg.inventory.majors import MAJOR_VERSIONS
from kbpg.inventory.types import METRICS_ROLE, POOLER_ROLE, STREAM_ROLE
from kbpg.operations.consensus import store_operations
from kbpg.services import pgbouncer
from kbpg.services.data_directory import (
    DataFact,
    DataState,
    Ownership,
    check_data_ownership,
    cluster_record_fact,
    describe_identifier_mismatch,
    ownership_record_path,
)
from kbpg.services.docker import (
    BACKUP_CONTAINER,
    BACKUP_SERVER_CONTAINER,
    BRIDGE_CONTAINERS,
    DB_CONTAINERS,
    DB_EXPORTERS,
    ETCD_CONTAINER,
    HISTORY_CONTAINER,
    KEEPALIVED_CONTAINER,
    LABEL_INPUTS,
    LABEL_SPEC,
    LOG_SHIPPER_CONTAINER,
    PROMETHEUS_CONTAINERS,
    PROXY_CONTAINERS,
    PROXY_EXPORTERS,
    STREAM_CONTAINER,
    ContainersFact,
    Image,
    ImagesFact,
)
from kbpg.services.files import FileFact
from kbpg.services.layout import (
    ETCD,
    HOST_METRICS,
    LOG_SHIPPER,
    PATRONI,
    PATRONI_STOP_TIMEOUT,
    PGBACKREST,
    PGBACKREST_BACKUP,
    PGBACKREST_SERVER,
    POSTGRESQL_METRICS,
    QUERY_HISTORY,
    REPLICATION_USER,
    SHUTDOWN_UNIT,
    SHUTDOWN_UNIT_DROP_INS,
    host_paths,
    patroni_image_name,
)
from kbpg.services.missing_data import MissingData, find_unmounted_volume, unmounted_volume, volume_facts
from kbpg.services.patroni import read_nodes
from kbpg.services.saved_logs import remove_retired_containers
from kbpg.services.sql_facts import RowsFact
from kbpg.services.volumes import KeptDataVolumeFact
from kbpg.steps.images import (
    etcd_image,
    exporters_image,
    keepalived_image,
    log_shipper_image,
    prometheus_image,
    proxy_images,
)
from kbpg.steps.resources.firewall import (
    FIREWALL_UNIT,
    FIREWALL_UNIT_PATH,
    GUARD_FILE_PREFIX,
    REMOVE_UNIT_SCRIPT,
    systemd_unit_path,
)
from kbpg.steps.resources.image_build import previous_image_name
from kbpg.steps.resources.live_restore import revert_live_restore
from kbpg.steps.resources.system import SYSCTL_FILE as SYSCTLS

# --- What is on the hosts, and whether it belongs to this cluster ---


_SERVER = re.compile(r"^\s*server\s+\S+\s+([0-9a-fA-F.:]+):\d+", re.MULTILINE)


@dataclass(frozen=True)
class HostFootprint:
    """What is installed on one host. `images` is indexed by name, and `size` is that of the data in bytes, if known.

    `routes` are the addresses that a proxy's HAProxy routes to. `problem` is why the host could not be read, or None.
    `unmounted_volume` would hold the data, or a copy that `kbpg move-data` has kept.
    """

    host: str
    containers: Mapping[str, Mapping[str, Any]]
    images: Mapping[str, Image]
    data: DataState | None = None
    owner: Ownership = field(default_factory=Ownership)
    size: int | None = None
    routes: frozenset[str] = frozenset()
    problem: str | None = None
    unmounted_volume: MissingData | None = None

    @property
    def missing_data(self) -> MissingData | None:
        """Why the host may have data that kbpg cannot see. Its own record or node shows that it had some."""
        if self.unmounted_volume:
            return self.unmounted_volume
        had_data = self.owner.system_identifier or PATRONI in self.containers
        if had_data and self.data and not self.data.present:
            return MissingData(f"{self.data.path} is missing or empty")
        return None


def read_host_footprints(runtime: Runtime) -> dict[str, HostFootprint]:
    """Return what is installed on every connected host, by name. Changes nothing."""
    names = [host.name for host in runtime.context.inventory.hosts if host.name in runtime.hosts]
    facts = runtime.refresh_facts({name: _footprint_facts(runtime.context, name) for name in names})
    return {name: _footprint_from_facts(runtime.context, facts, name) for name in names}


def _footprint_facts(context: Context, name: str) -> tuple[Fact[object], ...]:
    mount = host_paths(context).data_mount
    db = (
        DataFact(mount),
        cluster_record_fact(context.inventory),
        DirectorySpaceFact(mount, mount),
        *volume_facts(context),
        KeptDataVolumeFact(mount),
    )
    return (
        *_container_facts(context, name),
        ImagesFact(_image_names(context)),
        *(db if name in context.db_names else ()),
        *([_haproxy_config_fact(context)] if name in context.proxy_names else ()),
    )


def _container_facts(context: Context, name: str) -> tuple[ContainersFact, ...]:
    """Return the facts for the host's containers, in the order to stop them, including optional ones."""
    proxy = (
        KEEPALIVED_CONTAINER,
        PROXY_CONTAINERS,
        BACKUP_CONTAINER,
        BACKUP_SERVER_CONTAINER,
        STREAM_CONTAINER,
        PROXY_EXPORTERS,
        PROMETHEUS_CONTAINERS,
    )
    db = (
        DB_CONTAINERS,
        BACKUP_CONTAINER,
        ContainersFact((PGBACKREST_BACKUP,)),
        DB_EXPORTERS,
        HISTORY_CONTAINER,
        BRIDGE_CONTAINERS,
        ETCD_CONTAINER,
    )
    return (
        *(proxy if name in context.proxy_names else ()),
        *(db if name in context.db_names else ()),
        LOG_SHIPPER_CONTAINER,
    )


def _image_names(context: Context) -> tuple[str, ...]:
    """Return the names of all images that a host of this cluster may have.

    An upgrade, or its check, leaves the image of another major version.
    """
    images = (
        *proxy_images(context),
        keepalived_image(context),
        etcd_image(context),
        exporters_image(context),
        prometheus_image(context),
        log_shipper_image(context),
    )
    names = (*map(patroni_image_name, MAJOR_VERSIONS), *(image.name for image in images))
    return tuple(tag for name in names for tag in (name, previous_image_name(name)))


def _haproxy_config_fact(context: Context) -> FileFact:
    return FileFact(f"{host_paths(context).haproxy_dir}/haproxy.cfg")


def _footprint_from_facts(context: Context, facts: Facts, name: str) -> HostFootprint:
    def read_text(file: FileFact) -> str:
        found = facts.get(file, name)
        return (found.text if found else None) or ""

    try:
        containers = {
            k: v for fact in _container_facts(context, name) for k, v in facts.get(fact, name).items()
        }
        found = HostFootprint(name, containers, facts.get(ImagesFact(_image_names(context)), name))
        if name in context.proxy_names:
            found = replace(
                found, routes=frozenset(_SERVER.findall(read_text(_haproxy_config_fact(context))))
            )
        if name in context.db_names:
            mount = host_paths(context).data_mount
            size, _ = facts.get_or_none(DirectorySpaceFact(mount, mount), name) or (None, None)
            data = facts.get(DataFact(mount), name)
            owner = Ownership.from_record(read_text(cluster_record_fact(context.inventory)))
            volume = find_unmounted_volume(context, facts, name)
            if not volume and (point := facts.get_or_none(KeptDataVolumeFact(mount), name)):
                volume = unmounted_volume(context, name, point)
            found = replace(found, data=data, owner=owner, size=size, unmounted_volume=volume)
    except NotKnown as reason:
        return HostFootprint(name, {}, {}, problem=reason.reason)
    return found


def find_ownership_problems(context: Context, stock: Mapping[str, HostFootprint]) -> list[str]:
    """Return every reason why something on these hosts does not belong to this cluster, prefixed with the host."""
    identifiers = {
        name: frozenset(
            each for each in (b.owner.system_identifier, b.data.system_identifier if b.data else "") if each
        )
        for name, b in stock.items()
        if name in context.db_names
    }
    found = []
    for name, belongings in stock.items():
        odd = describe_identifier_mismatch(name, identifiers) if name in identifiers else None
        reasons = [
            belongings.problem,
            _check_data_ownership(context, belongings),
            odd,
            _check_haproxy_backends(context, belongings),
        ]
        reasons += [_check_container_ownership(context, each) for each in belongings.containers.values()]
        found += [f"{name}: {reason}" for reason in reasons if reason]
    return found


def _check_data_ownership(context: Context, belongings: HostFootprint) -> str | None:
    if belongings.data is None:
        return None
    cluster = context.inventory.cluster.name
    major = context.inventory.versions.postgresql
    return check_data_ownership(belongings.data, belongings.owner, cluster, major)


def _check_haproxy_backends(context: Context, belongings: HostFootprint) -> str | None:
    ours = {str(host.address) for host in context.inventory.db}
    if belongings.routes and not belongings.routes & ours:
        return f"its HAProxy serves another cluster: {', '.join(sorted(belongings.routes))}"
    return None


def _check_container_ownership(context: Context, container: Mapping[str, Any]) -> str | None:
    name = str(container["Name"]).lstrip("/")
    ours = [f"{host_paths(context).base}/", *(f"{path}:" for path in _user_mounted_directories(context))]
    ours += [f"{path}{end}" for path in _restored_copy_tablespace_dirs(context) for end in ":/"]
    ours += ["/:"] if name == HOST_METRICS else []  # it reports the usage of every disk
    if LABEL_SPEC not in (container["Config"].get("Labels") or {}):
        return f"the container {name} was not started by kbpg"
    elsewhere = [
        bind for bind in container["HostConfig"].get("Binds") or [] if not bind.startswith(tuple(ours))
    ]
    if name == LOG_SHIPPER:  # it reads the logs in Docker's directory, wherever that is
        elsewhere = [bind for bind in elsewhere if not bind.endswith("/containers:ro")]
    if elsewhere:
        return f"the container {name} mounts {', '.join(elsewhere)}, outside {ours[0]}"
    return None


def _restored_copy_tablespace_dirs(context: Context) -> list[str]:
    return [f"{mount}/.kbpg" for mount in context.inventory.postgresql.mounts]


def _user_mounted_directories(context: Context) -> list[str]:
    backup = context.inventory.backup
    return [
        *context.inventory.postgresql.mounts,
        *(each.path for each in (backup.repositories if backup else ()) if each.path),
    ]


# --- Connected clients, other than kbpg, Patroni, exporters and WAL streaming for backups ---


_SESSIONS = f"""\
select coalesce(host(client_addr), 'local'), application_name ~ '^(kbpg|Patroni)', pid
from pg_catalog.pg_stat_activity where pid <> pg_backend_pid()
  and usename not in ('{METRICS_ROLE}', '{POOLER_ROLE}', '{STREAM_ROLE}')
  and (backend_type = 'client backend' or (backend_type = 'walsender' and usename <> '{REPLICATION_USER}'))"""  # noqa: S608 (a constant)


class PoolFact(pgbouncer.ConsoleFact[tuple[int, tuple[int, ...]]]):
    """The number of clients of a PgBouncer, and the pids of its PostgreSQL backends."""

    def read(self, console: pgbouncer.AdminConsole) -> tuple[int, tuple[int, ...]]:
        clients = [row for row in console.show("CLIENTS") if row["user"] not in (POOLER_ROLE, METRICS_ROLE)]
        return len(clients), tuple(int(row["remote_pid"]) for row in console.show("SERVERS"))


def count_connected_clients(runtime: Runtime) -> dict[str, int]:
    """Return the number of clients by connection path, omitting unused paths and unresponsive hosts.

    A session from a proxy is an HAProxy client unless a PgBouncer lists its pid. The other site's PgBouncers are not
    queried, so their idle server connections count too.
    """
    context = runtime.context
    pool = PoolFact(pgbouncer.console_login(context))
    sessions = RowsFact(context.superuser_login(), "sessions", _SESSIONS, live=True)
    queries: dict[str, tuple[RowsFact | PoolFact, ...]] = dict.fromkeys(context.db_names, (sessions,))
    facts = runtime.refresh_facts(merge_facts(queries, dict.fromkeys(context.proxy_names, (pool,))))
    pools = [found for name in context.proxy_names if (found := facts.get_or_none(pool, name))]
    rows = [row for name in context.db_names for row in facts.get_or_none(sessions, name) or ()]
    proxies = {str(proxy.address) for proxy in context.inventory.proxies}
    nodes = {str(host.address) for host in context.inventory.db}
    through = Counter(
        int(pid) for where, ours, pid in rows if where in proxies and not (ours and where in nodes)
    )  # two hosts may use the same pid
    pooled = Counter(pid for _, servers in pools for pid in servers)
    peer = context.inventory.peer
    peer_proxies = {str(proxy.address) for proxy in peer.proxies} if peer else set()
    others = [where for where, ours, _ in rows if where not in proxies and not ours]
    ways = {
        "through PgBouncer": sum(clients for clients, _ in pools),
        "through HAProxy": (through - pooled).total(),
        "on the db hosts": sum(where not in peer_proxies for where in others),
        "through the other site's proxies, or idle in their pools": sum(
            where in peer_proxies for where in others
        ),
    }
    return {way: count for way, count in ways.items() if count}


# --- Firewall ---


_REMOVE_FIREWALL_SCRIPT = load_host_script("remove-firewall.sh")


def remove_firewall(host: Writer) -> bool:
    """Remove the rules and their systemd unit from `host`, and return whether there were any. Raises `HostError`.

    The rules file is removed with the other files under base_dir. Idempotent.
    """
    words = (FIREWALL_UNIT_PATH, FIREWALL_UNIT, GUARD_FILE_PREFIX)
    return bool(host.run(["sh", "-c", _REMOVE_FIREWALL_SCRIPT, "kbpg-firewall", *words]).stdout.strip())


# --- Containers, files and images ---


DB_ROLE_CONTAINERS = (
    PATRONI,
    ETCD,
    *BRIDGE_CONTAINERS.names,
    PGBACKREST,
    PGBACKREST_BACKUP,
    POSTGRESQL_METRICS,
    QUERY_HISTORY,
)
"""On a proxy that is not a db host, `PGBACKREST` is the repository server."""
REMOVE_TIMEOUT = 1800.0
"""Seconds to remove the files of a large database."""
_REMOVE_DIRECTORIES_SCRIPT = load_host_script("remove-directories.sh")
_REMOVE_LINKED_DATA_SCRIPT = load_host_script("remove-linked-data.sh")
# Backups are never removed
_REMOVE_ALL_BUT_BACKUPS_SCRIPT = (
    '[ -d "$1" ] || exit 0; find "$1" -xdev -mindepth 1 -maxdepth 1 ! -name repository -exec rm -rf {} +'
)
# Keeps the ownership record and state files, but not the pre-adoption container definitions, which contain passwords
_REMOVE_ALL_BUT_STATE_FILES_SCRIPT = (
    '[ -d "$1" ] || exit 0; rm -rf "$1/before-adoption"; '
    'find "$1" -xdev -mindepth 1 ! -type d ! -name "*.json" -delete'
)
# A proxy that was a db host keeps the record of its data
_REMOVE_PROXY_STATE_SCRIPT = (
    f'[ -e "$2" ] || exec rm -rf --one-file-system "$1"; {_REMOVE_ALL_BUT_STATE_FILES_SCRIPT}'
)


@dataclass(frozen=True)
class RemovalOptions:
    """Whether to remove the data too, to ignore connected clients and unreachable hosts, and to keep the images."""

    with_data: bool = False
    force: bool = False
    keep_images: bool = False


@dataclass(frozen=True)
class BeforeRemoval:
    """The state before removal: what is installed, clients, primaries, unreachable hosts and maintenance mode."""

    stock: Mapping[str, HostFootprint]
    clients: Mapping[str, int]
    leaders: tuple[str, ...]
    unreachable: tuple[str, ...]
    paused: bool = False

    @property
    def missing_data(self) -> dict[str, MissingData]:
        return {name: each.missing_data for name, each in self.stock.items() if each.missing_data}


@dataclass
class RemovedItems:
    """What was removed, by host, in order, and the data that may remain because kbpg could not see it."""

    items: dict[str, list[str]] = field(default_factory=dict)
    missing_data: Mapping[str, MissingData] = field(default_factory=dict)

    def record_removed(self, host: str, what: str) -> None:
        """May be called for several hosts concurrently."""
        self.items.setdefault(host, []).append(what)


def read_state_before_removal(runtime: Runtime) -> BeforeRemoval:
    """Read the current state. Changes nothing."""
    context = runtime.context
    nodes = read_nodes(runtime, context.db_names)
    leaders = tuple(name for name, found in nodes.items() if found.is_primary)
    paused = any(found.paused for found in nodes.values())
    unreachable = tuple(host.name for host in context.inventory.hosts if host.name not in runtime.hosts)
    return BeforeRemoval(
        read_host_footprints(runtime), count_connected_clients(runtime), leaders, unreachable, paused
    )


def why_not_destroy(
    runtime: Runtime, before: BeforeRemoval, removal_options: RemovalOptions
) -> Refused | None:
    """Return why the cluster must not be destroyed, or None. --force does not override the ownership check."""
    if reasons := find_ownership_problems(runtime.context, before.stock):
        return Refused(
            "refusing to destroy: not everything on these hosts belongs to this cluster",
            detail=reasons,
            hint="check that this is the right inventory; manually remove anything that kbpg did not install",
        )
    if before.clients and not removal_options.force:
        return Refused(
            "refusing to destroy: clients are connected",
            detail=[f"{count} {way}" for way, count in before.clients.items()],
            hint="stop the applications first, or use --force",
        )
    if before.paused and not removal_options.with_data and not removal_options.force:
        return Refused(
            "refusing to destroy: Patroni is paused, and would not start PostgreSQL from the kept data later",
            hint="run kbpg resume first",
        )
    if before.unreachable and not removal_options.force:
        return Refused(
            f"refusing to destroy: {', '.join(before.unreachable)} is unreachable",
            hint="bring it back, or use --force, which leaves that host unchanged until a later kbpg destroy",
        )
    return None


def destroy(runtime: Runtime, before: BeforeRemoval, removal_options: RemovalOptions) -> RemovedItems:
    """Remove what belongs to the cluster and return what was removed.

    Raises `Refused` (see `why_not_destroy`), or `KbpgError` with every host's failure; it can then be run again.
    """
    if refusal := why_not_destroy(runtime, before, removal_options):
        raise refusal
    removed = RemovedItems(missing_data=before.missing_data)
    proxies = [name for name in runtime.context.proxy_names if name in runtime.hosts]
    leaders = [name for name in before.leaders if name in runtime.hosts]
    replicas = [name for name in runtime.context.db_names if name in runtime.hosts and name not in leaders]
    # etcd and the repository server are last: a stopping node releases its lock and archives its last WAL
    phases = (
        (proxies, {*DB_ROLE_CONTAINERS, PGBACKREST_SERVER}),
        (replicas, {PGBACKREST_SERVER, ETCD}),
        (leaders, {PGBACKREST_SERVER, ETCD}),
    )
    for names, later in phases:
        if names:
            runtime.report(f"removing the containers of {', '.join(names)}")
        _run_on_each_host(names, partial(_remove_containers, runtime, before.stock, removed, later))
    names = list(dict.fromkeys([*proxies, *replicas, *leaders]))
    _run_on_each_host(names, partial(_remove_containers, runtime, before.stock, removed, ()))
    if removal_options.with_data:
        identifiers = {each.owner.system_identifier for each in before.stock.values()}
        identifiers |= {each.data.system_identifier for each in before.stock.values() if each.data}
        if store_operations(runtime).delete_remote_keys(identifiers):
            removed.record_removed([*leaders, *replicas][0], "Patroni's keys in etcd")
    runtime.report(f"removing {'data and configuration' if removal_options.with_data else 'configuration'}")
    _run_on_each_host(
        names,
        lambda name: _remove_files(runtime, before.stock[name], removed, with_data=removal_options.with_data),
    )
    if not removal_options.keep_images:
        _run_on_each_host(names, lambda name: _remove_images(runtime, before.stock[name], removed))
    return removed


def remove_host(runtime: Runtime, footprint: HostFootprint) -> None:
    """Uninstall one host, but keep its data, backups and images. Raises `HostError`."""
    removed = RemovedItems()
    _remove_containers(runtime, {footprint.host: footprint}, removed, (), footprint.host)
    _remove_files(runtime, footprint, removed, with_data=False)


def remove_roles(runtime: Runtime, footprint: HostFootprint, roles: Collection[Role]) -> None:
    """Remove what a host that stays in the cluster had for these roles, except data. Raises `HostError`."""
    paths = host_paths(runtime.context)
    host = runtime.hosts[footprint.host]
    gone = [
        name
        for name in footprint.containers
        if name not in (HOST_METRICS, LOG_SHIPPER)
        and ("db" if name in DB_ROLE_CONTAINERS else "proxy") in roles
    ]
    _remove_containers(
        runtime, {footprint.host: footprint}, RemovedItems(), footprint.containers.keys() - gone, host.name
    )
    if "db" in roles:
        _run_removal_script(host, _REMOVE_ALL_BUT_BACKUPS_SCRIPT, paths.backup_config_dir)
    own = {
        "db": (paths.patroni_dir, paths.etcd_dir, paths.history_dir),
        "proxy": _proxy_directories(runtime.context),
    }
    directories = [*(path for role in roles for path in own[role]), *map(paths.monitoring_service_dir, gone)]
    _remove_directories(host, *directories)
    services = (*gone, PATRONI, ETCD) if "db" in roles else gone
    host.run(["rm", "-f", *map(paths.loaded_config_marker, services)])


def _proxy_directories(context: Context) -> tuple[str, ...]:
    paths = host_paths(context)
    return (
        paths.haproxy_dir,
        paths.pgbouncer_dir,
        paths.keepalived_dir,
        paths.wal_receiver_dir,
        paths.backup_server_dir,
    )


def _remove_containers(
    runtime: Runtime,
    stock: Mapping[str, HostFootprint],
    removed: RemovedItems,
    keep: Collection[str],
    place: str,
) -> None:
    host = runtime.hosts[place]
    gone = removed.items.get(place, [])
    for name in stock[place].containers:
        if name in keep or f"container {name}" in gone:
            continue
        stop = ["docker", "stop", "--time", str(PATRONI_STOP_TIMEOUT), name]
        host.run(stop, timeout=PATRONI_STOP_TIMEOUT + 60, check=False)  # it may have gone meanwhile
        host.run(["docker", "rm", "--force", "--volumes", name])
        removed.record_removed(place, f"container {name}")


def _remove_files(
    runtime: Runtime, footprint: HostFootprint, removed: RemovedItems, *, with_data: bool
) -> None:
    """Remove the files that kbpg wrote. The ownership record and the consensus data go only with the data.

    They and the mount point stay while a volume is not mounted, so that a later run can remove its data.
    """
    name = footprint.host
    paths = host_paths(runtime.context)
    host = runtime.hosts[name]
    remove_retired_containers(host)
    if revert_live_restore(runtime.for_place(name), paths.live_restore_state_file):
        removed.record_removed(name, "live-restore in Docker's daemon.json")
    host.run(
        ["sh", "-c", REMOVE_UNIT_SCRIPT, "kbpg-containers", systemd_unit_path(SHUTDOWN_UNIT), SHUTDOWN_UNIT]
    )
    _run_removal_script(host, _REMOVE_ALL_BUT_BACKUPS_SCRIPT, paths.backup_config_dir)
    host.run(["rmdir", paths.backup_config_dir], check=False)
    _remove_directories(
        host, paths.monitoring_dir, paths.history_dir, paths.log_shipper_dir, paths.etcd_dir, paths.bridge_dir
    )
    if name in runtime.context.proxy_names:
        _remove_directories(host, *_proxy_directories(runtime.context))
    if name not in runtime.context.db_names:
        _run_removal_script(
            host, _REMOVE_PROXY_STATE_SCRIPT, paths.state_dir, ownership_record_path(paths.base)
        )
    elif with_data and not footprint.unmounted_volume:
        _run_removal_script(host, _REMOVE_LINKED_DATA_SCRIPT, paths.data_mount, SHUTDOWN_UNIT_DROP_INS)
        _remove_directories(
            host, paths.data_mount, paths.postgres_dir, *_restored_copy_tablespace_dirs(runtime.context)
        )
        if not footprint.missing_data:
            removed.record_removed(name, "data")
        _remove_directories(host, paths.patroni_dir, paths.state_dir)
    else:
        _remove_directories(host, paths.patroni_dir)
        _run_removal_script(host, _REMOVE_ALL_BUT_STATE_FILES_SCRIPT, paths.state_dir)
    removed.record_removed(name, "configuration")
    if runtime.context.inventory.prepare.sysctls == "managed":
        host.run(["rm", "-f", SYSCTLS])
    # Last, because the rules protect whatever is still running
    if remove_firewall(host):
        removed.record_removed(name, "firewall rules")
    if not footprint.unmounted_volume:
        host.run(["rmdir", paths.base], check=False)


def _run_removal_script(host: Writer, script: str, *words: str) -> None:
    host.run(["sh", "-c", script, "remove", *words], timeout=REMOVE_TIMEOUT)


def _remove_directories(host: Writer, *paths: str) -> None:
    _run_removal_script(host, _REMOVE_DIRECTORIES_SCRIPT, *paths)


def _remove_images(runtime: Runtime, belongings: HostFootprint, removed: RemovedItems) -> None:
    """Remove the images with kbpg's label, including superseded ones. Other images stay."""
    host = runtime.hosts[belongings.host]
    ours = [name for name, image in belongings.images.items() if image.inputs]
    if not belongings.images and not belongings.containers:
        return
    superseded = ["--filter", "dangling=true", "--filter", f"label={LABEL_INPUTS}"]
    older = host.run(["docker", "images", "--quiet", *superseded], check=False).stdout.split()
    for image in (*ours, *dict.fromkeys(older)):
        if host.run(["docker", "rmi", image], check=False).ok and image in ours:
            removed.record_removed(belongings.host, f"image {image}")


def _run_on_each_host(names: Sequence[str], work: Callable[[str], None]) -> None:
    """Run `work` for all hosts in parallel. When all have finished, raises one error for all failures."""
    failures: list[KbpgError] = []

    def run_and_collect_error(name: str) -> None:
        try:
            work(name)
        except HostError as error:
            failures.append(error)

    parallel_map(run_and_collect_error, names)
    if len(failures) == 1:
        raise failures[0]
    if failures:
        detail = [line for error in failures for line in (error.message, *(f"  {d}" for d in error.detail))]
        raise KbpgError(f"{len(failures)} hosts failed", detail=detail, hint="run the same command again")
