"""Preflight checks of memory, disks and mounts."""

import re
import shlex

from kbpg.inventory.document import format_exact_size
from kbpg.services.data_directory import data_directory_fact
from kbpg.services.layout import OWNER
from kbpg.services.machine import DiskFact, HardwareFact
from kbpg.services.missing_data import (
    LOST_VOLUME_ADVICE,
    data_in_use_fact,
    describe_data_beneath_volume,
    link_target_fact,
    missing_link_target,
)
from kbpg.services.volumes import (
    MissingVolumesFact,
    change_mount_point_command,
    create_link_target_command,
    late_mount_command,
)
from kbpg.steps.resources.files import DirectoryFact
from kbpg.steps.resources.preflight.data import is_in_initialized_cluster
from kbpg.steps.resources.preflight.subject import PreflightProblem, PreflightSubject

MINIMUM_MEMORY = 448 << 20
"""Bytes available on a machine sold with 512 MB, after the kernel's share."""
MEMORY_TOLERANCE = 1 / 16
"""The share of memory that kernel and firmware take: `postgresql.memory: 8GB` is fine on an 8 GB machine."""
MINIMUM_INODES = 20_000
"""An installation creates about 2,000 files; a database has one per table and index, and another per GB."""


IN_MEMORY_FILE_SYSTEMS = frozenset({"tmpfs", "ramfs"})
"""File systems that are empty after a reboot."""
MINIMUM_DISK_AFTER_INSTALL = 256 << 20
"""Bytes that must be free once the cluster is initialized. minimum_disk applies to installation only: a disk that
has filled up since must not prevent kbpg from repairing the cluster."""


def check_memory(subject: PreflightSubject) -> PreflightProblem | None:
    """The host has the minimum memory, and as much as `postgresql.memory` specifies."""
    have = subject.get_fact(HardwareFact()).memory
    if have < MINIMUM_MEMORY:
        return PreflightProblem(
            f"the host has {format_rounded_size(have)} of memory, at least 512 MB is required",
            "use a larger host, or raise its cgroup limit",
        )
    own = next((host.memory for host in subject.inventory.db if host.name == subject.host.name), None)
    required, key = (
        (own, "its key memory") if own else (subject.inventory.postgresql.memory or 0, "postgresql.memory")
    )
    if subject.host.role == "db" and have < required * (1 - MEMORY_TOLERANCE):
        return PreflightProblem(
            f"the host has {format_rounded_size(have)} of memory, but {key} is {format_rounded_size(required)}",
            f"lower {key}, or remove it to size PostgreSQL from the host's memory",
        )
    return None


def check_disks(subject: PreflightSubject) -> PreflightProblem | None:
    """There is enough disk space, on a persistent file system."""
    return next((p for path in subject.needs.directories if (p := _check_disk(subject, path))), None)


def _check_disk(subject: PreflightSubject, path: str) -> PreflightProblem | None:
    seen = subject.get_fact(DiskFact(path))
    required = subject.inventory.prepare.minimum_disk
    ways = "free up disk space, or lower prepare.minimum_disk"
    if is_in_initialized_cluster(subject) and required > MINIMUM_DISK_AFTER_INSTALL:
        required = MINIMUM_DISK_AFTER_INSTALL
        ways = "free up disk space, or use a larger disk"
    if seen.broken:
        return PreflightProblem(
            f"{seen.broken} is neither a directory nor a link to one, but is needed for {path}",
            f"on the host: `ls -la {seen.broken}`; keep a link, or the data would go to the disk that holds it",
        )
    if seen.read_only:
        return PreflightProblem(
            f"{seen.at} is mounted read-only",
            "on the host: `dmesg | tail` may show why; then remount it read-write",
        )
    if seen.free < required:
        return PreflightProblem(
            f"{format_rounded_size(seen.free)} free at {seen.at}, {format_rounded_size(required)} required",
            f"on the host: `df -h {seen.at}`; {ways}",
        )
    if seen.inodes is not None and seen.inodes < MINIMUM_INODES:
        return PreflightProblem(
            f"{seen.inodes} inodes free at {seen.at}, {MINIMUM_INODES} required",
            f"on the host: `df -i {seen.at}`; remove small files, or use a larger file system",
        )
    if (
        seen.kind in IN_MEMORY_FILE_SYSTEMS
        and subject.host.role == "db"
        and not subject.get_fact(data_directory_fact(subject.inventory)).present
    ):
        return PreflightProblem(
            f"{seen.at} is a {seen.kind}, so its data would not survive a reboot",
            "mount a disk there, or choose another cluster.base_dir",
        )
    return None


def check_mount_directories(subject: PreflightSubject) -> PreflightProblem | None:
    """The directories to mount exist: Docker would create a missing one, owned by root, on the host's own disk."""
    lost = [path for path in subject.needs.mounts if subject.get_fact(DirectoryFact(path)) is None]
    if not lost:
        return None
    first = shlex.quote(lost[0])
    return PreflightProblem(
        f"missing directory for postgresql.mounts or backup: {', '.join(lost)}",
        f"mount it, or create it: install -d -m 0700 {first} && chown {OWNER} {first}",
    )


def check_volumes_mounted(subject: PreflightSubject) -> PreflightProblem | None:
    """Every volume that /etc/fstab lists for the cluster's directories is mounted, and has the moved data."""
    name = subject.host.name
    context = subject.context if subject.inventory.is_db(name) else None
    for path, point in subject.get_fact(MissingVolumesFact(subject.needs.paths)).items():
        holds_data = path in subject.needs.directories
        if context and holds_data and subject.facts.get_or_none(data_in_use_fact(context), name):
            return _running_beneath_volume(name, point)
        return PreflightProblem(
            f"{point} is in /etc/fstab but not mounted, so {path} would be on the wrong disk",
            f"on the host: `{late_mount_command(point, path)}`; then run kbpg apply-all",
        )
    if context and (target := subject.facts.get_or_none(link_target_fact(context), name)):
        return PreflightProblem(
            missing_link_target(context, target).reason,
            f"{LOST_VOLUME_ADVICE}, and run on the host: `{create_link_target_command(target)}`",
        )
    return None


def _running_beneath_volume(host: str, point: str) -> PreflightProblem:
    new_point = "/mnt/kbpg" + re.sub(r"[^A-Za-z0-9]", "-", point)
    return PreflightProblem(
        describe_data_beneath_volume(point),
        "do not mount it there or reboot, which would hide the live data; on the host, give it another mount point: "
        f"`{change_mount_point_command(point, new_point)}`; then run `kbpg move-data --to {new_point} --host {host}`",
    )


def format_rounded_size(size: int) -> str:
    """Format a size in bytes: exactly if the inventory's notation for it is short, else to one decimal place."""
    exact = format_exact_size(size)
    if size and not exact.isdigit() and len(exact) <= 6:
        return exact
    for unit, power in (("TB", 40), ("GB", 30), ("MB", 20)):
        if size >= 1 << power:
            return f"{size / (1 << power):.1f} {unit}"
    return f"{size} bytes"
