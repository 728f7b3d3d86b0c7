"""The backup agent on the db hosts, and the repository server on a proxy."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

from kbpg.backup.agent.host import LIVE_MOUNTS, MAX_REPOSITORIES, STATE
from kbpg.backup.resources.repository import NoBackupsElsewhere, ReadableBackups
from kbpg.backup.services import pgbackrest
from kbpg.backup.services.backup_state import BackupStateFact
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, NotKnown
from kbpg.engine.model import (
    ABSENT,
    CLUSTER,
    Change,
    Placed,
    Resource,
    Site,
    Stage,
    State,
    Want,
)
from kbpg.hosts.trust import DIRECTORY
from kbpg.inventory.model import Host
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
from kbpg.services.docker import BACKUP_CONTAINER, ContainersFact, signalled
from kbpg.services.files import FileFact, combined
from kbpg.services.layout import DATA_INSIDE, OWNER, PGBACKREST, PGBACKREST_BACKUP, layout
from kbpg.services.patroni import NodeFact, leader_of
from kbpg.services.saved_logs import taken_away
from kbpg.steps.images import patroni_image
from kbpg.steps.node import certificate_files, certificates

STOP_TIMEOUT = 10
"""Seconds for a running backup to stop. The next host that is due takes it again."""
GIVES_WAY = 64
"""PostgreSQL's container has 1024 CPU shares, so backups and restore tests get only what it leaves."""
ANSWER_DEADLINE = 60.0
"""Seconds for the primary's agent to read the repositories. It does so at startup, after a configuration change, and
once a minute."""


def existing_backup_checks(context: Context, keeper: Host | None) -> list[Stage]:
    """Return the requirements that existing backups on the hosts are readable, and are not being abandoned."""
    backup = context.inventory.backup
    repositories = backup.repositories if backup else ()
    shared = [each.path for each in repositories if each.type == "directory"]
    places = [(context.db_names[0], path) for path in shared if path]
    places += [(keeper.name, pgbackrest.repository_path(context))] if keeper else []
    items = tuple(Placed(name, ReadableBackups(context, path)) for name, path in places)
    found = [Stage("existing backups", items, requirement=True)] if items else []
    if keeper and not any(each.host for each in repositories if each.type == "host"):
        elsewhere = NoBackupsElsewhere(context, pgbackrest.repository_path(context), keeper.name)
        found.append(Stage("backups on other proxies", (Placed(CLUSTER, elsewhere),), requirement=True))
    return found


def client_certificate(source: Context) -> Mapping[str, bytes]:
    """Return TLS files for the source's repository server: valid for a week, if kbpg holds the CA's key."""
    from kbpg.credentials.certificates import temporary_client

    host = source.inventory.first_db
    leaf = temporary_client(source.pki, host.name) or source.pki.hosts[host.name]
    return certificate_files(replace(source, pki=replace(source.pki, hosts={host.name: leaf})), host)


def repository_server(context: Context, host: Host) -> list[Resource]:
    """Return the resources of the pgBackRest server for a repository on this proxy's disk."""
    paths, image = layout(context), patroni_image(context)
    path, marker = pgbackrest.repository_path(context), paths.marker(PGBACKREST)
    contents = pgbackrest.files(context, host)
    files = [
        *certificates(context, host, paths.backup, marker),
        *(_file(context, name, content, marker) for name, content in contents.items()),
    ]
    config = Configuration(
        PGBACKREST, marker, combined([*contents.values(), *certificate_files(context, host).values()])
    )
    spec = ContainerSpec(
        name=PGBACKREST,
        image=image.name,
        inputs=image.inputs,
        command=("pgbackrest", "server"),
        mounts=(f"{paths.backup}:{pgbackrest.INSIDE}:ro", f"{path}:{pgbackrest.REPOSITORY}:rw"),
        stop_timeout=STOP_TIMEOUT,
        tmpfs=(memory("/tmp", 16, "1777"),),  # noqa: S108
        user=OWNER,
        read_only=True,
        cap_drop=ALL,
        pids_limit=SMALL,
    )
    return [
        Directory(paths.backup, owner=OWNER, mode=0o700),
        Directory(f"{paths.backup}/{DIRECTORY}", owner=OWNER, mode=0o700),
        Directory(path, owner=OWNER, mode=0o700),
        *files,
        BackgroundContainer(spec, BACKUP_CONTAINER, config),
        Loaded(config, BACKUP_CONTAINER, _reload, files),
    ]


def _reload(site: Site) -> None:
    site.host.run(signalled(PGBACKREST, "HUP"))


def agent_container(context: Context, name: str, configuration: Sequence[str]) -> ContainerSpec:
    """Return a container of the backup agent. `configuration` has the mounts that it needs to reach the repositories.

    Backups need the live tablespaces at their real paths, and copies must not find them there. So with
    `postgresql.mounts`, backups get a container of their own.
    """
    paths, image, tablespaces = layout(context), patroni_image(context), pgbackrest.tablespace_mounts(context)
    tmpfs = [memory("/run/postgresql", 16, "0755"), memory("/tmp", 256, "1777")]  # noqa: S108
    if name == PGBACKREST_BACKUP:
        part, mounts = ["backups"], [f"{path}:{path}:ro" for path in tablespaces]
    else:
        part, mounts = (
            ["rest"] * bool(tablespaces),
            [f"{path}:{LIVE_MOUNTS}{path}:rw" for path in tablespaces],
        )
        tmpfs += [memory(path, 1) for path in tablespaces]
    return ContainerSpec(
        name=name,
        image=image.name,
        inputs=image.inputs,
        command=("python3", f"{pgbackrest.INSIDE}/{pgbackrest.PROGRAM}", "serve", *part),
        mounts=(
            f"{paths.data}:{DATA_INSIDE}:rw",
            f"{paths.backup}/state:{STATE}:rw",
            *configuration,
            *mounts,
        ),
        stop_timeout=STOP_TIMEOUT,
        shm_size=1 << 30,
        tmpfs=tuple(tmpfs),
        user=OWNER,
        read_only=True,
        cap_drop=ALL,
        pids_limit=SMALL,
        cpu_shares=GIVES_WAY,
    )


def agent_resources(context: Context, host: Host) -> list[Resource]:
    """Return the backup agent on a db host."""
    paths, contents = layout(context), pgbackrest.files(context, host)
    mounts = (f"{paths.patroni}:/etc/patroni:ro", *pgbackrest.mounts(context))
    # The agent loads its code once; it reads all other files whenever it needs them
    code = combined([contents[pgbackrest.PROGRAM], contents[pgbackrest.AGENT]])
    containers: list[Resource] = []
    for name in dict.fromkeys((PGBACKREST, pgbackrest.backup_container(context))):
        spec = replace(agent_container(context, name, mounts), restart_for=code[:12])
        containers.append(
            BackgroundContainer(spec, ContainersFact((name,)), Configuration(name, paths.marker(name), code))
        )
    unused = (f"repo{number + 1}.conf" for number in range(MAX_REPOSITORIES))
    return [
        Directory(f"{paths.backup}/state", owner=OWNER, mode=0o700),
        *(_file(context, name, content) for name, content in contents.items()),
        *(
            File(f"{paths.backup}/{name}", b"", secret=True, absent=lambda facts: True)
            for name in unused
            if name not in contents
        ),
        *([_no_backup_container(context)] if len(containers) == 1 else []),
        *containers,
    ]


def _no_backup_container(context: Context) -> Resource:
    marker = layout(context).marker(PGBACKREST_BACKUP)
    return RemovedContainers(f"container:{PGBACKREST_BACKUP}", {PGBACKREST_BACKUP: marker}, ())


def _file(context: Context, name: str, content: bytes, marker: str | None = None) -> File:
    path, secret = f"{layout(context).backup}/{name}", name not in pgbackrest.PUBLIC
    return File(path, content, owner=OWNER, mode=0o600, secret=secret, marker=marker)


def answers(context: Context) -> Probe:
    """Return the probe that the primary's backup agent has read every repository."""
    node, state = (
        NodeFact(context.inventory.ports.patroni),
        BackupStateFact(context.inventory.cluster.base_dir),
    )

    configured = {host.name: pgbackrest.configured(context, host) for host in context.inventory.db}

    def see(facts: Facts) -> State:
        leader = leader_of(facts, node, context.db_names)
        found = facts.get(state, leader)
        if found is None or not found.leads or found.configuration != configured[leader]:
            raise NotKnown(f"{leader} has not checked the repositories yet")
        return {
            "repositories": found.error or "; ".join(found.own.problems if found.own else ()) or "reachable"
        }

    sources = [(name, fact) for name in context.db_names for fact in (node, state)]
    evidence = partial(_evidence, context)
    wanted: State = {"repositories": "reachable"}
    return Probe(
        "the repositories answer", wanted, see, sources, deadline=ANSWER_DEADLINE, evidence_of=evidence
    )


def _evidence(context: Context, site: Site) -> list[str]:
    return [
        line for name in context.db_names if name in site.hosts for line in log_lines(site, PGBACKREST, name)
    ]


class Removed(Resource):
    """Removes pgBackRest's containers and configuration from a host that had them. The backups are kept."""

    id = f"container:{PGBACKREST}"

    def __init__(self, context: Context) -> None:
        self._paths = layout(context)
        self._marker = FileFact(self._paths.marker(PGBACKREST))
        self.facts = (self._marker,)

    def want(self, facts: Facts) -> Want:
        return ABSENT

    def have(self, facts: Facts) -> Want:
        return ABSENT if facts.get(self._marker) is None else {"container": PGBACKREST}

    def fix(self, site: Site, change: Change) -> None:
        """Remove the marker last, so that an interrupted run is resumed."""
        with taken_away(site, PGBACKREST, STOP_TIMEOUT):
            site.host.run(["docker", "rm", "--force", PGBACKREST_BACKUP], check=False)
            site.host.run(["sh", "-c", 'rm -f "$0"/*.conf', self._paths.backup])
        site.host.run(["rm", "-f", self._paths.marker(PGBACKREST_BACKUP), self._marker.path])
