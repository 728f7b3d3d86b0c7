"""The agent's surroundings: paths in its container, settings from the inventory, state files and the log."""

from __future__ import annotations

import json
import os
import shutil
import struct
import sys
from contextlib import suppress
from dataclasses import dataclass, fields
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from kbpg.common.durable import fsync, replace_durably
from kbpg.on_host.codec import from_json
from kbpg.on_host.protocol import AgentError

DATA = Path("/var/lib/postgresql/data/pgdata")
"""The live data directory. Copies are restored next to it."""
CONFIG = Path("/etc/pgbackrest")
PATRONI = Path("/etc/patroni")
STATE = Path("/var/lib/pgbackrest")
"""State files, which `kbpg status` and `kbpg diagnose` read instead of waiting for a repository."""
LIVE_MOUNTS = Path("/mnt/live")
"""Where the directories of `postgresql.mounts` are; see `tablespaces`."""
TEMPORARY = Path("/tmp")  # noqa: S108 (private to the container)
ARCHIVE_HOLD_FILE = "archive.hold"
"""While a data directory has this file it archives nothing: a cutover to it may still be rolled back."""
MAX_REPOSITORIES = 4
SMALLEST_RESERVE = 256 << 20


@dataclass(frozen=True)
class ReplicaBackups:
    """`backup.from_replica`. Every db host listens on `port`, for `clients`: the names in their certificates.

    `addresses` are those of the nodes that may be read, and `repositories` the numbers of those that allow it.
    """

    port: int
    own_address: str
    clients: list[str]
    addresses: dict[str, str]
    repositories: list[int]


@dataclass(frozen=True)
class AgentSettings:
    """The content of backup.json. `configuration` is a digest of the repository settings.

    `streamed` is the number of the repository on a proxy, which may also hold streamed WAL; 0 if there is none.
    """

    cluster: str
    superuser: str
    port: int
    tls: bool
    at: tuple[str, ...]
    full_every: int
    prove_every: int
    repositories: int
    streamed: int
    configuration: str
    postgresql: int
    keep: int
    disk_reserve: int
    mounts: tuple[str, ...]
    replica_backups: ReplicaBackups | None = None


def settings() -> AgentSettings:
    """Read the settings; kbpg changes them while the agent runs."""
    found = json.loads((CONFIG / "backup.json").read_text(encoding="utf-8"))
    servers = found.get("replica_backups")
    found["replica_backups"] = from_json(ReplicaBackups, servers) if servers else None
    return AgentSettings(**{each.name: found[each.name] for each in fields(AgentSettings)})


def log(text: str) -> None:
    print(f"{datetime.now(UTC):%Y-%m-%d %H:%M:%S} {text}", file=sys.stderr, flush=True)


def timestamp() -> str:
    return f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"


def read_state(name: str) -> dict[str, Any]:
    """Return a state file's content; empty if it is missing, or was cut short by a power loss."""
    try:
        return dict(json.loads((STATE / f"{name}.json").read_text(encoding="utf-8")))
    except (FileNotFoundError, ValueError):
        return {}


def write_state(name: str, content: dict[str, Any], *, durable: bool = False) -> None:
    """Replace a state file atomically. Most are only reports, which are written again after a restart."""
    new = STATE / f"{name}.{os.getpid()}.new"
    try:
        new.write_text(json.dumps({**content, "at": timestamp()}), encoding="utf-8")
        if durable:
            replace_durably(new, STATE / f"{name}.json")
        else:
            new.replace(STATE / f"{name}.json")
    finally:
        new.unlink(missing_ok=True)


def write_durably(path: Path, content: bytes = b"") -> None:
    path.write_bytes(content)
    fsync(path)
    fsync(path.parent)


def remove_durably(path: Path) -> None:
    with suppress(FileNotFoundError):
        path.unlink()
        fsync(path.parent)


@dataclass(frozen=True)
class ControlData:
    """Fields at the start of pg_control (`ControlFileData`); `redo` and `timeline` are the last checkpoint's."""

    identifier: int
    catalog_version: int
    redo: int
    timeline: int


def control_data(directory: Path) -> ControlData:
    """Read a data directory's pg_control. A placeholder (`datadirs`) has the identifier only."""
    layout = struct.Struct("=Q4xI24xQI")
    try:
        content = (directory / "global" / "pg_control").read_bytes()
    except OSError:
        content = b""
    if len(content) < 8:
        raise AgentError(f"{directory} is not a PostgreSQL data directory")
    return ControlData(*layout.unpack_from(content.ljust(layout.size, b"\0")))


def own_stanza() -> str:
    """Return the cluster's stanza, as archive.sh names it; the last known one if the data directory is lost."""
    with suppress(AgentError):
        if identifier := control_data(DATA).identifier:  # a power loss can leave zeros
            return f"{settings().cluster}-{identifier}"
    if known := read_state("state").get("stanza"):
        return str(known)
    raise AgentError(f"{DATA} is not a PostgreSQL data directory")


def system_identifier_of(stanza: str) -> str:
    return stanza.rpartition("-")[2]


def free_bytes_above_reserve(path: Path, percent: int, least: int = SMALLEST_RESERVE) -> int:
    """Return the free space at `path` above a reserve of `percent` of the disk, and of `least` bytes or more."""
    usage = shutil.disk_usage(path)
    return usage.free - max(usage.total * percent // 100, least)
