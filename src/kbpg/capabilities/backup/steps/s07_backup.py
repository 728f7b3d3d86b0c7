"""Step 07: pgBackRest on the db hosts and, if configured, a repository on a proxy."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from kbpg.capabilities.backup.resources.initial_restore import (
    InitialData,
    RestoredData,
    source_config_directory,
)
from kbpg.capabilities.backup.resources.repository_order import LaggingRepositoriesStay
from kbpg.capabilities.backup.resources.version import VersionChangesEverywhere
from kbpg.capabilities.backup.services import pgbackrest
from kbpg.capabilities.backup.steps import wal_stream
from kbpg.capabilities.backup.steps.backup_containers import (
    BackupServicesRemoved,
    agent_container_spec,
    agent_resources,
    combined_server_removal,
    existing_backup_checks,
    repositories_reachable_probe,
    repository_server_resources,
    source_client_tls_files,
    upload_script_resources,
)
from kbpg.engine.capability import Capabilities
from kbpg.engine.context import Context
from kbpg.engine.model import (
    Placed,
    Stage,
    Step,
    on_each,
)
from kbpg.engine.transport.trust import TLS_DIRECTORY
from kbpg.services.layout import PGBACKREST
from kbpg.steps import PATRONI, all_steps, s02_patroni
from kbpg.steps.images import patroni_image, patroni_image_hosts
from kbpg.steps.resources.identity import NoExistingCluster
from kbpg.steps.resources.image import Images
from kbpg.steps.selection import StageId, select_stages
from kbpg.steps.stage_list import on_cluster, on_controller, per_host, stage_list


@stage_list
def stages(context: Context) -> Iterator[Stage]:
    """Without `backup:`, the stages remove the backup services but keep the backups."""
    backup = context.inventory.backup
    if backup is None:
        yield from _removal_stages(context)
        return
    repository_host = context.inventory.repository_host
    order = LaggingRepositoriesStay(context, [each.type for each in backup.repositories])
    image = Images("backup", [patroni_image(context)], patroni_image_hosts(context))
    upload_scripts = per_host(context, context.db_hosts, lambda context, _: upload_script_resources(context))
    yield from existing_backup_checks(context, repository_host)
    yield Stage("repository order", on_cluster(order), requirement=True)
    yield Stage("image", on_controller(image), id=StageId.IMAGE)
    # Before the server changes its version: archive_command then takes over from the former agent (ADR 0046)
    yield Stage("upload scripts", upload_scripts)
    if repository_host:
        same_version = on_cluster(VersionChangesEverywhere(context))
        yield Stage("pgBackRest version on every host", same_version, requirement=True)
        yield Stage(
            "repository",
            per_host(context, [repository_host], repository_server_resources),
            id=StageId.REPOSITORY,
        )
    if unused := _unused_combined_servers(context) + _unused_proxy_servers(context):
        yield Stage("remove unused repository servers", unused)
    yield Stage("db hosts", per_host(context, context.db_hosts, agent_resources), id=StageId.BACKUP_AGENTS)
    yield Stage("repositories", on_cluster(repositories_reachable_probe(context)))
    yield from wal_stream.stages(context)


def _removal_stages(context: Context) -> Iterator[Stage]:
    names = [host.name for host in context.inventory.hosts]
    services = on_each(names, BackupServicesRemoved(context))
    yield from wal_stream.stages(context)
    yield Stage("remove backup services", services + _unused_combined_servers(context))


def _unused_proxy_servers(context: Context) -> tuple[Placed, ...]:
    """Return the removal of the server from each dedicated proxy other than the repository host, if there is one."""
    inventory = context.inventory
    if not inventory.repository_host:
        return ()
    names = (
        host.name
        for host in inventory.proxies
        if host != inventory.repository_host and not inventory.is_db(host.name)
    )
    return on_each(names, BackupServicesRemoved(context))


def _unused_combined_servers(context: Context) -> tuple[Placed, ...]:
    inventory = context.inventory
    names = (
        name
        for name in context.proxy_names
        if inventory.is_db(name) and not inventory.is_repository_host(name)
    )
    return on_each(names, combined_server_removal(context))


def steps_with_initial_data(initial: InitialData, capabilities: Capabilities) -> list[Step]:
    """Return all steps, for a cluster that starts from a backup. They also resume an interrupted restore."""

    def patroni_stages(context: Context) -> Sequence[Stage]:
        checks = on_each(context.db_names, NoExistingCluster(context))
        empty = Stage("db hosts are empty", checks, requirement=True)
        usual = s02_patroni.stages(context, first_data=_initial_restore_stages(context, initial))
        return [empty, *(stage for stage in usual if stage.id is not StageId.NO_INTERRUPTED_RESTORE)]

    return [
        replace(step, stages=patroni_stages) if step is PATRONI else step for step in all_steps(capabilities)
    ]


def _initial_restore_stages(context: Context, initial: InitialData) -> Sequence[Stage]:
    """Return the stages that restore a new cluster's first data, before Patroni starts."""
    source = initial.source or context
    directory = source_config_directory(context)
    files = pgbackrest.render_backup_files(source, source.inventory.first_db, context)
    if source.inventory.repository_host:
        files |= {f"{TLS_DIRECTORY}/{name}": text for name, text in source_client_tls_files(source).items()}
    shared = [mount.removesuffix("rw") + "ro" for mount in pgbackrest.repository_mounts(source)[1:]]
    mounts = (f"{directory}:{pgbackrest.CONTAINER_CONFIG_DIR}:ro", f"{directory}:/etc/patroni:ro", *shared)
    # No scheduler: nothing in this container writes to the source's repositories
    container = replace(agent_container_spec(context, PGBACKREST, mounts), command=("sleep", "infinity"))
    restored = Placed(context.inventory.first_db.name, RestoredData(context, initial, container, files))
    server = select_stages(stages(context), (), (StageId.IMAGE, StageId.REPOSITORY))
    return [*server, Stage("restore", (restored,))]
