"""The health check for disk space: which file system is filling up, with what, and how to free space."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from kbpg.common.meter import format_bytes
from kbpg.health.check import Observation
from kbpg.health.finding import Severity
from kbpg.health.incident_queries import DiskContentsFact, DiskEntry
from kbpg.health.queries import DiskUsage
from kbpg.health.snapshot import Snapshot
from kbpg.services.consensus import consensus_store

WARNING_FRACTION, CRITICAL_FRACTION = 0.10, 0.03
"""Fractions of free disk space: below the first is a warning; below the second PostgreSQL is about to stop."""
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
        for usage in (each for each in usages if each.free < WARNING_FRACTION * each.size):
            share = usage.free / usage.size
            ours = usage.path in (paths.base, data)
            contents: Sequence[DiskEntry] = ()
            if usage.path == data and host in snapshot.context.db_names:
                contents = snapshot.facts.get_or_none(DiskContentsFact(paths.data_mount), host) or ()
            remedy, advice = _choose_remedy(snapshot, host, usage, contents)
            yield Observation(
                host,
                f"{usage.free >> 20} MB of {usage.size >> 20} MB free ({share:.0%}) at {usage.path}",
                (*(_describe(snapshot, each) for each in contents[:LISTED_ENTRIES]), *advice),
                remedy,
                why="" if ours else reasons.get(usage.path, DOCKER_DISK_FULL_WHY),
                severity=Severity.CRITICAL if ours and share < CRITICAL_FRACTION else Severity.WARNING,
                subject="" if usage.path == data else usage.path,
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
