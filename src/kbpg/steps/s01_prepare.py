"""Step 01: run all preflight checks at once, then set up Docker, directories, sysctls, clock and firewall."""

from collections.abc import Iterator
from functools import partial
from pathlib import PurePosixPath

from kbpg.engine.context import Context
from kbpg.engine.model import Resource, Stage, on_each
from kbpg.engine.transport.trust import TLS_DIRECTORY
from kbpg.inventory.hosts import Host
from kbpg.inventory.types import LOOPBACK
from kbpg.services.consensus import consensus_store
from kbpg.services.docker import main_containers
from kbpg.services.layout import (
    HAPROXY,
    OWNER,
    PATRONI,
    PATRONI_STOP_TIMEOUT,
    PGBOUNCER,
    RAFT_VOTER,
    SHUTDOWN_UNIT,
    host_paths,
    repository_path,
)
from kbpg.services.templates import render, templates_directory
from kbpg.steps import node, s03_haproxy, s04_pgbouncer
from kbpg.steps.hooks import InstallHooks
from kbpg.steps.images import checked_patroni_image
from kbpg.steps.resources import firewall, system
from kbpg.steps.resources.admissions import NoAccidentalAdmission
from kbpg.steps.resources.adoption import SavedOriginalConfiguration
from kbpg.steps.resources.files import DataDirectoryOwner, Directory, File
from kbpg.steps.resources.firewall import FIREWALL_UNIT, FirewallRules, SystemdUnit
from kbpg.steps.resources.image import Images
from kbpg.steps.resources.image_rollout import ImageCheckedFirst, ImageCheckedRollout
from kbpg.steps.resources.live_restore import LiveRestore
from kbpg.steps.resources.ownership import ServiceFilesOwner
from kbpg.steps.resources.preflight.ports import RequiredPort
from kbpg.steps.resources.preflight.resource import Preflight
from kbpg.steps.resources.preflight.subject import HostRequirements
from kbpg.steps.resources.system import Docker, DockerAtBoot, Nftables, TimeService
from kbpg.steps.resources.virtual_ip import virtual_ip_requirement
from kbpg.steps.stage_list import on_cluster, on_controller, per_host, stage_list


@stage_list
def stages(
    context: Context, *, adopting: bool = False, allow_collation_change: bool = False
) -> Iterator[Stage]:
    """With `report` in the inventory, sysctls and clock are left alone."""
    hosts = context.inventory.hosts
    names = [host.name for host in hosts]
    prepare = context.inventory.prepare
    yield Stage(
        "preflight", per_host(context, hosts, partial(_preflight, adopting=adopting)), requirement=True
    )
    yield from virtual_ip_requirement(context)
    if prepare.install_docker:
        yield Stage("docker", on_each(names, Docker()))
    if adopting:
        yield from _adoption_stages(context, allow_collation_change=allow_collation_change)
    yield Stage("directories", per_host(context, hosts, _directory_resources))
    yield Stage("docker restarts", per_host(context, hosts, _docker_lifecycle_resources))
    if prepare.sysctls == "managed":
        yield Stage("sysctls", per_host(context, hosts, _sysctl_resources))
    if prepare.clock == "managed":
        yield Stage("clock", on_each(names, TimeService()))
    # Before step 02: the other hosts must admit a new host before it joins
    if prepare.firewall == "managed":
        yield Stage("nftables", on_each(names, Nftables()))
    yield Stage("firewall", per_host(context, hosts, _firewall_resources))
    yield Stage("access", on_cluster(NoAccidentalAdmission(context, adopting=adopting)), requirement=True)


def _preflight(context: Context, host: Host, *, adopting: bool) -> list[Resource]:
    return [Preflight(context, host, host_requirements(context, host), adopting=adopting)]


def _adoption_stages(context: Context, *, allow_collation_change: bool) -> Iterator[Stage]:
    """Check the new image and save the existing configuration, before anything else is changed.

    Only the image itself can report its collations, so one host gets it here instead of in step 02.
    """
    first = context.inventory.first_db.name
    image = checked_patroni_image(context)
    rollout = ImageCheckedRollout(context, image, allow_collation_change=allow_collation_change)
    copies = per_host(context, context.inventory.hosts, _configuration_copies)
    yield Stage("image", on_controller(Images(PATRONI, [image], [first])))
    yield Stage("original configuration", copies, ImageCheckedFirst(rollout, first))


def _configuration_copies(context: Context, host: Host) -> list[Resource]:
    containers = main_containers(context.inventory, host.name).names
    return [SavedOriginalConfiguration(context, host.name, container) for container in containers]


def host_requirements(context: Context, host: Host) -> HostRequirements:
    paths = host_paths(context)
    inventory = context.inventory
    ports: list[RequiredPort] = []
    files: dict[str, int] = {}
    disk_paths = [paths.base]
    mounts: list[str] = []
    if inventory.is_db(host.name):
        backup = inventory.backup.repositories if inventory.backup else ()
        ports += _db_ports(context, host)
        files["Patroni"] = node.PATRONI_OPEN_FILES
        disk_paths.insert(0, paths.data_mount)
        mounts += inventory.postgresql.mounts
        mounts += [each.path for each in backup if each.type == "directory" and each.path]
    if inventory.is_proxy(host.name):
        ports += _proxy_ports(context, host)
        files["HAProxy"] = s03_haproxy.required_open_files(inventory.haproxy.max_connections)
        files["PgBouncer"] = s04_pgbouncer.required_open_files(inventory)
    ports += [
        port for hooks in context.capabilities.hooks(InstallHooks) for port in hooks.ports(context, host)
    ]
    repository = (repository_path(context),) if inventory.is_repository_host(host.name) else ()
    return HostRequirements(
        main_containers(inventory, host.name),
        tuple(ports),
        files,
        tuple(disk_paths),
        tuple(dict.fromkeys(mounts)),
        repository,
    )


def _db_ports(context: Context, host: Host) -> tuple[RequiredPort, ...]:
    """On a host that missed the end of a migration, the voter has Raft's port until step 02 removes it."""
    ports = context.inventory.ports
    at = host.address
    holder = consensus_store(context).member_container
    return (
        RequiredPort(ports.postgresql, "PostgreSQL", PATRONI, (at, LOOPBACK)),
        RequiredPort(ports.patroni, "Patroni's REST API", PATRONI, (at,)),
        *(
            RequiredPort(port, what, holder, (at,), RAFT_VOTER)
            for port, what in context.inventory.consensus_ports.items()
        ),
    )


def _proxy_ports(context: Context, host: Host) -> tuple[RequiredPort, ...]:
    ports = context.inventory.ports
    clients = context.inventory.listen_addresses(host)
    return (
        RequiredPort(ports.primary, "HAProxy to the primary", HAPROXY, clients),
        RequiredPort(ports.replicas, "HAProxy to the replicas", HAPROXY, clients),
        RequiredPort(ports.stats, "HAProxy's statistics", HAPROXY, (host.address,)),
        RequiredPort(ports.pgbouncer, "PgBouncer", PGBOUNCER, clients),
    )


def _directory_resources(context: Context, host: Host) -> list[Resource]:
    paths = host_paths(context)
    resources: list[Resource] = [
        Directory(paths.base),
        Directory(paths.state_dir, mode=0o700),
        Directory(paths.markers_dir, mode=0o700),
    ]
    if host.role == "db":
        uid, gid = map(int, OWNER.split(":"))
        resources += [
            Directory(paths.postgres_dir),
            Directory(paths.data_mount, owner=OWNER, mode=0o700),
            Directory(paths.raft_dir, owner=OWNER, mode=0o700),
            Directory(paths.patroni_dir, owner=OWNER, mode=0o700),
            Directory(f"{paths.patroni_dir}/{TLS_DIRECTORY}", owner=OWNER, mode=0o700),
            DataDirectoryOwner(paths.pgdata, uid=uid, gid=gid),
        ]
        if context.inventory.backup:  # PostgreSQL's container mounts it from its first start
            resources.append(Directory(paths.backup_config_dir, owner=OWNER, mode=0o700))
    if context.inventory.is_proxy(host.name):
        # The container user must be able to enter these; the files with passwords are 0600 themselves.
        for path in (paths.haproxy_dir, paths.pgbouncer_dir):
            resources += [Directory(path), Directory(f"{path}/{TLS_DIRECTORY}", owner=OWNER, mode=0o700)]
    resources.append(ServiceFilesOwner(context, host.name))
    return resources


def _docker_lifecycle_resources(context: Context, host: Host) -> list[Resource]:
    """Return the resources that keep containers running while Docker restarts, and stop them in order at shutdown.

    The shutdown unit is installed even if kbpg does not manage daemon.json, which may enable live-restore anyway.
    """
    paths = host_paths(context)
    script = (templates_directory() / "docker/end-containers.sh").read_bytes()
    unit = render(
        f"docker/{SHUTDOWN_UNIT}.j2",
        script=paths.shutdown_script,
        markers=paths.markers_dir,
        directories=host_requirements(context, host).paths,
        seconds=PATRONI_STOP_TIMEOUT,
    )
    resources: list[Resource] = [
        File(paths.shutdown_script, script, mode=0o755),
        SystemdUnit(SHUTDOWN_UNIT, unit.encode()),
        DockerAtBoot(),
    ]
    if context.inventory.prepare.live_restore == "managed":
        resources.append(LiveRestore(paths.live_restore_state_file))
    return resources


def _sysctl_resources(context: Context, host: Host) -> list[Resource]:
    settings = system.DB_HOST_SYSCTLS if host.role == "db" else system.COMMON_SYSCTLS
    fact = system.sysctl_fact(settings)
    file = File(
        system.SYSCTL_FILE,
        lambda facts: system.render_sysctl_file(settings, facts.get(fact, host.name)),
        sources=[(host.name, fact)],
    )
    return [Directory(str(PurePosixPath(system.SYSCTL_FILE).parent)), file, system.Sysctls(settings)]


def _firewall_resources(context: Context, host: Host) -> list[Resource]:
    """Return the rules, then their file and the unit that loads it at boot; with `off`, their removal.

    The order matters: rules must not be loaded at the next boot until they are known not to block SSH.
    """
    inventory = context.inventory
    path = firewall.rules_path(inventory)
    if inventory.prepare.firewall != "managed":
        # The unit first: stopping it would remove the rules, and starting it again would bring them back
        return [SystemdUnit(FIREWALL_UNIT), FirewallRules(), File(path, b"", absent=lambda _: True)]
    content = firewall.render_rules_file(inventory, host)
    return [
        FirewallRules(firewall.port_rules(inventory, host), content),
        File(path, content, mode=0o600),
        SystemdUnit(FIREWALL_UNIT, firewall.render_unit_file(inventory)),
    ]
