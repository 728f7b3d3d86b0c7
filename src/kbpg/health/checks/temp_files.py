"""The health check for sessions with large temporary files."""

from collections.abc import Iterable

from kbpg.common.meter import format_bytes
from kbpg.common.units import GB, MB
from kbpg.health.check import Check, Observation
from kbpg.health.checks.sessions import sessions_on
from kbpg.health.finding import Severity
from kbpg.health.queries import DiskUsage
from kbpg.health.snapshot import Snapshot
from kbpg.services.sessions import terminate_command
from kbpg.services.temp_files import TempFileUsage, initial_temp_file_limit

MIN_SIZE = 64 * MB
NOTICE_SIZE = GB
WARNING_FRACTION = 0.25
"""Of the disk's remaining free space."""


def check_temp_files(snapshot: Snapshot) -> Iterable[Observation]:
    for host, usages in snapshot.on_nodes(snapshot.ask.temp_files).items():
        sessions = {each.pid: each for each in sessions_on(snapshot, host)}
        disk = _data_disk(snapshot, host)
        for usage in usages:
            session = sessions.get(usage.pid)
            if session and disk and (severity := _severity(usage, disk)):
                yield Observation(
                    host,
                    f"{session} has {format_bytes(usage.size)} of temporary files",
                    (
                        f"{format_bytes(disk.free)} of the data disk are free",
                        _describe_limit(snapshot, usage, disk),
                        "terminating the session rolls its transaction back",
                    ),
                    terminate_command(host, session),
                    severity=severity,
                    subject=f"pid {usage.pid}",
                )


def _data_disk(snapshot: Snapshot, host: str) -> DiskUsage | None:
    disks = {each.path: each for each in snapshot.facts.get_or_none(snapshot.ask.usage_on_db, host) or ()}
    return disks.get(snapshot.paths.data_mount) or disks.get(snapshot.paths.base)


def _severity(usage: TempFileUsage, disk: DiskUsage) -> Severity | None:
    if usage.size < MIN_SIZE:
        return None
    if usage.size >= WARNING_FRACTION * disk.free:
        return Severity.WARNING
    is_near_limit = usage.limit is not None and usage.size >= usage.limit / 2
    return Severity.NOTICE if is_near_limit or usage.size >= NOTICE_SIZE else None


def _describe_limit(snapshot: Snapshot, usage: TempFileUsage, disk: DiskUsage) -> str:
    if usage.limit is not None:
        return f"temp_file_limit is {format_bytes(usage.limit)} for each process"
    limit = initial_temp_file_limit(disk.size)
    return f"there is no limit; to set one: {snapshot.kbpg_command} config set temp_file_limit={limit}"


CHECKS = (
    Check(
        "temp-files",
        "a session has large temporary files",
        Severity.WARNING,
        "its statement fails at temp_file_limit, and PostgreSQL stops if the disk is full before that",
        "{kbpg} top",
        check_temp_files,
    ),
)
