"""Inspect the containers and images of a host, in a single Docker call."""

import json
import shlex
from abc import abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from kbpg.engine.facts import UNEXPECTED_RESPONSE, NotKnown, ShellFact
from kbpg.engine.transport.host import SAME_OUTPUT, CombinedQueries, Output, Reader
from kbpg.inventory.model import Inventory
from kbpg.services.layout import (
    ALERTMANAGER,
    BRIDGE,
    ETCD,
    HAPROXY,
    HOST_METRICS,
    KEEPALIVED,
    LOG_SHIPPER,
    PATRONI,
    PGBACKREST,
    PGBACKREST_SERVER,
    PGBOUNCER,
    PGBOUNCER_EXPORTERS,
    POSTGRESQL_METRICS,
    PROMETHEUS,
    QUERY_HISTORY,
    RAFT_VOTER,
    WAL_STREAM,
)

LABEL_INPUTS = "kbpg.inputs"
"""Image label, inherited by containers: the digest of the image's build inputs."""
LABEL_REVISION = "kbpg.revision"
"""Image label: the `build.revision` that it was built with."""
LABEL_SMALLEST_TTL = "kbpg.smallest-ttl"
"""Label of the Patroni image: the smallest `ttl` that its Patroni accepts, in seconds."""
LABEL_OMITTED_PATCHES = "kbpg.omitted-patches"
"""Label of the Patroni image, with `patch_patroni: auto`: the patches that it lacks, separated by spaces."""
LABEL_STAND_IN = "kbpg.stand-in"
"""Marks a lab's substitute for a public base image, and the images that were built with one."""
LABEL_SPEC = "kbpg.spec"
"""Container label: the digest of the options it was started with."""


def signal_container_command(container: str, signal: str) -> list[str]:
    """Return the command that sends a signal such as `HUP` to PID 1 of a container, from inside it.

    Docker treats any `docker kill` as a manual stop (daemon/kill.go sets HasBeenManuallyStopped for every signal),
    and would not restart the container after a crash or a reboot.
    """
    return ["docker", "exec", container, "sh", "-c", f"kill -{signal} 1"]


def is_container_running(found: Mapping[str, Mapping[str, Any]] | None, name: str) -> bool:
    """Return whether container `name` is in `found` and running; False if `found` is unknown (None)."""
    return bool(found and name in found and found[name]["State"]["Status"] == "running")


def _inspect_script(kind: str, names: tuple[str, ...]) -> str:
    """Return a script that prints a JSON array of those `names` that exist.

    Docker exits with 1 if any of them is missing. Only empty output can mean that the daemon is down, so only then
    does a second call distinguish the two cases.
    """
    arguments = " ".join(shlex.quote(name) for name in names)
    return (
        "command -v docker >/dev/null || exit 45; "
        f"found=$(docker {kind} inspect {arguments} 2>/dev/null); "
        'if [ "$found" = "[]" ] || [ -z "$found" ]; then docker version >/dev/null 2>&1 || exit 46; fi; '
        'printf "%s" "$found"'
    )


def _batch_inspect(questions: Sequence[ContainersFact | ImagesFact | ContainerProbe[Any]]) -> CombinedQueries:
    """Inspect containers and images in one call; each fact picks its own objects from the output.

    The output is used only if every error says that an object does not exist: any other could hide one. Without a
    type, Docker looks for a container, then an image, then other objects, which the facts ignore.
    """
    arguments = " ".join(
        dict.fromkeys(shlex.quote(name) for question in questions for name in question.names)
    )
    only_missing = "! printf '%s\\n' \"$errors\" | grep -qvi 'no such object'"
    inspect = f"errors=$(docker inspect {arguments} 2>&1 >&3) || {only_missing}"
    prepare = f"command -v docker >/dev/null && found=$({{ {inspect}; }} 3>&1)"
    shorts: list[str] = []
    just_printed = False
    for question in questions:
        if isinstance(question, ContainerProbe):
            shorts.append(_probe_fragment(question))
        else:
            shorts.append(f"s={SAME_OUTPUT}" if just_printed else 'printf %s "$found"; s=0')
        just_printed = not isinstance(question, ContainerProbe)
    return CombinedQueries(prepare, tuple(shorts))


def _probe_fragment(probe: ContainerProbe[Any]) -> str:
    """Run the probe's shortcut, or else its script. In `docker inspect`, Pid and LogPath precede the name."""
    program = (
        '$2 == "Pid" { pid = substr($3, 2) + 0 } $2 == "LogPath" { path = $4 } '
        '$2 == "Name" && $4 == name { print pid, path; exit }'
    )
    find = shlex.join(["awk", '-F"', "-v", f"name=/{probe.container}", program])
    locate = f'at=$(printf %s "$found" | {find}); root=/proc/${{at%% *}}/root; log=${{at#* }}'
    return f"({locate}; {probe.shortcut}) 2>/dev/null || (eval {shlex.quote(probe.script)}); s=$?"


class ContainerProbe[T](ShellFact[T]):
    """A query of one container, whose `script` uses `docker exec` or `docker logs`.

    Either costs ten times as much as reading the container's files from the host, so a batch tries that first.
    """

    container: ClassVar[str]
    kind: ClassVar[str] = "docker"
    asks_docker = True
    together = staticmethod(_batch_inspect)

    @property
    def names(self) -> tuple[str, ...]:
        return (self.container,)

    @property
    @abstractmethod
    def shortcut(self) -> str:
        """Return a fragment that prints what `script` would, or fails without output.

        `$root` is the container's root directory and `$log` its log file, but neither need exist.
        """


class DockerUnresponsive(NotKnown):
    """Docker is installed, but its daemon does not respond."""


def _parse_inspect_output(output: Output) -> list[dict[str, Any]]:
    if output.status == 45:
        return []  # Docker is not installed
    if output.status == 46:
        raise DockerUnresponsive("Docker is not responding")
    found: list[dict[str, Any]] = json.loads(output.stdout or "[]")
    return found


@dataclass(frozen=True)
class ContainersFact(ShellFact[Mapping[str, Mapping[str, Any]]]):
    names: tuple[str, ...]
    kind: ClassVar[str] = "docker"
    asks_docker = True
    together = staticmethod(_batch_inspect)

    @property
    def script(self) -> str:
        return _inspect_script("container", self.names)

    def parse(self, output: Output) -> Mapping[str, Mapping[str, Any]]:
        containers = {
            found["Name"].lstrip("/"): found for found in _parse_inspect_output(output) if "State" in found
        }
        return {name: found for name, found in containers.items() if name in self.names}


DB_CONTAINERS = ContainersFact((PATRONI,))
PROXY_CONTAINERS = ContainersFact((HAPROXY, PGBOUNCER))
BACKUP_CONTAINER = ContainersFact((PGBACKREST,))
"""A separate fact: not every cluster has backups, and not every proxy has a repository."""
BACKUP_SERVER_CONTAINER = ContainersFact((PGBACKREST_SERVER,))
KEEPALIVED_CONTAINER = ContainersFact((KEEPALIVED,))
ETCD_CONTAINER = ContainersFact((ETCD,))
BRIDGE_CONTAINERS = ContainersFact((BRIDGE, RAFT_VOTER))
STREAM_CONTAINER = ContainersFact((WAL_STREAM,))
HISTORY_CONTAINER = ContainersFact((QUERY_HISTORY,))
LOG_SHIPPER_CONTAINER = ContainersFact((LOG_SHIPPER,))
DB_EXPORTERS = ContainersFact((HOST_METRICS, POSTGRESQL_METRICS))
PROXY_EXPORTERS = ContainersFact((HOST_METRICS, *PGBOUNCER_EXPORTERS))
PROMETHEUS_CONTAINERS = ContainersFact((PROMETHEUS, ALERTMANAGER))
"""Separate facts, because monitoring is optional too."""


def main_containers(inventory: Inventory, host: str) -> ContainersFact:
    """Return the containers that the host's roles require: Patroni, HAProxy and PgBouncer, or all three."""
    return _by_role(inventory, host, DB_CONTAINERS, PROXY_CONTAINERS)


def exporter_containers(inventory: Inventory, host: str) -> ContainersFact:
    return _by_role(inventory, host, DB_EXPORTERS, PROXY_EXPORTERS)


def _by_role(inventory: Inventory, host: str, db: ContainersFact, proxy: ContainersFact) -> ContainersFact:
    db_names = db.names if inventory.is_db(host) else ()
    proxy_names = proxy.names if inventory.is_proxy(host) else ()
    return ContainersFact(tuple(dict.fromkeys(db_names + proxy_names)))


@dataclass(frozen=True)
class Image:
    """An image on a host: its labels ("" if missing), and its CPU architecture as Docker names it."""

    inputs: str
    revision: str = ""
    architecture: str = ""
    is_stand_in: bool = False


@dataclass(frozen=True)
class ImagesFact(ShellFact[Mapping[str, Image]]):
    """Those of the images called `names` ("name:tag") that exist."""

    names: tuple[str, ...]
    kind: ClassVar[str] = "docker"
    asks_docker = True
    together = staticmethod(_batch_inspect)

    @property
    def script(self) -> str:
        return _inspect_script("image", self.names)

    def parse(self, output: Output) -> Mapping[str, Image]:
        return {
            tag: _parse_image(found)
            for found in _parse_inspect_output(output)
            for tag in found.get("RepoTags") or ()
            if tag in self.names
        }


def _parse_image(found: Mapping[str, Any]) -> Image:
    labels = found["Config"].get("Labels") or {}
    return Image(
        inputs=labels.get(LABEL_INPUTS, ""),
        revision=labels.get(LABEL_REVISION, ""),
        architecture=found.get("Architecture", ""),
        is_stand_in=LABEL_STAND_IN in labels,
    )


def inspect_images(host: Reader, names: Iterable[str]) -> Mapping[str, Image]:
    """Return those of the images that the host has; none if Docker is not responding. Raises `HostError`."""
    fact = ImagesFact(tuple(names))
    try:
        return fact.parse(host.read([fact])[fact.key])
    except (NotKnown, *UNEXPECTED_RESPONSE):
        return {}


def find_stand_ins(host: Reader, names: Sequence[str]) -> list[str]:
    """Return those of the images that are a lab's stand-ins, or were built on one. Raises `HostError`."""
    found = inspect_images(host, names) if names else {}
    return [name for name, image in found.items() if image.is_stand_in]
