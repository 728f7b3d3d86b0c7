"""The backup agent on the db hosts, and the repository server on a proxy."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

from kbpg.capabilities.backup.resources.repository import NoBackupsElsewhere, ReadableBackups
from kbpg.capabilities.backup.services import pgbackrest
from kbpg.capabilities.backup.services.backup_state import BackupStateFact
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown
from kbpg.engine.model import (
    ABSENT,
    CLUSTER,
    Change,
    Placed,
    Resource,
    Runtime,
    Stage,
    State,
    Want,
)
from kbpg.engine.transport.trust import TLS_DIRECTORY
from kbpg.inventory.hosts import Host
from kbpg.on_host.backup.host import LIVE_MOUNTS, MAX_REPOSITORIES, STATE
from kbpg.services.cpu_shares import BACKGROUND_CPU_SHARES
from kbpg.services.docker import BACKUP_CONTAINER, ContainersFact, signal_container_command
from kbpg.services.files import FileFact, combined_digest
from kbpg.services.layout import (
    CONTAINER_DATA_PATH,
    OWNER,
    PGBACKREST,
    PGBACKREST_BACKUP,
    PGBACKREST_SERVER,
    host_paths,
    repository_path,
    repository_server_name,
)
from kbpg.services.patroni import NodeFact, primary_from_facts
from kbpg.services.saved_logs import remove_container_keeping_log
from kbpg.steps.images import patroni_image
from kbpg.steps.node import ConfigDirectory, tls_file_contents
from kbpg.steps.resources.container import (
    BackgroundContainer,
    ContainerConfiguration,
    ContainerSpec,
    LoadedConfiguration,
    RemovedContainers,
    read_log_tail,
    tmpfs_mount,
)
from kbpg.steps.resources.files import Directory, File
from kbpg.steps.resources.probe import Probe
lazy from kbpg.credentials.certificates.issuing import issue_temporary_client_certificate

STOP_TIMEOUT = 10
"""Seconds for a running backup to stop. The next host that is due takes it again."""
REPOSITORY_DEADLINE = 150.0
"""Seconds for the primary's agent to read the repositories. It does so at startup, after a configuration change, and
once a minute. A new repository takes some twenty requests, and a slow one needs seconds for each."""


def existing_backup_checks(context: Context, keeper: Host | None) -> list[Stage]:
    """Return the requirements that existing backups on the hosts are readable, and are not being abandoned."""
    backup = context.inventory.backup
    repositories = backup.repositories if backup else ()
    shared = [each.path for each in repositories if each.type == "directory"]
    places = [(context.db_names[0], path) for path in shared if path]
    places += [(keeper.name, repository_path(context))] if keeper else []
    items = tuple(Placed(name, ReadableBackups(context, path)) for name, path in places)
    found = [Stage("existing backups", items, requirement=True)] if items else []
    if keeper and not any(each.host for each in repositories if each.type == "host"):
        elsewhere = NoBackupsElsewhere(context, repository_path(context), keeper.name)
        found.append(Stage("backups on other proxies", (Placed(CLUSTER, elsewhere),), requirement=True))
    return found


def source_client_tls_files(source: Context) -> Mapping[str, bytes]:
    """Return TLS files for the source's repository server: valid for a week, if kbpg holds the CA's key."""
    host = source.inventory.first_db
    leaf = issue_temporary_client_certificate(source.pki, host.name) or source.pki.hosts[host.name]
    return tls_file_contents(replace(source, pki=replace(source.pki, hosts={host.name: leaf})), host)


def repository_server_resources(context: Context, host: Host) -> list[Resource]:
    paths = host_paths(context)
    image = patroni_image(context)
    server = repository_server_name(context)
    directory = paths.backup_config_dir if server == PGBACKREST else paths.backup_server_dir
    path = repository_path(context)
    fact = ContainersFact((server,))
    contents = pgbackrest.render_backup_files(context, host)
    settings = ConfigDirectory(context, host, server, directory)
    files = settings.tls_files() + [settings.file(name, text, secret=True) for name, text in contents.items()]
    config = settings.configuration(*contents.values())
    spec = ContainerSpec(
        name=server,
        image=image.name,
        inputs=image.inputs,
        command=("pgbackrest", "server"),
        mounts=(
            f"{directory}:{pgbackrest.CONTAINER_CONFIG_DIR}:ro",
            f"{path}:{pgbackrest.CONTAINER_REPOSITORY_DIR}:rw",
        ),
        stop_timeout=STOP_TIMEOUT,
        tmpfs=(tmpfs_mount("/tmp", 16, "1777"),),  # noqa: S108
    )
    return [
        combined_server_removal(context) if server == PGBACKREST else _ProxyServerRemoved(context),
        Directory(directory, owner=OWNER, mode=0o700),
        Directory(f"{directory}/{TLS_DIRECTORY}", owner=OWNER, mode=0o700),
        Directory(path, owner=OWNER, mode=0o700),
        *files,
        BackgroundContainer(spec, fact, config),
        LoadedConfiguration(config, fact, partial(_reload_repository_server, server), files),
    ]


def _reload_repository_server(server: str, runtime: Runtime) -> None:
    runtime.host.run(signal_container_command(server, "HUP"))


def combined_server_removal(context: Context) -> Resource:
    """Return the resource that removes a combined host's repository server. The backups are kept."""
    paths = host_paths(context)
    return RemovedContainers(
        context, f"container:{PGBACKREST_SERVER}", [PGBACKREST_SERVER], (paths.backup_server_dir,)
    )


def agent_container_spec(context: Context, name: str, configuration: Sequence[str]) -> ContainerSpec:
    """Return a container of the backup agent. `configuration` has the mounts that it needs to reach the repositories.

    Backups need the live tablespaces at their real paths, and copies must not find them there. So with
    `postgresql.mounts`, backups get a container of their own.
    """
    paths = host_paths(context)
    image = patroni_image(context)
    tablespaces = pgbackrest.tablespace_mounts(context)
    tmpfs = [tmpfs_mount("/run/postgresql", 16, "0755"), tmpfs_mount("/tmp", 256, "1777")]  # noqa: S108
    if name == PGBACKREST_BACKUP:
        part = ["backups"]
        mounts = [f"{path}:{path}:ro" for path in tablespaces]
    else:
        part = ["rest"] if tablespaces else []
        mounts = [f"{path}:{LIVE_MOUNTS}{path}:rw" for path in tablespaces]
        tmpfs += [tmpfs_mount(path, 1) for path in tablespaces]
    return ContainerSpec(
        name=name,
        image=image.name,
        inputs=image.inputs,
        command=("python3", f"{pgbackrest.CONTAINER_CONFIG_DIR}/{pgbackrest.AGENT_LAUNCHER}", "serve", *part),
        mounts=(
            f"{paths.data_mount}:{CONTAINER_DATA_PATH}:rw",
            f"{paths.backup_config_dir}/state:{STATE}:rw",
            *configuration,
            *mounts,
        ),
        stop_timeout=STOP_TIMEOUT,
        shm_size=1 << 30,
        tmpfs=tuple(tmpfs),
        cpu_shares=BACKGROUND_CPU_SHARES,
    )


def upload_script_resources(context: Context) -> list[Resource]:
    """Return the directories, and the scripts that call pgBackRest for archive.sh, of this or an earlier kbpg."""
    directory = host_paths(context).backup_config_dir
    scripts = {name: pgbackrest.read_script(name) for name in pgbackrest.UPLOAD_SCRIPTS}
    return [
        Directory(f"{directory}/state", owner=OWNER, mode=0o700),
        *(_backup_file_resource(directory, name, content) for name, content in scripts.items()),
    ]


def agent_resources(context: Context, host: Host) -> list[Resource]:
    paths = host_paths(context)
    contents = pgbackrest.render_backup_files(context, host)
    mounts = (f"{paths.patroni_dir}:/etc/patroni:ro", *pgbackrest.repository_mounts(context))
    # The agent loads its code once; it reads all other files whenever it needs them
    code = combined_digest([contents[pgbackrest.AGENT_LAUNCHER], contents[pgbackrest.AGENT_ZIP]])
    containers: list[Resource] = []
    for name in dict.fromkeys((PGBACKREST, pgbackrest.backup_container_name(context))):
        spec = replace(agent_container_spec(context, name, mounts), restart_for=code[:12])
        config = ContainerConfiguration(name, paths.loaded_config_marker(name), code)
        containers.append(BackgroundContainer(spec, ContainersFact((name,)), config))
    unused = (f"repo{number + 1}.conf" for number in range(MAX_REPOSITORIES))
    return [
        *(
            _backup_file_resource(paths.backup_config_dir, name, content)
            for name, content in contents.items()
            if name not in pgbackrest.UPLOAD_SCRIPTS
        ),
        *(
            File(f"{paths.backup_config_dir}/{name}", b"", secret=True, absent=lambda facts: True)
            for name in unused
            if name not in contents
        ),
        *([_backup_container_removal(context)] if len(containers) == 1 else []),
        *containers,
    ]


def _backup_container_removal(context: Context) -> Resource:
    return RemovedContainers(context, f"container:{PGBACKREST_BACKUP}", [PGBACKREST_BACKUP], ())


def _backup_file_resource(directory: str, name: str, content: bytes) -> File:
    path = f"{directory}/{name}"
    secret = name not in pgbackrest.PUBLIC_FILES
    return File(path, content, owner=OWNER, mode=0o600, secret=secret)


def repositories_reachable_probe(context: Context) -> Probe:
    node = NodeFact(context.inventory.ports.patroni)
    state = BackupStateFact(context.inventory.cluster.base_dir)

    configured = {
        host.name: pgbackrest.repository_config_digest(context, host) for host in context.inventory.db
    }

    def read_state(facts: Facts) -> State:
        leader = primary_from_facts(facts, node, context.db_names)
        found = facts.get(state, leader)
        standby = facts.get(node, leader).is_standby_leader
        if found is None or not (found.leads or standby) or found.configuration != configured[leader]:
            raise NotKnown(f"{leader} has not checked the repositories yet")
        return {"repositories": found.error or "; ".join(found.own_stanza.problems) or "reachable"}

    sources = [(name, fact) for name in context.db_names for fact in (node, state)]
    evidence = partial(_agent_log_lines, context)
    desired: State = {"repositories": "reachable"}
    return Probe(
        "the repositories are reachable",
        desired,
        read_state,
        sources,
        deadline=REPOSITORY_DEADLINE,
        follows_container=PGBACKREST,
        evidence_of=evidence,
    )


def _agent_log_lines(context: Context, runtime: Runtime) -> list[str]:
    return [line for name in context.db_names for line in read_log_tail(runtime, PGBACKREST, name)]


class BackupServicesRemoved(Resource):
    """Removes pgBackRest's containers and configuration from a host that had them. The backups are kept."""

    id = f"container:{PGBACKREST}"

    def __init__(self, context: Context) -> None:
        self._paths = host_paths(context)
        self._marker = FileFact(self._paths.loaded_config_marker(PGBACKREST))
        self.facts: tuple[Fact[object], ...] = (self._marker,)

    def want(self, facts: Facts) -> Want:
        return ABSENT

    def have(self, facts: Facts) -> Want:
        return ABSENT if facts.get(self._marker) is None else {"container": PGBACKREST}

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Remove the marker last, so that an interrupted run is resumed."""
        with remove_container_keeping_log(runtime, PGBACKREST, STOP_TIMEOUT):
            runtime.host.run(["docker", "rm", "--force", PGBACKREST_BACKUP], check=False)
            runtime.host.run(["sh", "-c", 'rm -f "$0"/*.conf', self._paths.backup_config_dir])
        runtime.host.run(["rm", "-f", self._paths.loaded_config_marker(PGBACKREST_BACKUP), self._marker.path])


class _ProxyServerRemoved(BackupServicesRemoved):
    """A proxy that has become a db host too no longer runs its repository server under the agent's name."""

    id = "former repository server"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.facts = (BACKUP_CONTAINER,)

    def have(self, facts: Facts) -> Want:
        found = facts.get(BACKUP_CONTAINER).get(PGBACKREST)
        return {"container": PGBACKREST} if found and "server" in found["Config"]["Cmd"] else ABSENT
