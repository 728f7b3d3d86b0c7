"""Step 02: build the Patroni image, start a container on each db host, and form the cluster."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import CLUSTER, CONTROLLER, Placed, Rollout, Stage, Step, on_each
from kbpg.inventory.hosts import Host
from kbpg.inventory.patches import timer_patches
from kbpg.services.layout import OWNER, PATRONI, REPLICATION_USER, REWIND_USER, host_paths
from kbpg.services.machine import smallest_disk_size
from kbpg.services.patroni import NodeFact
from kbpg.services.standby_site import first_site_config
from kbpg.services.temp_files import initial_temp_file_limit
from kbpg.services.templates import render
from kbpg.steps import access, consensus
from kbpg.steps.hooks import InstallHooks
from kbpg.steps.images import checked_patroni_image, patroni_image
from kbpg.steps.node import (
    cluster_healthy_probe,
    early_reload_resource,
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

SETTINGS_STAGES = (
    StageId.POOLS,
    StageId.CONFIGURATION,
    StageId.CLUSTER_HEALTHY,
    StageId.RESTARTS,
)
"""In order. The configuration precedes the wait for the cluster, so that a node that a bad setting
prevents from starting gets the corrected one."""


def stages(
    context: Context,
    *,
    adopting: bool = False,
    allow_collation_change: bool = False,
    first_data: Sequence[Stage] = (),
) -> Sequence[Stage]:
    """The stages in `first_data` fill the first node's data directory, in place of initdb."""
    names = context.db_names
    config = DynamicConfig(context)
    node = NodeFact(context.inventory.ports.patroni)
    image = checked_patroni_image(context)
    needed = required_locales(context.inventory)
    rollout = ImageCheckedRollout(
        context, image, adopting=adopting, allow_collation_change=allow_collation_change
    )
    # The repository host needs the image in step 07, and it is cheaper to transfer it now
    keepers = [host.name] if (host := context.inventory.repository_host) and host.name not in names else []
    return (
        Stage("not paused", on_each(names, NotPausedIfResumable(context)), requirement=True),
        Stage(StageId.NO_REBUILD_LEFT, on_each(names, NoUnfinishedRaftRebuild(context)), requirement=True),
        Stage(StageId.REPLICAS, on_each(names, NotBlockedByPreRestoreData(context)), requirement=True),
        Stage(StageId.RAFT_PASSWORD, on_each(names, SameRaftPassword(context)), requirement=True),
        *(
            stage
            for hooks in context.capabilities.hooks(InstallHooks)
            for stage in hooks.node_requirements(context)
        ),
        *([] if adopting else [Stage("startup parameters", (Placed(CLUSTER, StartupParameters(context)),))]),
        Stage(StageId.IMAGE, (Placed(CONTROLLER, Images(PATRONI, [image], [*names, *keepers])),)),
        *(
            [Stage("locales", (Placed(names[0], ImageLocales(image.name, image.inputs, needed)),))]
            if needed
            else ()
        ),
        *access.stages_before_nodes(context, adopting=adopting),
        *consensus.stages_before_nodes(context, adopting=adopting),
        *first_data,
        *(_adoption_stages(context, rollout) if adopting else _managed_node_stages(context, rollout)),
        *consensus.restart_stages(context),
        Stage(StageId.CLUSTER_HEALTHY, (Placed(CLUSTER, cluster_healthy_probe(context)),)),
        Stage(StageId.IDENTITY, on_each(names, RecordedSystemIdentifier(context, node))),
        Stage(
            "finish bootstrap",
            (Placed(context.inventory.first_db.name, RemovedFile(_bootstrap_file(context).path)),),
        ),
        *consensus.stages_after_nodes(context),
        *access.stages_after_nodes(context),
        # Before any stage that logs in
        Stage(StageId.SUPERUSER, (Placed(CLUSTER, SuperuserAccess(context)),)),
        *(
            stage
            for hooks in context.capabilities.hooks(InstallHooks)
            for stage in hooks.cleanup_stages(context)
        ),
        access.locked_roles_stage(context),
        Stage(StageId.CONFIGURATION, (Placed(CLUSTER, config),)),
        Stage(
            StageId.RESTARTS,
            on_each(names, PendingRestart(context)),
            RestartOrder(context, config=config),
        ),
        Stage(StageId.ROLES, tuple(Placed(CLUSTER, role) for role in _patroni_roles(context))),
        Stage("rewind", (Placed(CLUSTER, RewindPrivileges(context, REWIND_USER)),)),
        Stage("former scripts", on_each(names, RemovedFormerScripts(host_paths(context).patroni_dir))),
        Stage("versions", (Placed(CLUSTER, RecordedVersions(context)),)),
    )


def _managed_node_stages(context: Context, rollout: Rollout) -> Sequence[Stage]:
    """Return the stages that create or update the nodes of a cluster that kbpg manages."""
    hosts = context.db_hosts
    reload = partial(reload_haproxy_config, context)
    files = tuple(Placed(host.name, file) for host in hosts for file in patroni_file_resources(context, host))
    pools = tuple(Placed(host.name, ShrunkPools(context, host)) for host in context.inventory.proxies)
    nodes = tuple(p for host in hosts for p in patroni_container_resources(context, host))
    logins = (*_replication_roles(context), RewindPrivileges(context, REWIND_USER))
    return (
        Stage("certificate names", on_each(context.proxy_names, HaproxyServerNames(context, reload))),
        Stage("new servers", on_each(context.proxy_names, HaproxyNewServers(context, reload))),
        Stage(StageId.POOLS, pools),
        Stage(StageId.FILES, files),
        Stage("ownership record", tuple(Placed(host.name, HostClaim(context)) for host in hosts)),
        Stage("bootstrap", (Placed(context.inventory.first_db.name, _bootstrap_file(context)),)),
        Stage("previous versions", (Placed(CLUSTER, VersionsRecordedBeforeUpdate(context)),)),
        Stage("libraries", (Placed(CLUSTER, NoObsoleteLibraries(context, patroni_image(context))),)),
        Stage("reload before restart", tuple(early_reload_resource(context, host) for host in hosts)),
        Stage("replication logins", tuple(Placed(CLUSTER, EarlyRepair(each)) for each in logins)),
        Stage(StageId.NODES, nodes, rollout),
    )


def _adoption_stages(context: Context, rollout: Rollout) -> Sequence[Stage]:
    """Return the stages that adopt the nodes of a verified existing cluster (docs/adopting.md).

    The roles come first, because a replaced node logs in with the passwords from the credentials file. Only then are
    the hosts recorded. A host's files are written when its turn comes, since the old container may mount them.
    """
    hosts = context.inventory.db
    credentials = context.credentials
    roles = [*_patroni_roles(context), Role(context, credentials.app_user, credentials.app_password)]

    def node_resources(host: Host) -> list[Placed]:
        before = [NoOtherPatroniFiles(context), *patroni_file_resources(context, host)]
        return [*(Placed(host.name, each) for each in before), *patroni_container_resources(context, host)]

    return (
        Stage("existing roles", tuple(Placed(CLUSTER, role) for role in roles)),
        Stage("pg_rewind privileges", (Placed(CLUSTER, RewindPrivileges(context, REWIND_USER)),)),
        Stage("switchover", (Placed(CLUSTER, SwitchoverPrerequisites(context)),)),
        Stage("adopt", tuple(Placed(host.name, AdoptedClusterRecord(context)) for host in hosts)),
        Stage(
            StageId.NODES,
            tuple(p for host in hosts for p in node_resources(host)),
            rollout,
        ),
        Stage("finish adoption", tuple(Placed(host.name, AdoptionDone(context)) for host in hosts)),
    )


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


def settings_stages(context: Context) -> Sequence[Stage]:
    """Return the stages for an existing cluster. Its images are not rebuilt, so they must support the timers."""
    needed = [not_paused_stage(context), *select_stages(stages(context), SETTINGS_STAGES)]
    if not timer_patches(context.inventory, context.inventory.timers):
        return needed
    taken = on_each(context.db_names, TimersSupported(context))
    return [Stage("timers", taken, requirement=True), *needed]


SETTINGS_STEP = Step(
    2, "patroni", "Patroni's dynamic configuration, and any restarts that it requires", settings_stages
)
