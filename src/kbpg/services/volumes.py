"""Find volumes for the cluster's directories that are listed in /etc/fstab but not mounted."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import PurePosixPath

from kbpg.engine.facts import ShellFact
from kbpg.hosts.host import Output

_SEPARATOR = "--- kbpg"


@dataclass(frozen=True)
class MissingVolumesFact(ShellFact[Mapping[str, str]]):
    """The missing mount point above each of `paths` that has one."""

    paths: tuple[str, ...]

    @property
    def script(self) -> str:
        """Print the paths with symbolic links resolved, then fstab, then the current mounts."""
        separator = f"printf '\\n%s\\n' '{_SEPARATOR}'"
        return (
            f"realpath -m -- {shlex.join(self.paths)}; {separator}; cat /etc/fstab 2>/dev/null; {separator}; "
            "cat /proc/self/mounts"
        )

    def parse(self, output: Output) -> Mapping[str, str]:
        resolved, fstab, mounts = output.stdout.split(f"\n{_SEPARATOR}\n")
        missing = _parse_mount_points(fstab) - _parse_mount_points(mounts) - {PurePosixPath("/")}
        return {
            path: str(point)
            for path, real in zip(self.paths, resolved.splitlines(), strict=True)
            for point in sorted(missing)
            if PurePosixPath(real).is_relative_to(point)
        }


def _parse_mount_points(table: str) -> set[PurePosixPath]:
    """Return the mount points of a table in fstab(5) format, except `noauto` ones."""
    rows = (line.split() for line in table.splitlines() if not line.lstrip().startswith("#"))
    return {
        PurePosixPath(re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), row[1]))
        for row in rows
        if len(row) > 2 and "noauto" not in "".join(row[3:4]).split(",")
    }
