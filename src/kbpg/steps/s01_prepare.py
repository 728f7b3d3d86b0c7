"""Step 01: run all preflight checks at once, then set up Docker, directories, sysctls, clock and firewall."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import PurePosixPath

from kbpg.backup.services import pgbackrest
from kbpg.engine.context import Context
from kbpg.engine.model import Placed, Resource, Stage
from kbpg.hosts.trust import DIRECTORY
from kbpg.inventory.model import Host
from kbpg.inventory.types import LOOPBACK
from kbpg.resources import firewall, system
from kbpg.resources.files import DataDirectoryOwner, Directory, File
from kbpg.resources.firewall import FirewallRules, FirewallUnit, SystemdUnit
from kbpg.resources.live_restore import LiveRestore
from kbpg.resources.preflight import Needed, Needs, Preflight
from kbpg.resources.system import Docker, DockerAtBoot, Nftables, TimeService
from kbpg.services.docker import DB_CONTAINERS, PROXY_CONTAINERS
from kbpg.services.layout import (
    ALERTMANAGER,
    ENDS_CONTAINERS,
    HAPROXY,
    HOST_METRICS,
    OWNER,
    PATRONI,
    PATRONI_STOP,
    PGBACKREST,
    PGBOUNCER,
    PGBOUNCER_METRICS,
    POSTGRESQL_METRICS,
    PROMETHEUS,
    layout,
)
from kbpg.services.templates import render, templates_directory
from kbpg.steps import s03_haproxy, s04_pgbouncer


def stages(context: Context) -> Sequence[Stage]:
    """Return the stages of step 01; with `report` in the inventory, sysctls and clock are left alone."""
    inventory = context.inventory
    hosts, prepare = inventory.hosts, inventory.prepare
    found = [
        Stage(
            "preflight",
            tuple(Placed(h.name, Preflight(context, h, needs(context, h))) for h in hosts),
            requirement=True,
        )
    ]
    if prepare.install_docker:
        found.append(Stage("docker", tuple(Placed(host.name, Docker()) for host in hosts)))
    found.append(Stage("directories", tuple(p for host in hosts for p in _directories(context, host))))
    found.append(
        Stage("docker restarts", tuple(p for host in hosts for p in _docker_restarts(context, host)))
    )
    if prepare.sysctls == "managed":
        found.append(Stage("sysctls", tuple(p for host in hosts for p in _sysctls(host))))
    if prepare.clock == "managed":
        found.append(Stage("clock", tuple(Placed(host.name, TimeService()) for host in hosts)))
    # Before step 02: the other hosts must admit a new host before it joins
    if prepare.firewall == "managed":
        found.append(Stage("nftables", tuple(Placed(host.name, Nftables()) for host in hosts)))
    found.append(Stage("firewall", tuple(p for host in hosts for p in _firewall(context, host))))
    return found


def needs(context: Context, host: Host) -> Needs:
    """Return the ports, open files and directories that the host's role requires."""
    paths, inventory = layout(context), context.inventory
    if host.role == "db":
        backup = inventory.backup.repositories if inventory.backup else ()
        shared = [each.path for each in backup if each.type == "directory" and each.path]
        rooms, mounts = (
            (paths.data, paths.base),
            tuple(dict.fromkeys((*inventory.postgresql.mounts, *shared))),
        )
        needed = (*_db_ports(context, host), *_metrics_ports(context, host))
        return Needs(DB_CONTAINERS, needed, {}, rooms, mounts)
    files = {
        "HAProxy": s03_haproxy.nofile(inventory.haproxy.max_connections),
        "PgBouncer": s04_pgbouncer.nofile(inventory),
    }
    needed = (*_proxy_ports(context, host), *_metrics_ports(context, host))
    repository = (pgbackrest.repository_path(context),) if inventory.repository_host == host else ()
    return Needs(PROXY_CONTAINERS, needed, files, (paths.base,), repository)


def _db_ports(context: Context, host: Host) -> tuple[Needed, ...]:
    ports, at = context.inventory.ports, host.address
    return (
        Needed(ports.postgresql, "PostgreSQL", PATRONI, (at, LOOPBACK)),
        Needed(ports.patroni, "Patroni's REST API", PATRONI, (at,)),
        Needed(ports.raft, "Raft", PATRONI, (at,)),
    )


def _proxy_ports(context: Context, host: Host) -> tuple[Needed, ...]:
    ports, clients = context.inventory.ports, context.inventory.listens_at(host)
    keeps = context.inventory.repository_host == host
    return (
        *([Needed(ports.backup, "pgBackRest's server", PGBACKREST, (host.address,))] if keeps else []),
        Needed(ports.primary, "HAProxy to the primary", HAPROXY, clients),
        Needed(ports.replicas, "HAProxy to the replicas", HAPROXY, clients),
        Needed(ports.stats, "HAProxy's statistics", HAPROXY, (host.address,)),
        Needed(ports.pgbouncer, "PgBouncer", PGBOUNCER, clients),
    )


def _metrics_ports(context: Context, host: Host) -> tuple[Needed, ...]:
    if context.inventory.monitoring is None:
        return ()
    ports, at = context.inventory.ports, (host.address,)
    program = (
        Needed(ports.postgresql_metrics, "PostgreSQL metrics", POSTGRESQL_METRICS, at)
        if host.role == "db"
        else Needed(ports.pgbouncer_metrics, "PgBouncer metrics", PGBOUNCER_METRICS, at)
    )
    server = (
        Needed(ports.prometheus, "Prometheus", PROMETHEUS, (LOOPBACK,)),
        Needed(ports.alertmanager, "Alertmanager", ALERTMANAGER, (LOOPBACK,)),
    )
    here = context.inventory.monitoring_host == host
    return (
        Needed(ports.host_metrics, "host metrics", HOST_METRICS, at),
        program,
        *(server if here else ()),
    )


def _directories(context: Context, host: Host) -> list[Placed]:
    paths = layout(context)
    resources: list[Resource] = [
        Directory(paths.base),
        Directory(paths.own, mode=0o700),
        Directory(paths.markers, mode=0o700),
    ]
    if host.role == "db":
        uid, gid = map(int, OWNER.split(":"))
        resources += [
            Directory(paths.postgres),
            Directory(paths.data, owner=OWNER, mode=0o700),
            Directory(paths.raft, owner=OWNER, mode=0o700),
            Directory(paths.patroni, owner=OWNER, mode=0o700),
            Directory(f"{paths.patroni}/{DIRECTORY}", owner=OWNER, mode=0o700),
            DataDirectoryOwner(paths.pgdata, uid=uid, gid=gid),
        ]
        if context.inventory.backup:  # PostgreSQL's container mounts it from its first start
            resources.append(Directory(paths.backup, owner=OWNER, mode=0o700))
    else:
        # The container user must be able to enter these; the files with passwords are 0600 themselves.
        for path in (paths.haproxy, paths.pgbouncer):
            resources += [Directory(path), Directory(f"{path}/{DIRECTORY}", owner=OWNER, mode=0o700)]
    return [Placed(host.name, resource) for resource in resources]


def _docker_restarts(context: Context, host: Host) -> list[Placed]:
    """Return the resources that keep containers running while Docker restarts, and stop them in order at shutdown.

    The shutdown unit is installed even if kbpg does not manage daemon.json, which may enable live-restore anyway.
    """
    paths = layout(context)
    script = (templates_directory() / "docker/end-containers.sh").read_bytes()
    unit = render(
        f"docker/{ENDS_CONTAINERS}.j2",
        script=paths.end_containers,
        markers=paths.markers,
        directories=needs(context, host).paths,
        seconds=PATRONI_STOP,
    )
    resources: list[Resource] = [
        File(paths.end_containers, script, mode=0o755),
        SystemdUnit(ENDS_CONTAINERS, unit.encode()),
        DockerAtBoot(),
    ]
    if context.inventory.prepare.live_restore == "managed":
        resources.append(LiveRestore(paths.live_restore))
    return [Placed(host.name, resource) for resource in resources]


def _sysctls(host: Host) -> list[Placed]:
    settings = system.DATABASE if host.role == "db" else system.NETWORK
    fact = system.fact(settings)
    file = File(
        system.PATH,
        lambda facts: system.content(settings, facts.get(fact, host.name)),
        sources=[(host.name, fact)],
    )
    resources = (Directory(str(PurePosixPath(system.PATH).parent)), file, system.Sysctls(settings))
    return [Placed(host.name, resource) for resource in resources]


def _firewall(context: Context, host: Host) -> list[Placed]:
    """Return the rules, then their file and the unit that loads it at boot; with `off`, their removal.

    The order matters: rules must not be loaded at the next boot until they are known not to block SSH.
    """
    inventory = context.inventory
    path = firewall.rules_path(inventory)
    resources: list[Resource]
    if inventory.prepare.firewall == "managed":
        content = firewall.rules_file(inventory, host)
        resources = [
            FirewallRules(firewall.guarded(inventory, host), content),
            File(path, content, mode=0o600),
            FirewallUnit(firewall.unit_file(inventory)),
        ]
    else:
        # The unit first: stopping it would remove the rules, and starting it again would bring them back
        resources = [FirewallUnit(), FirewallRules(), File(path, b"", absent=lambda _: True)]
    return [Placed(host.name, resource) for resource in resources]
