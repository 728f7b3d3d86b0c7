"""Compare the volumes that /etc/fstab lists with those that are mounted."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import PurePosixPath

from kbpg.engine.facts import ShellFact
from kbpg.engine.transport.host import Output

_SEPARATOR = "--- kbpg"


@dataclass(frozen=True)
class Mounts:
    """A host's mount points, and some of its paths with symbolic links resolved."""

    resolved: list[PurePosixPath]
    at_boot: set[PurePosixPath]
    mounted: set[PurePosixPath]

    def volume_of(self, path: PurePosixPath) -> PurePosixPath | None:
        return next((each for each in (path, *path.parents) if each in self.mounted), None)


@dataclass(frozen=True)
class MountsFact(ShellFact[Mounts]):
    paths: tuple[str, ...]

    @property
    def script(self) -> str:
        """Print the paths with symbolic links resolved, then fstab, then the current mounts."""
        separator = f"printf '\\n%s\\n' '{_SEPARATOR}'"
        return (
            f"realpath -m -- {shlex.join(self.paths)}; {separator}; cat /etc/fstab 2>/dev/null; {separator}; "
            "cat /proc/self/mounts"
        )

    def parse(self, output: Output) -> Mounts:
        resolved, fstab, mounts = output.stdout.split(f"\n{_SEPARATOR}\n")
        paths = [PurePosixPath(real) for _, real in zip(self.paths, resolved.splitlines(), strict=True)]
        return Mounts(paths, _parse_mount_points(fstab), _parse_mount_points(mounts))


@dataclass(frozen=True)
class MissingVolumesFact(ShellFact[Mapping[str, str]]):
    """The missing mount point above each of `paths` that has one."""

    paths: tuple[str, ...]

    @property
    def script(self) -> str:
        return MountsFact(self.paths).script

    def parse(self, output: Output) -> Mapping[str, str]:
        mounts = MountsFact(self.paths).parse(output)
        missing = mounts.at_boot - mounts.mounted - {PurePosixPath("/")}
        return {
            path: str(point)
            for path, real in zip(self.paths, mounts.resolved, strict=True)
            for point in sorted(missing)
            if real.is_relative_to(point)
        }


def late_mount_command(point: str, path: str) -> str:
    """Return a command that mounts the volume for `path`, and restarts the containers that run without it."""
    running = 'docker ps --no-trunc --format "{{.ID}} {{.Mounts}}"'
    affected = shlex.join(["grep", "-F", "-e", point, "-e", path])
    return f"mount {shlex.quote(point)} && {running} | {affected} | cut -c-12 | xargs -r docker restart"


def _parse_mount_points(table: str) -> set[PurePosixPath]:
    """Return the mount points of a table in fstab(5) format, except `noauto` ones."""
    rows = (line.split() for line in table.splitlines() if not line.lstrip().startswith("#"))
    return {
        PurePosixPath(re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), row[1]))
        for row in rows
        if len(row) > 2 and "noauto" not in "".join(row[3:4]).split(",")
    }
