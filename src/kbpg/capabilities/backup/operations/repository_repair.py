"""Make a repository usable again: restore its file permissions and its lost info files."""

import base64
import re
import shlex
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from kbpg.capabilities.backup.services.agent import call_agent
from kbpg.capabilities.backup.services.pgbackrest import CONTAINER_REPOSITORY_DIR
from kbpg.capabilities.backup.services.restore_state import connected_db_hosts
from kbpg.cluster.replicas import find_primary
from kbpg.common.errors import HostError, Refused
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Writer
from kbpg.inventory.backup import Repository
from kbpg.on_host.backup.messages import FindLostInfoFiles, LostInfoFile
from kbpg.services.layout import (
    CONTAINER_UID,
    OWNER,
    PGBACKREST,
    host_paths,
    repository_path,
    repository_server_name,
)
from kbpg.steps.resources.files import CHOWN_TIMEOUT

START_OVER = (
    "set another `path` for it in backup.repositories and run kbpg apply-all, which takes a new backup there"
)
_WRITE_INFO_FILE = """
umask 027 && mkdir -p "${1%/*}" && cat > "$1.new" && sync "$1.new" &&
mv --backup=numbered "$1.new" "$1" && cp --backup=numbered "$1" "$1.copy" && sync -f "$1"
"""


def repair_repositories(runtime: Runtime, repositories: Sequence[Repository]) -> list[str]:
    """Return what was restored. This deletes nothing, and needs no primary. Raises `Refused`, `HostError`."""
    server = runtime.context.inventory.repository_host
    if server and server.name not in runtime.hosts:
        raise Refused(f"{server.name}, which holds the repository, is unreachable", hint="kbpg diagnose")
    primary = ""
    with suppress(Refused):
        primary = find_primary(runtime)
    nodes = connected_db_hosts(runtime, first=primary)
    if not nodes:
        raise Refused("no db host is reachable", hint="kbpg diagnose")
    restored = []
    for number, repository in enumerate(repositories, 1):
        if _restore_permissions(runtime, repository, nodes[0]):
            restored.append(f"the file permissions in repository {number}")
        node, lost = _find_lost_info_files(runtime, number, nodes)
        for file in lost:
            _restore_info_file(runtime, repository, node, file)
            restored.append(f"{file.kind}.info in repository {number}, from the copy on {node}")
    return restored


def _restore_permissions(runtime: Runtime, repository: Repository, node: str) -> bool:
    """Return whether any were wrong. Only chown runs as root, and it follows no link."""
    if repository.type not in ("host", "directory"):
        return False
    location = _locate(runtime, repository, node)
    cluster = runtime.context.inventory.cluster.name

    def find_in(path: str) -> str:
        stanzas = (shlex.quote(f"{path}/{kind}/{cluster}") + "-[0-9]*" for kind in ("archive", "backup"))
        return f"find {' '.join(stanzas)} ! -type l"

    chown = f"{find_in(location.path)} ! -uid {CONTAINER_UID} -execdir chown -ch {OWNER} {{}} + | tail -n 1"
    closed = r"\( ! -perm -600 -o -type d ! -perm -700 \)"
    chmod = rf"{find_in(location.path_in_container)} {closed} -exec chmod -c u+rwX {{}} \; | tail -n 1"
    commands = (["sh", "-c", chown], ["docker", "exec", location.container, "sh", "-c", chmod])
    changes = [location.host.run(argv, timeout=CHOWN_TIMEOUT).stdout for argv in commands]
    return any(changes)


def _find_lost_info_files(
    runtime: Runtime, number: int, nodes: Sequence[str]
) -> tuple[str, list[LostInfoFile]]:
    """Return the first node that has copies of them, if any does, and its reply."""
    lost = call_agent(runtime.hosts[nodes[0]], FindLostInfoFiles(number))
    if not all(each.content for each in lost):
        for node in nodes[1:]:
            with suppress(HostError):
                found = call_agent(runtime.hosts[node], FindLostInfoFiles(number))
                if all(each.content for each in found):
                    return node, found
    return nodes[0], lost


def _restore_info_file(runtime: Runtime, repository: Repository, node: str, file: LostInfoFile) -> None:
    content = _decode(runtime, node, file)
    path = f"{file.kind}/{file.stanza}/{file.kind}.info"
    problem = f"repository {file.repository} has no readable {path}"
    consequence = [
        "without that file, nothing can be restored from this repository, and it accepts no backups"
    ]
    if not content:
        raise Refused(
            f"{problem}, and no db host has a copy",
            detail=consequence,
            hint=f"restore the file from a snapshot of the storage, or {START_OVER}",
        )
    if repository.type not in ("host", "directory"):
        copy = f"{host_paths(runtime.context).backup_config_dir}/state/{file.copy_name}"
        raise Refused(
            f"{problem}, and pgBackRest cannot upload it",
            detail=consequence,
            hint=f"to keep all backups, upload {node}:{copy} as that file with your {repository.type} client, "
            f"and run this command again; otherwise {START_OVER}",
        )
    location = _locate(runtime, repository, node)
    write = ["sh", "-c", _WRITE_INFO_FILE, "sh", f"{location.path_in_container}/{path}"]
    location.host.run(["docker", "exec", "-i", location.container, *write], stdin=content)


def _decode(runtime: Runtime, node: str, file: LostInfoFile) -> bytes:
    if re.fullmatch(rf"{re.escape(runtime.context.inventory.cluster.name)}-\d+", file.stanza):
        with suppress(ValueError):
            return base64.b64decode(file.content, validate=True)
    raise HostError(node, f"the backup agent has sent an invalid copy of {file.kind}.info")


@dataclass(frozen=True)
class _Location:
    """Where the files of a `host` or `directory` repository can be changed."""

    host: Writer
    path: str
    container: str
    path_in_container: str


def _locate(runtime: Runtime, repository: Repository, node: str) -> _Location:
    context = runtime.context
    server = context.inventory.repository_host
    if repository.type == "host" and server:
        container = repository_server_name(context)
        return _Location(
            runtime.hosts[server.name], repository_path(context), container, CONTAINER_REPOSITORY_DIR
        )
    return _Location(runtime.hosts[node], str(repository.path), PGBACKREST, str(repository.path))
