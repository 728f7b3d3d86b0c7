"""Step 09: a collector of the query history on each db host."""

import json
from collections.abc import Iterator
from functools import partial

from kbpg.capabilities.history.collector import (
    PROGRAM,
    CollectorStatusFact,
    collector_settings,
    collector_zip,
)
from kbpg.credentials.certificate_store import CA_FILE
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import Change, Placed, Resource, Stage, State, on_each
from kbpg.engine.transport.trust import TLS_DIRECTORY
from kbpg.inventory.hosts import DbHost
from kbpg.inventory.query_history import QueryHistory
from kbpg.inventory.types import METRICS_ROLE
from kbpg.on_host.codec import to_json
from kbpg.on_host.history.settings import (
    AGENT_FILE,
    CONFIG_DIR,
    DATA_DIR,
    PASSWORD_FILE,
    RUN_DIR,
    SETTINGS_FILE,
)
from kbpg.services.docker import HISTORY_CONTAINER
from kbpg.services.files import combined_digest
from kbpg.services.layout import OWNER, QUERY_HISTORY, host_paths
from kbpg.steps.images import patroni_image
from kbpg.steps.node import ConfigDirectory
from kbpg.steps.resources.container import (
    BackgroundContainer,
    ContainerConfiguration,
    ContainerSpec,
    LoadedConfiguration,
    RemovedContainers,
    read_log_tail,
    restart_container,
    tmpfs_mount,
)
from kbpg.steps.resources.files import Directory
from kbpg.steps.resources.image import Images
from kbpg.steps.resources.probe import Probe
from kbpg.steps.stage_list import on_controller, per_host, stage_list

MEMORY = 384 << 20
"""Bytes for the collector, and for the requests that run in its container."""
STOP_TIMEOUT = 10
CONNECT_DEADLINE = 60.0


@stage_list
def stages(context: Context) -> Iterator[Stage]:
    """Without `query_history:`, the stages remove the collectors and the history."""
    section = context.inventory.query_history
    if section is None:
        yield Stage("remove collectors", on_each(context.db_names, CollectorRemoved(context)))
        return
    yield Stage("image", on_controller(Images("history", [patroni_image(context)], context.db_names)))
    yield Stage("collectors", per_host(context, context.db_hosts, partial(_collector_resources, section)))
    # The collectors' role reaches a delayed replica only after the delay
    yield Stage(
        "wait for samples", tuple(Placed(name, _connected_probe(name)) for name in context.topology.current)
    )


def _collector_resources(section: QueryHistory, context: Context, host: DbHost) -> list[Resource]:
    paths = host_paths(context)
    directory = ConfigDirectory(context, host, QUERY_HISTORY, paths.history_config_dir)
    contents = {
        AGENT_FILE: collector_zip(),
        SETTINGS_FILE: json.dumps(to_json(collector_settings(context, section, host)), indent=2).encode(),
        PASSWORD_FILE: context.credentials.roles[METRICS_ROLE].reveal().encode(),
    }
    files = [file for file in directory.tls_files() if file.path.endswith(f"/{CA_FILE}")]
    files += [
        directory.file(name, content, secret=name != SETTINGS_FILE) for name, content in contents.items()
    ]
    digest = combined_digest([context.pki.ca, *contents.values()])
    config = ContainerConfiguration(QUERY_HISTORY, directory.marker, digest)
    spec = _container_spec(context)
    directories = (
        paths.history_dir,
        paths.history_data_dir,
        directory.path,
        f"{directory.path}/{TLS_DIRECTORY}",
    )
    return [
        *(Directory(path, owner=OWNER, mode=0o700) for path in directories),
        *files,
        BackgroundContainer(spec, HISTORY_CONTAINER, config),
        LoadedConfiguration(config, HISTORY_CONTAINER, partial(restart_container, spec), files),
    ]


def _container_spec(context: Context) -> ContainerSpec:
    paths = host_paths(context)
    image = patroni_image(context)
    return ContainerSpec(
        name=QUERY_HISTORY,
        image=image.name,
        inputs=image.inputs,
        command=(*PROGRAM, "serve"),
        mounts=(f"{paths.history_config_dir}:{CONFIG_DIR}:ro", f"{paths.history_data_dir}:{DATA_DIR}:rw"),
        stop_timeout=STOP_TIMEOUT,
        tmpfs=(tmpfs_mount(RUN_DIR, 1, "1777"),),
        memory=MEMORY,
    )


def _connected_probe(name: str) -> Probe:
    """Other problems, such as a full disk, must not fail `apply-all`. `diagnose` reports them."""
    fact = CollectorStatusFact()

    def read_state(facts: Facts) -> State:
        status = facts.get(fact, name).get(name)
        return {"sampled": bool(status and status.has_sampled)}

    return Probe(
        "the collector samples its node",
        {"sampled": True},
        read_state,
        [(name, fact)],
        deadline=CONNECT_DEADLINE,
        follows_container=QUERY_HISTORY,
        evidence_of=partial(read_log_tail, name=QUERY_HISTORY),
    )


class CollectorRemoved(RemovedContainers):
    def __init__(self, context: Context) -> None:
        paths = host_paths(context)
        super().__init__(context, f"container:{QUERY_HISTORY}", [QUERY_HISTORY], [paths.history_dir])

    def diff(self, change: Change, facts: Facts) -> list[str]:
        return ["remove, including the query history"]
