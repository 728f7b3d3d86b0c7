"""Step 02: build the Patroni image, start a container on each db host, and form the cluster."""

from collections.abc import Iterator, Sequence
from functools import partial

from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import Placed, Resource, Rollout, Stage, Step, on_each
from kbpg.inventory.hosts import Host
from kbpg.inventory.patches import timer_patches
from kbpg.services.layout import OWNER, PATRONI, REPLICATION_USER, REWIND_USER, host_paths
from kbpg.services.machine import smallest_disk_size
from kbpg.services.standby_site import first_site_config
from kbpg.services.temp_files import initial_temp_file_limit
from kbpg.services.templates import render
from kbpg.steps import access, consensus
from kbpg.steps.hooks import InstallHooks, capability_stages
from kbpg.steps.images import checked_patroni_image, patroni_image, patroni_image_hosts
from kbpg.steps.node import (
    cluster_healthy_probe,
    early_reload_resources,
    patroni_container_resources,
    patroni_file_resources,
)
from kbpg.steps.resources.adoption import (
    AdoptedClusterRecord,
    AdoptionDone,
    NoOtherPatroniFiles,
    SwitchoverPrerequisites,
)
from kbpg.steps.resources.certificate_names import HaproxyServerNames
from kbpg.steps.resources.compat_node_scripts import RemovedFormerScripts
from kbpg.steps.resources.databases import Role
from kbpg.steps.resources.early_repair import EarlyRepair
from kbpg.steps.resources.files import File
from kbpg.steps.resources.identity import (
    HostClaim,
    NotBlockedByPreRestoreData,
    RecordedSystemIdentifier,
    RemovedFile,
    initialization_facts,
    is_cluster_initialized,
    is_disaster_recovery,
    restore_source_identifier,
)
from kbpg.steps.resources.image import Images
from kbpg.steps.resources.image_build import ImageSpec
from kbpg.steps.resources.image_rollout import ImageCheckedRollout, NoObsoleteLibraries
from kbpg.steps.resources.locales import ImageLocales, required_locales
from kbpg.steps.resources.new_servers import HaproxyNewServers
from kbpg.steps.resources.parameter_recovery import StartupParameters
from kbpg.steps.resources.patroni import (
    DynamicConfig,
    NotPausedIfResumable,
    NoUnfinishedRaftRebuild,
    PendingRestart,
    SameRaftPassword,
    TimersSupported,
    desired_configuration,
    not_paused_stage,
    sizing_facts,
)
from kbpg.steps.resources.roles import RewindPrivileges, SuperuserAccess
from kbpg.steps.resources.rolling import RestartOrder
from kbpg.steps.resources.shrinking_pools import ShrunkPools
from kbpg.steps.resources.versions import RecordedVersions, VersionsRecordedBeforeUpdate
from kbpg.steps.s03_haproxy import reload_haproxy_config
from kbpg.steps.selection import StageId, select_stages
from kbpg.steps.stage_list import on_cluster, on_controller, on_host, per_host, stage_list

SETTINGS_STAGES = (
    StageId.POOLS,
    StageId.CONFIGURATION,
    StageId.CLUSTER_HEALTHY,
    StageId.RESTARTS,
)
"""In order. The configuration precedes the wait for the cluster, so that a node that a bad setting
prevents from starting gets the corrected one."""


@stage_list
def stages(
    context: Context,
    *,
    adopting: bool = False,
    allow_collation_change: bool = False,
    first_data: Sequence[Stage] = (),
) -> Iterator[Stage]:
    """The stages in `first_data` fill the first node's data directory, in place of initdb."""
    image = checked_patroni_image(context)
    rollout = ImageCheckedRollout(
        context, image, adopting=adopting, allow_collation_change=allow_collation_change
    )
    yield from _requirements(context)
    if not adopting:
        yield Stage("startup parameters", on_cluster(StartupParameters(context)))
    yield from _image_stages(context, image)
    yield from access.authentication_stages(context, adopting=adopting)
    yield from consensus.setup_stages(context, adopting=adopting)
    yield from first_data
    if adopting:
        yield from _adoption_stages(context, rollout)
    else:
        yield from _managed_node_stages(context, rollout)
    yield from consensus.restart_stages(context)
    yield from _formed_cluster_stages(context)
    yield from consensus.cleanup_stages(context)
    yield from access.rule_check_stages(context)
    yield from _configuration_stages(context)
    yield Stage(
        "former scripts", on_each(context.db_names, RemovedFormerScripts(host_paths(context).patroni_dir))
    )
    yield Stage("versions", on_cluster(RecordedVersions(context)))


def _requirements(context: Context) -> Iterator[Stage]:
    names = context.db_names
    yield Stage("not paused", on_each(names, NotPausedIfResumable(context)), requirement=True)
    yield Stage(
        "no unfinished Raft rebuild",
        on_each(names, NoUnfinishedRaftRebuild(context)),
        requirement=True,
        id=StageId.NO_REBUILD_LEFT,
    )
    yield Stage(
        "replicas", on_each(names, NotBlockedByPreRestoreData(context)), requirement=True, id=StageId.REPLICAS
    )
    yield Stage(
        "Raft password", on_each(names, SameRaftPassword(context)), requirement=True, id=StageId.RAFT_PASSWORD
    )
    yield from capability_stages(context, lambda hooks: hooks.node_requirements)


def _image_stages(context: Context, image: ImageSpec) -> Iterator[Stage]:
    """Build the image, transfer it to the hosts, and check that it has the inventory's locales."""
    names = patroni_image_hosts(context)  # cheaper in one transfer than with a second one in step 07
    yield Stage("image", on_controller(Images(PATRONI, [image], names)), id=StageId.IMAGE)
    if locales := required_locales(context.inventory):
        yield Stage("locales", on_host(names[0], ImageLocales(image.name, image.inputs, locales)))


def _managed_node_stages(context: Context, rollout: Rollout) -> Iterator[Stage]:
    """Create or update the nodes of a cluster that kbpg manages."""
    hosts = context.db_hosts
    reload = partial(reload_haproxy_config, context)
    pools = tuple(Placed(host.name, ShrunkPools(context, host)) for host in context.inventory.proxies)
    logins = (*_replication_roles(context), RewindPrivileges(context, REWIND_USER))
    yield Stage("certificate names", on_each(context.proxy_names, HaproxyServerNames(context, reload)))
    yield Stage("new servers", on_each(context.proxy_names, HaproxyNewServers(context, reload)))
    yield Stage("pools", pools, id=StageId.POOLS)
    yield Stage("files", per_host(context, hosts, patroni_file_resources), id=StageId.FILES)
    yield Stage("ownership record", on_each(context.db_names, HostClaim(context)))
    yield Stage("bootstrap", on_host(context.inventory.first_db.name, _bootstrap_file(context)))
    yield Stage("previous versions", on_cluster(VersionsRecordedBeforeUpdate(context)))
    yield Stage("libraries", on_cluster(NoObsoleteLibraries(context, patroni_image(context))))
    yield Stage("reload before restart", per_host(context, hosts, early_reload_resources))
    yield Stage("replication logins", on_cluster(*map(EarlyRepair, logins)))
    yield Stage("nodes", per_host(context, hosts, patroni_container_resources), rollout, id=StageId.NODES)


def _adoption_stages(context: Context, rollout: Rollout) -> Iterator[Stage]:
    """Adopt the nodes of a verified existing cluster (docs/adopting.md).

    The roles come first, because a replaced node logs in with the passwords from the credentials file. Only then are
    the hosts recorded.
    """
    hosts = context.inventory.db
    names = [host.name for host in hosts]
    application = Role(context, context.credentials.app_user, context.credentials.app_password)
    yield Stage("existing roles", on_cluster(*_patroni_roles(context), application))
    yield Stage("pg_rewind privileges", on_cluster(RewindPrivileges(context, REWIND_USER)))
    yield Stage("switchover", on_cluster(SwitchoverPrerequisites(context)))
    yield Stage("adopt", on_each(names, AdoptedClusterRecord(context)))
    yield Stage("nodes", per_host(context, hosts, _adopted_node_resources), rollout, id=StageId.NODES)
    yield Stage("finish adoption", on_each(names, AdoptionDone(context)))


def _adopted_node_resources(context: Context, host: Host) -> list[Resource]:
    """A host's files are written when its turn comes, since the old container may mount them."""
    return [
        NoOtherPatroniFiles(context),
        *patroni_file_resources(context, host),
        *patroni_container_resources(context, host),
    ]


def _formed_cluster_stages(context: Context) -> Iterator[Stage]:
    """Wait for a healthy cluster, record its identity, and make a second initdb impossible."""
    first = context.inventory.first_db.name
    yield Stage("cluster", on_cluster(cluster_healthy_probe(context)), id=StageId.CLUSTER_HEALTHY)
    yield Stage("identity", on_each(context.db_names, RecordedSystemIdentifier(context)), id=StageId.IDENTITY)
    yield Stage("finish bootstrap", on_host(first, RemovedFile(_bootstrap_file(context).path)))


def _configuration_stages(context: Context) -> Iterator[Stage]:
    """Configure the running cluster. The superuser comes first, because the other stages log in with it."""
    config = DynamicConfig(context)
    restarts = on_each(context.db_names, PendingRestart(context))
    yield Stage("superuser", on_cluster(SuperuserAccess(context)), id=StageId.SUPERUSER)
    yield from capability_stages(context, lambda hooks: hooks.cleanup_stages)
    yield access.locked_roles_stage(context)
    yield Stage("configuration", on_cluster(config), id=StageId.CONFIGURATION)
    yield Stage("restarts", restarts, RestartOrder(context, config=config), id=StageId.RESTARTS)
    yield Stage("roles", on_cluster(*_patroni_roles(context)), id=StageId.ROLES)
    yield Stage("rewind", on_cluster(RewindPrivileges(context, REWIND_USER)))


def _bootstrap_file(context: Context) -> File:
    """Return bootstrap.yml, which exists only on the first db host and only until the cluster is initialized.

    Patroni initializes a cluster wherever this file exists, so a later stage removes it to prevent a second initdb. A
    Patroni that was started without it must reload to see it, hence the marker.
    """

    def render_bootstrap(facts: Facts) -> bytes:
        dynamic = desired_configuration(context, facts) | first_site_config(context.inventory)
        if is_disaster_recovery(context, facts):
            for hooks in context.capabilities.hooks(InstallHooks):
                dynamic |= hooks.recovery_config(context.inventory)
        disk_size = smallest_disk_size(facts, context.db_names, host_paths(context).data_mount)
        values = {
            "inventory": context.inventory,
            "dynamic": dynamic,
            "restores": restore_source_identifier(context, facts),
            "temp_file_limit": initial_temp_file_limit(disk_size) if disk_size else None,
        }
        return render("patroni/bootstrap.yml.j2", **values).encode()

    path = f"{host_paths(context).patroni_dir}/bootstrap.yml"
    sources = [
        *((name, fact) for name in context.db_names for fact in sizing_facts(context)),
        *initialization_facts(context),
    ]
    return File(
        path,
        render_bootstrap,
        owner=OWNER,
        mode=0o600,
        marker=host_paths(context).loaded_config_marker(PATRONI),
        sources=sources,
        absent=partial(is_cluster_initialized, context),
    )


def _patroni_roles(context: Context) -> list[Role]:
    """Return the roles that Patroni created at bootstrap, whose passwords must match the credentials file."""
    credentials = context.credentials
    return [
        # initdb gives its superuser REPLICATION too
        Role(
            context,
            credentials.superuser,
            credentials.superuser_password,
            superuser=True,
            replication=True,
        ),
        *_replication_roles(context),
    ]


def _replication_roles(context: Context) -> list[Role]:
    credentials = context.credentials
    return [
        Role(context, REPLICATION_USER, credentials.replication_password, replication=True),
        Role(context, REWIND_USER, credentials.rewind_password),
    ]


@stage_list
def settings_stages(context: Context) -> Iterator[Stage]:
    """The stages for an existing cluster. Its images are not rebuilt, so they must support the timers."""
    if timer_patches(context.inventory, context.inventory.timers):
        yield Stage("timers", on_each(context.db_names, TimersSupported(context)), requirement=True)
    yield not_paused_stage(context)
    yield from select_stages(stages(context), SETTINGS_STAGES)


SETTINGS_STEP = Step(
    2, "patroni", "Patroni's dynamic configuration, and any restarts that it requires", settings_stages
)
