"""Measure a clone: the data directory and its tablespaces, which may be on other file systems."""

import shlex
from collections.abc import Mapping
from dataclasses import dataclass, replace

from kbpg.cluster.replicas import (
    DirectorySpaceFact,
    ReplicaState,
    check_disk_space_for_clone,
    disk_space_for_clone,
)
from kbpg.common.errors import Refused
from kbpg.engine.facts import NotKnown, ShellFact
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Output
from kbpg.services.layout import host_paths


@dataclass(frozen=True)
class TablespaceSizesFact(ShellFact[dict[str, int]]):
    """The size in bytes of each tablespace that a data directory links to, by location."""

    pgdata: str
    version: int
    live = True

    @property
    def script(self) -> str:
        return (
            f'for link in {shlex.quote(self.pgdata)}/pg_tblspc/*; do [ -L "$link" ] || continue; '
            f'size=$(du -skc "$link"/PG_{self.version}_* 2>/dev/null | tail -n 1 | cut -f1); '
            """printf '%s %s\\n' "$size" "$(readlink "$link")"; done"""
        )

    def parse(self, output: Output) -> dict[str, int]:
        rows = [line.partition(" ") for line in output.stdout.splitlines()]
        if not all(size.isdigit() for size, _, _ in rows):
            raise NotKnown(f"could not read the size of the tablespaces: {output.stderr.strip()}")
        return {location: int(size) << 10 for size, _, location in rows}


@dataclass(frozen=True)
class FileSystemFact(ShellFact[tuple[int, int]]):
    """The device number and the free bytes of the file system on which `path` is, or would be created."""

    path: str
    live = True

    @property
    def script(self) -> str:
        return (
            f'path={shlex.quote(self.path)}; until [ -e "$path" ]; do path=$(dirname "$path"); done; '
            """stat -Lc %d "$path"; stat -fc '%a %S' "$path" """
        )

    def parse(self, output: Output) -> tuple[int, int]:
        words = output.stdout.split()
        if len(words) != 3 or not all(word.isdigit() for word in words):
            raise NotKnown(f"could not read the free space at {self.path}: {output.stderr.strip()}")
        return int(words[0]), int(words[1]) * int(words[2])


def read_data_size(runtime: Runtime, host: str) -> int:
    """Return the size in bytes of a host's data, including tablespaces. What cannot be read counts as 0."""
    paths = host_paths(runtime.context)
    directory = DirectorySpaceFact(paths.data_mount, paths.pgdata)
    tablespaces = _tablespace_sizes_fact(runtime)
    mounted = bool(runtime.context.inventory.postgresql.mounts)
    facts = runtime.refresh_facts({host: (directory, tablespaces) if mounted else (directory,)})
    sizes = facts.get_or_none(tablespaces, host) if mounted else None
    return (facts.get_or_none(directory, host) or (0, 0))[0] + sum((sizes or {}).values())


def require_disk_space(
    runtime: Runtime, seen: ReplicaState, *, keep: bool, then: str, source: Runtime | None = None
) -> int:
    """Return the size of a clone in bytes. Raises `Refused` if a file system is too small for its part.

    `then` is the end of the hint, and `source` the primary's cluster, if that is at another site.
    """
    if not (seen.is_measured and seen.leader_size):
        host = seen.single_primary if seen.is_measured else seen.host
        raise Refused(
            f"cannot clone the primary: could not read the size of the data on {host}",
            hint=f"check that the data disk of {host} responds, then {then}",
        )
    shares = _read_clone_by_file_system(runtime, source or runtime, seen)
    for path, share in shares.items():
        if why := check_disk_space_for_clone(share, keep=keep):
            raise Refused(
                f"cannot clone the primary: {why}",
                hint=f"make {disk_space_for_clone(share.leader_size) >> 20} MB available on {seen.host} "
                f"at {path}, then {then}",
            )
    return sum(share.leader_size for share in shares.values())


def _read_clone_by_file_system(
    runtime: Runtime, source: Runtime, seen: ReplicaState
) -> dict[str, ReplicaState]:
    """Return `seen` with the sizes for each file system that a clone writes to, by a path on it.

    Raises `HostError`.
    """
    data_mount = host_paths(runtime.context).data_mount
    if not runtime.context.inventory.postgresql.mounts:
        return {data_mount: seen}
    sizes = _tablespace_sizes_fact(runtime)
    source_sizes = _tablespace_sizes_fact(source)
    primary = seen.single_primary
    on_primary = source.refresh_facts({primary: (source_sizes,)}).require(source_sizes, primary)
    disks = [FileSystemFact(path) for path in (data_mount, *on_primary)]
    facts = runtime.refresh_facts({seen.host: (sizes, *disks)})
    file_systems = {disk.path: facts.require(disk, seen.host) for disk in disks}
    return group_by_file_system(seen, data_mount, on_primary, facts.require(sizes, seen.host), file_systems)


def group_by_file_system(
    seen: ReplicaState,
    data_mount: str,
    on_primary: Mapping[str, int],
    on_replica: Mapping[str, int],
    file_systems: Mapping[str, tuple[int, int]],
) -> dict[str, ReplicaState]:
    """Add each tablespace's sizes to those of the replica's file system that will hold it."""
    first_paths, shares = {file_systems[data_mount][0]: data_mount}, {data_mount: seen}
    for location, size in on_primary.items():
        if not size:
            continue
        device, free = file_systems[location]
        path = first_paths.setdefault(device, location)
        share = shares.get(path) or replace(seen, size=0, leader_size=0, free=free)
        shares[path] = replace(
            share, size=share.size + on_replica.get(location, 0), leader_size=share.leader_size + size
        )
    return shares


def _tablespace_sizes_fact(runtime: Runtime) -> TablespaceSizesFact:
    return TablespaceSizesFact(
        host_paths(runtime.context).pgdata, runtime.context.inventory.versions.postgresql
    )
