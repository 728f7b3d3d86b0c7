"""Part of step 07: stream WAL to the proxy that has a repository (`backup.stream_wal`)."""

from collections.abc import Iterator
from functools import partial

lazy from psycopg.sql import SQL, Identifier

from kbpg.capabilities.backup.services import pgbackrest, wal_stream
from kbpg.capabilities.backup.services.wal_stream import SafeFact
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import ABSENT, Change, Resource, Runtime, Stage, State, Want, on_each
from kbpg.engine.transport.trust import TLS_DIRECTORY
from kbpg.inventory.hosts import Host
from kbpg.inventory.types import STREAM_ROLE
from kbpg.services.docker import STREAM_CONTAINER
from kbpg.services.layout import OWNER, WAL_STREAM, host_paths, repository_path
from kbpg.services.patroni import NodeFact, primary_from_facts
from kbpg.services.scripts import WAL_RECEIVER
from kbpg.services.sql_facts import RolesFact
from kbpg.steps.images import patroni_image
from kbpg.steps.node import ConfigDirectory
from kbpg.steps.resources.container import (
    BackgroundContainer,
    ContainerSpec,
    LoadedConfiguration,
    RemovedContainers,
    read_log_tail,
    restart_container,
    tmpfs_mount,
)
from kbpg.steps.resources.databases import PrimaryResource
from kbpg.steps.resources.files import Directory, File
from kbpg.steps.resources.probe import Probe
from kbpg.steps.stage_list import on_cluster, per_host, stage_list

CONTAINER_CONFIG_DIR = "/etc/wal-stream"
STOP_TIMEOUT = 10
"""Seconds for the receiver to stop; it resumes where it left off."""
MEMORY = 128 << 20
"""The receiver's memory limit in bytes; it needs 9 MB."""
DEADLINE = 30.0
"""Seconds for the primary to start streaming to the receiver."""
_DESIRED_STATE: State = {
    "login": True,
    "valid": True,
    "superuser": False,
    "replication": True,
    "password": "none",
}


@stage_list
def stages(context: Context) -> Iterator[Stage]:
    """If WAL streaming is off, the stages remove what was installed earlier."""
    keeper = wal_stream.receiver_host(context)
    if others := [each.name for each in context.inventory.proxies if each != keeper]:
        yield Stage("remove unused WAL receivers", on_each(others, _receiver_removal(context)))
    yield Stage("WAL streaming role", on_cluster(StreamRole(context, enabled=keeper is not None)))
    if keeper:
        yield Stage("WAL receiver", per_host(context, [keeper], _receiver_resources))
        yield Stage("streaming", on_cluster(_streaming_probe(context, keeper)))


def _receiver_removal(context: Context) -> RemovedContainers:
    """Return the resource that removes the WAL receiver, and the WAL that it has received, from a proxy."""
    paths = host_paths(context)
    return RemovedContainers(
        context,
        "stream of WAL",
        [WAL_STREAM],
        (wal_stream.received_wal_path(context), paths.wal_receiver_dir),
    )


def _receiver_resources(context: Context, keeper: Host) -> list[Resource]:
    paths = host_paths(context)
    image = patroni_image(context)
    received = wal_stream.received_wal_path(context)
    directory = ConfigDirectory(context, keeper, WAL_STREAM, paths.wal_receiver_dir)
    files = directory.tls_files()
    config = directory.configuration(revision=WAL_RECEIVER.revision)
    script = File(f"{directory.path}/{WAL_RECEIVER.name}", WAL_RECEIVER.content, owner=OWNER, mode=0o600)
    files.append(script)
    spec = ContainerSpec(
        name=WAL_STREAM,
        image=image.name,
        inputs=image.inputs,
        command=(
            "python3",
            f"{CONTAINER_CONFIG_DIR}/{WAL_RECEIVER.name}",
            str(context.inventory.ports.primary),
            STREAM_ROLE,
        ),
        mounts=(
            f"{paths.wal_receiver_dir}:{CONTAINER_CONFIG_DIR}:ro",
            f"{repository_path(context)}:{pgbackrest.CONTAINER_REPOSITORY_DIR}:ro",
            f"{received}:/stream:rw",
        ),
        stop_timeout=STOP_TIMEOUT,
        tmpfs=(tmpfs_mount("/tmp", 16, "1777"),),  # noqa: S108
        memory=MEMORY,
    )
    return [
        Directory(received, owner=OWNER, mode=0o700),
        Directory(paths.wal_receiver_dir, owner=OWNER, mode=0o700),
        Directory(f"{paths.wal_receiver_dir}/{TLS_DIRECTORY}", owner=OWNER, mode=0o700),
        *files,
        BackgroundContainer(spec, STREAM_CONTAINER, config),
        LoadedConfiguration(config, STREAM_CONTAINER, partial(restart_container, spec), files),
    ]


def _streaming_probe(context: Context, keeper: Host) -> Probe:
    node = NodeFact(context.inventory.ports.patroni)
    safe = SafeFact(context.superuser_login())

    def read_state(facts: Facts) -> State:
        primary = primary_from_facts(facts, node, context.db_names)
        return {"streaming": facts.get(safe, primary).streamed is not None}

    return Probe(
        f"{keeper.name} receives WAL",
        {"streaming": True},
        read_state,
        [(name, fact) for name in context.db_names for fact in (node, safe)],
        deadline=DEADLINE,
        evidence_of=partial(read_log_tail, name=WAL_STREAM, host=keeper.name),
    )


class StreamRole(PrimaryResource):
    """The role exists only if `enabled`. pg_hba.conf admits it only with that proxy's client certificate."""

    id = f"role:{STREAM_ROLE}"

    def __init__(self, context: Context, *, enabled: bool) -> None:
        super().__init__(context)
        self._enabled = enabled
        self._roles = RolesFact(self._login)
        self.facts = (self._roles,)

    def want(self, facts: Facts) -> Want:
        return _DESIRED_STATE if self._enabled else ABSENT

    def have(self, facts: Facts) -> Want:
        found = self.on_primary(facts, self._roles).get(STREAM_ROLE)
        if found is None:
            return ABSENT
        shown = {name: bool(found[name]) for name in ("login", "valid", "superuser", "replication")}
        return {**shown, "password": "set" if found["verifier"] else "none"}

    def fix(self, runtime: Runtime, change: Change) -> None:
        name = Identifier(STREAM_ROLE)
        if not self._enabled:
            self.execute(runtime, SQL("DROP ROLE {}").format(name))
            return
        verb = SQL("CREATE" if change.have is ABSENT else "ALTER")
        options = "LOGIN REPLICATION NOSUPERUSER PASSWORD NULL VALID UNTIL 'infinity'"
        self.execute(runtime, SQL("{} ROLE {} WITH {}").format(verb, name, SQL(options)))
