"""Part of step 07: stream WAL to the proxy that has a repository (`backup.stream_wal`)."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from kbpg.backup.resources.stream_role import StreamRole
from kbpg.backup.services import pgbackrest, wal_stream
from kbpg.backup.services.wal_stream import SafeFact
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import CLUSTER, Placed, Resource, Site, Stage, State
from kbpg.hosts.trust import DIRECTORY
from kbpg.inventory.model import Host
from kbpg.inventory.types import STREAM_ROLE
from kbpg.resources.container import (
    ALL,
    SMALL,
    BackgroundContainer,
    Configuration,
    ContainerSpec,
    Loaded,
    RemovedContainers,
    log_lines,
    memory,
)
from kbpg.resources.files import Directory, File
from kbpg.resources.probe import Probe
from kbpg.services.docker import STREAM_CONTAINER
from kbpg.services.files import combined
from kbpg.services.layout import OWNER, WAL_STREAM, layout
from kbpg.services.patroni import NodeFact, leader_of
from kbpg.services.templates import templates_directory
from kbpg.steps.images import patroni_image
from kbpg.steps.node import certificate_files, certificates

INSIDE = "/etc/wal-stream"
STOP_TIMEOUT = 10
"""Seconds for the receiver to stop; it resumes where it left off."""
MEMORY = 128 << 20
"""The receiver's memory limit in bytes; it needs 9 MB."""
DEADLINE = 30.0
"""Seconds for the primary to start streaming to the receiver."""


def stages(context: Context) -> Sequence[Stage]:
    """Return the stages. If WAL streaming is off, they remove what was installed earlier."""
    keeper = context.inventory.repository_host if wal_stream.wanted(context) else None
    role = Stage("WAL streaming role", (Placed(CLUSTER, StreamRole(context, wanted=keeper is not None)),))
    others = tuple(
        Placed(each.name, _removed(context)) for each in context.inventory.proxies if each != keeper
    )
    gone = [Stage("remove unused WAL receivers", others)] if others else []
    if keeper is None:
        return (*gone, role)
    receiver = tuple(Placed(keeper.name, each) for each in _receiver(context, keeper))
    return (
        *gone,
        role,
        Stage("WAL receiver", receiver),
        Stage("streaming", (Placed(CLUSTER, _streams(context, keeper)),)),
    )


def _removed(context: Context) -> RemovedContainers:
    """Return the resource that removes the WAL receiver, and the WAL that it has received, from a proxy."""
    paths = layout(context)
    markers = {WAL_STREAM: paths.marker(WAL_STREAM)}
    return RemovedContainers("stream of WAL", markers, (wal_stream.path(context), paths.wal_stream))


def _receiver(context: Context, keeper: Host) -> list[Resource]:
    paths, image, marker = layout(context), patroni_image(context), layout(context).marker(WAL_STREAM)
    received = wal_stream.path(context)
    program = (templates_directory() / "backup" / wal_stream.PROGRAM).read_bytes()
    files = [
        *certificates(context, keeper, paths.wal_stream, marker),
        File(f"{paths.wal_stream}/{wal_stream.PROGRAM}", program, owner=OWNER, mode=0o600, marker=marker),
    ]
    config = Configuration(
        WAL_STREAM, marker, combined([program, *certificate_files(context, keeper).values()])
    )
    spec = ContainerSpec(
        name=WAL_STREAM,
        image=image.name,
        inputs=image.inputs,
        command=(
            "python3",
            f"{INSIDE}/{wal_stream.PROGRAM}",
            str(context.inventory.ports.primary),
            STREAM_ROLE,
        ),
        mounts=(
            f"{paths.wal_stream}:{INSIDE}:ro",
            f"{pgbackrest.repository_path(context)}:{pgbackrest.REPOSITORY}:ro",
            f"{received}:/stream:rw",
        ),
        stop_timeout=STOP_TIMEOUT,
        tmpfs=(memory("/tmp", 16, "1777"),),  # noqa: S108
        user=OWNER,
        read_only=True,
        cap_drop=ALL,
        pids_limit=SMALL,
        memory=MEMORY,
    )
    return [
        Directory(received, owner=OWNER, mode=0o700),
        Directory(paths.wal_stream, owner=OWNER, mode=0o700),
        Directory(f"{paths.wal_stream}/{DIRECTORY}", owner=OWNER, mode=0o700),
        *files,
        BackgroundContainer(spec, STREAM_CONTAINER, config),
        Loaded(config, STREAM_CONTAINER, _restart, files),
    ]


def _restart(site: Site) -> None:
    """Restart the receiver, so that it rereads its files."""
    site.host.run(["docker", "restart", "--time", str(STOP_TIMEOUT), WAL_STREAM], timeout=STOP_TIMEOUT + 30)


def _streams(context: Context, keeper: Host) -> Probe:
    """Return the probe that the primary streams to the receiver."""
    node, safe = NodeFact(context.inventory.ports.patroni), SafeFact(context.superuser())

    def see(facts: Facts) -> State:
        return {"streaming": facts.get(safe, leader_of(facts, node, context.db_names)).streamed is not None}

    return Probe(
        f"{keeper.name} receives WAL",
        {"streaming": True},
        see,
        [(name, fact) for name in context.db_names for fact in (node, safe)],
        deadline=DEADLINE,
        evidence_of=partial(log_lines, name=WAL_STREAM, host=keeper.name),
    )
