"""The health check for disk space and inodes: which file system is filling up, with what, and how to free space."""

import shlex
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import PurePosixPath

from kbpg.common.meter import format_bytes
from kbpg.health.check import Observation
from kbpg.health.finding import Severity
from kbpg.health.incident_queries import DiskContentsFact, DiskEntry, InodeUser, InodeUsersFact
from kbpg.health.queries import DiskUsage
from kbpg.health.snapshot import Snapshot
from kbpg.services.consensus import consensus_store

WARNING_FRACTION, CRITICAL_FRACTION = 0.10, 0.03
"""Fractions of free disk space: below the first is a warning; below the second PostgreSQL is about to stop."""
CRITICAL_INODES = 100
"""PostgreSQL creates few files, so it keeps working on a small fraction of the inodes."""
NO_INODES_WHY = (
    "each file needs an inode: without one, creating a file fails with `No space left on device`, "
    "and PostgreSQL stops"
)
DOCKER_DISK_FULL_WHY = "without disk space for Docker, containers cannot be replaced and their logs are lost"
MOUNT_FULL_WHY = "WAL that cannot be archived there accumulates on the primary's disk until that is full"
STORE_DISK_FULL_WHY = (
    "a member of the consensus store that cannot write its log does not count toward the quorum"
)
LISTED_ENTRIES = 5
KNOWN_CONTENTS = {
    "pgdata/base": "tables, indexes and temporary files",
    "pgdata/pg_wal": "WAL: never delete it by hand",
    "pgdata.before-": "the data from before a restore",
    "copy-": "a restored copy",
    ".archive": "WAL that is waiting for upload",
    ".reserve": "reserve space, which may be deleted",
}
"""By the beginning of the path below the data mount."""


def check_disk_space(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the nearly full file systems of the data, the consensus log, Docker and `postgresql.mounts`."""
    paths = snapshot.paths
    mounts = snapshot.inventory.postgresql.mounts
    reasons = dict.fromkeys(mounts, MOUNT_FULL_WHY)
    if store_directory := consensus_store(snapshot.context).data_directory:
        reasons[store_directory] = STORE_DISK_FULL_WHY
    for host in (each.name for each in snapshot.connected_hosts):
        usages = snapshot.facts.get_or_none(snapshot.ask.disk_usage_query(snapshot.context, host), host) or ()
        data = paths.data_mount if any(each.path == paths.data_mount for each in usages) else paths.base
        for usage in usages:
            has_data = usage.path == data and host in snapshot.context.db_names
            space = _space_severity(usage)
            inodes = _inode_severity(usage)
            # XFS and ZFS create inodes from free space, so a lack of both is one of space
            if inodes > space:
                found = _observe_inodes(snapshot, host, usage, has_data=has_data)
            elif space:
                found = _observe_space(snapshot, host, usage, has_data=has_data)
            else:
                continue
            ours = usage.path in (paths.base, data)
            yield replace(
                found,
                why=found.why if ours else reasons.get(usage.path, DOCKER_DISK_FULL_WHY),
                severity=max(space, inodes) if ours else Severity.WARNING,
                subject="" if usage.path == data else usage.path,
            )


def _space_severity(usage: DiskUsage) -> Severity:
    if usage.free >= WARNING_FRACTION * usage.size:
        return Severity.OK
    return Severity.CRITICAL if usage.free < CRITICAL_FRACTION * usage.size else Severity.WARNING


def _inode_severity(usage: DiskUsage) -> Severity:
    """A file system that does not count its inodes reports a total of 0, or -1 free ones."""
    if not 0 <= usage.free_inodes < WARNING_FRACTION * usage.inodes:
        return Severity.OK
    return Severity.CRITICAL if usage.free_inodes < CRITICAL_INODES else Severity.WARNING


def _observe_inodes(snapshot: Snapshot, host: str, usage: DiskUsage, *, has_data: bool) -> Observation:
    users: Sequence[InodeUser] = ()
    if has_data:
        users = snapshot.facts.get_or_none(InodeUsersFact(snapshot.paths.data_mount), host) or ()
    evidence = [f"at least {each.files:,} files in {each.path}" for each in users[:LISTED_ENTRIES]]
    remedy = snapshot.format_ssh_command(host, "du --inodes -Hxd 3 -t 1000", usage.path)
    if users and users[0].is_foreign:
        evidence.append(
            f"{users[0].path} is not PostgreSQL's; the fix packs its files into one archive next to it"
        )
        remedy = snapshot.format_ssh_command(host, _pack_command(snapshot.paths.data_mount, users[0].path))
    seen = (
        f"{usage.free_inodes:,} of {usage.inodes:,} inodes free at {usage.path}, "
        f"with {format_bytes(usage.free)} of free space"
    )
    return Observation(host, seen, tuple(evidence), remedy, NO_INODES_WHY)


def _pack_command(mount: str, directory: str) -> str:
    """The archive takes the inode of the reserve file, which the node creates again."""
    name = shlex.quote(f"./{PurePosixPath(directory).name}")
    pack = f"tar --no-unquote --one-file-system --remove-files -cf - {name} > files-$(date +%s).tar"
    return f"cd {shlex.quote(mount)} && rm -f .reserve && set -C && {pack}"


def _observe_space(snapshot: Snapshot, host: str, usage: DiskUsage, *, has_data: bool) -> Observation:
    contents: Sequence[DiskEntry] = ()
    if has_data:
        contents = snapshot.facts.get_or_none(DiskContentsFact(snapshot.paths.data_mount), host) or ()
    remedy, advice = _choose_remedy(snapshot, host, usage, contents)
    return Observation(
        host,
        f"{usage.free >> 20} MB of {usage.size >> 20} MB free ({usage.free / usage.size:.0%}) at {usage.path}",
        (*(_describe(snapshot, each) for each in contents[:LISTED_ENTRIES]), *advice),
        remedy,
    )


def _describe(snapshot: Snapshot, entry: DiskEntry) -> str:
    name = entry.path.removeprefix(f"{snapshot.paths.data_mount}/")
    what = "".join(f" ({text})" for start, text in KNOWN_CONTENTS.items() if name.startswith(start))
    return f"{format_bytes(entry.size)} in {entry.path}{what}"


def _choose_remedy(
    snapshot: Snapshot, host: str, usage: DiskUsage, contents: Sequence[DiskEntry]
) -> tuple[str, list[str]]:
    """Return a command, and what to know before running it. PostgreSQL keeps no large file at these two levels."""
    reserve = f"{snapshot.paths.data_mount}/.reserve"
    for entry in (each for each in contents if usage.free + each.size >= WARNING_FRACTION * usage.size):
        if entry.is_file and entry.path != reserve:
            advice = f"{entry.path} is not PostgreSQL's; if you need it, move it instead of deleting it"
            return snapshot.format_ssh_command(host, "rm --", entry.path), [advice]
        if entry.path.startswith((f"{snapshot.paths.pgdata}.before-", snapshot.paths.restored_copy_dir)):
            return "{kbpg} restore discard", ["afterwards the restore cannot be undone"]
    if usage.free < min(256 << 20, CRITICAL_FRACTION * usage.size) and any(
        e.path == reserve for e in contents
    ):
        advice = (
            "stop what is filling the disk first; use the reserve to drop data, or until the disk is enlarged"
        )
        return snapshot.format_ssh_command(host, "rm --", reserve), [advice]
    return snapshot.format_ssh_command(host, "du -Hxhd 3", usage.path), []
