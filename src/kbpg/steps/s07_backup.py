"""Step 07: pgBackRest on the db hosts and, if configured, a repository on a proxy."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from kbpg.backup.resources.initial_restore import RestoredData, source_directory
from kbpg.backup.services import pgbackrest
from kbpg.backup.steps import wal_stream
from kbpg.backup.steps.backup_containers import (
    Removed,
    agent_container,
    agent_resources,
    answers,
    client_certificate,
    existing_backup_checks,
    repository_server,
)
from kbpg.engine.context import Context, InitialData
from kbpg.engine.model import (
    CLUSTER,
    CONTROLLER,
    Placed,
    Stage,
)
from kbpg.hosts.trust import DIRECTORY
from kbpg.resources.image import Images
from kbpg.services.layout import PGBACKREST
from kbpg.steps.images import patroni_image


def stages(context: Context) -> Sequence[Stage]:
    """Return the stages of step 07. Without `backup:`, they remove the backup services but keep the backups."""
    inventory = context.inventory
    if inventory.backup is None:
        gone = tuple(Placed(host.name, Removed(context)) for host in inventory.hosts)
        return (*wal_stream.stages(context), Stage("remove backup services", gone))
    keeper = inventory.repository_host
    names = [*context.db_names, *([keeper.name] if keeper else [])]
    found = [
        *existing_backup_checks(context, keeper),
        Stage("image", (Placed(CONTROLLER, Images("backup", [patroni_image(context)], names)),)),
    ]
    if keeper:
        found.append(
            Stage(
                "repository", tuple(Placed(keeper.name, each) for each in repository_server(context, keeper))
            )
        )
        others = [host for host in inventory.proxies if host != keeper]
        if others:
            found.append(
                Stage(
                    "remove unused repository servers",
                    tuple(Placed(host.name, Removed(context)) for host in others),
                )
            )
    hosts = tuple(Placed(host.name, each) for host in inventory.db for each in agent_resources(context, host))
    return (
        *found,
        Stage("db hosts", hosts),
        Stage("repositories", (Placed(CLUSTER, answers(context)),)),
        *wal_stream.stages(context),
    )


def initial_restore(context: Context, initial: InitialData) -> Sequence[Stage]:
    """Return the stages that restore a new cluster's first data, before Patroni starts."""
    source, directory = initial.source or context, source_directory(context)
    files = pgbackrest.files(source, source.inventory.first_db, context)
    if source.inventory.repository_host:
        files |= {f"{DIRECTORY}/{name}": text for name, text in client_certificate(source).items()}
    shared = [mount.removesuffix("rw") + "ro" for mount in pgbackrest.mounts(source)[1:]]
    mounts = (f"{directory}:{pgbackrest.INSIDE}:ro", f"{directory}:/etc/patroni:ro", *shared)
    # No scheduler: nothing in this container writes to the source's repositories
    container = replace(agent_container(context, PGBACKREST, mounts), command=("sleep", "infinity"))
    restored = Placed(context.inventory.first_db.name, RestoredData(context, initial, container, files))
    server = [stage for stage in stages(context) if stage.title in ("image", "repository")]
    return [*server, Stage("restore", (restored,))]
