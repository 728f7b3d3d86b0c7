"""Step 07: pgBackRest on the db hosts and, if configured, a repository on a proxy."""

from __future__ import annotations

from collections.abc import Sequence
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
    CLUSTER,
    CONTROLLER,
    Placed,
    Stage,
    Step,
    on_each,
)
from kbpg.engine.transport.trust import TLS_DIRECTORY
from kbpg.services.layout import PGBACKREST
from kbpg.steps import PATRONI, all_steps, s02_patroni
from kbpg.steps.images import patroni_image
from kbpg.steps.resources.identity import NoExistingCluster
from kbpg.steps.resources.image import Images
from kbpg.steps.selection import StageId, select_stages


def stages(context: Context) -> Sequence[Stage]:
    """Return the stages of step 07. Without `backup:`, they remove the backup services but keep the backups."""
    inventory = context.inventory
    if inventory.backup is None:
        gone = tuple(Placed(host.name, BackupServicesRemoved(context)) for host in inventory.hosts)
        gone += _unused_combined_servers(context)
        return (*wal_stream.stages(context), Stage("remove backup services", gone))
    keeper = inventory.repository_host
    names = list(dict.fromkeys([*context.db_names, *([keeper.name] if keeper else [])]))
    order = LaggingRepositoriesStay(context, [each.type for each in inventory.backup.repositories])
    found = [
        *existing_backup_checks(context, keeper),
        Stage("repository order", (Placed(CLUSTER, order),), requirement=True),
        Stage(StageId.IMAGE, (Placed(CONTROLLER, Images("backup", [patroni_image(context)], names)),)),
        # Before the server changes its version: archive_command then takes over from the former agent (ADR 0046)
        Stage(
            "upload scripts",
            tuple(
                Placed(name, each) for name in context.db_names for each in upload_script_resources(context)
            ),
        ),
    ]
    if keeper:
        everywhere = Placed(CLUSTER, VersionChangesEverywhere(context))
        found.append(Stage("pgBackRest version on every host", (everywhere,), requirement=True))
        found.append(
            Stage(
                StageId.REPOSITORY,
                tuple(Placed(keeper.name, each) for each in repository_server_resources(context, keeper)),
            )
        )
    unused = _unused_combined_servers(context) + tuple(
        Placed(host.name, BackupServicesRemoved(context))
        for host in inventory.proxies
        if keeper and host != keeper and not inventory.is_db(host.name)
    )
    if unused:
        found.append(Stage("remove unused repository servers", unused))
    hosts = tuple(
        Placed(host.name, each) for host in context.db_hosts for each in agent_resources(context, host)
    )
    return (
        *found,
        Stage(StageId.BACKUP_AGENTS, hosts),
        Stage("repositories", (Placed(CLUSTER, repositories_reachable_probe(context)),)),
        *wal_stream.stages(context),
    )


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
        return [empty, *(stage for stage in usual if stage.title is not StageId.NO_INTERRUPTED_RESTORE)]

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
