"""Compare the volumes that /etc/fstab lists with those that are mounted."""

import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import PurePosixPath

from kbpg.common.local import load_host_script
from kbpg.engine.facts import NotKnown, ShellFact
from kbpg.engine.transport.host import Output
from kbpg.services.layout import OWNER, PATRONI, PGBACKREST, PGBACKREST_BACKUP, POSTGRES_RUNNING_TEST

_SEPARATOR = "--- kbpg"


@dataclass(frozen=True)
class Mounts:
    """A host's mount points, and some of its paths with symbolic links resolved."""

    resolved: list[PurePosixPath]
    at_boot: set[PurePosixPath]
    mounted: set[PurePosixPath]

    def volume_of(self, path: PurePosixPath) -> PurePosixPath | None:
        return next((each for each in (path, *path.parents) if each in self.mounted), None)

    def missing_volume_of(self, path: PurePosixPath) -> PurePosixPath | None:
        """Return the innermost mount point above `path` that is in fstab, but not mounted."""
        missing = self.at_boot - self.mounted - {PurePosixPath("/")}
        return next((each for each in (path, *path.parents) if each in missing), None)


def _mounts_script(shell_words: str) -> str:
    """Print the paths with symbolic links resolved, then fstab, then the current mounts."""
    separator = f"printf '\\n%s\\n' '{_SEPARATOR}'"
    return (
        f"realpath -m -- {shell_words}; {separator}; cat /etc/fstab 2>/dev/null; {separator}; "
        "cat /proc/self/mounts"
    )


def _parse_mounts(output: Output) -> Mounts:
    resolved, fstab, mounts = output.stdout.split(f"\n{_SEPARATOR}\n")
    paths = [PurePosixPath(real) for real in resolved.splitlines()]
    return Mounts(paths, _parse_mount_points(fstab), _parse_mount_points(mounts))


@dataclass(frozen=True)
class MountsFact(ShellFact[Mounts]):
    paths: tuple[str, ...]

    @property
    def script(self) -> str:
        return _mounts_script(shlex.join(self.paths))

    def parse(self, output: Output) -> Mounts:
        mounts = _parse_mounts(output)
        if len(mounts.resolved) != len(self.paths):
            raise ValueError("not every path was resolved")
        return mounts


@dataclass(frozen=True)
class MissingVolumesFact(ShellFact[Mapping[str, str]]):
    """The missing mount point above each of `paths` that has one."""

    paths: tuple[str, ...]

    @property
    def script(self) -> str:
        return MountsFact(self.paths).script

    def parse(self, output: Output) -> Mapping[str, str]:
        mounts = MountsFact(self.paths).parse(output)
        return {
            path: str(point)
            for path, real in zip(self.paths, mounts.resolved, strict=True)
            if (point := mounts.missing_volume_of(real))
        }


@dataclass(frozen=True)
class KeptDataVolumeFact(ShellFact[str | None]):
    """A missing mount point above any of the old data that `kbpg move-data` has kept."""

    data_mount: str

    @property
    def script(self) -> str:
        return _mounts_script(f"{shlex.quote(self.data_mount)}.old-*")

    def parse(self, output: Output) -> str | None:
        mounts = _parse_mounts(output)
        return next(
            (str(point) for real in mounts.resolved if (point := mounts.missing_volume_of(real))), None
        )


@dataclass(frozen=True)
class MissingLinkTargetFact(ShellFact[str | None]):
    """The directory that `data_mount` links to, if it is missing and PostgreSQL is not running."""

    data_mount: str

    @property
    def script(self) -> str:
        words = ("kbpg", self.data_mount, PATRONI, POSTGRES_RUNNING_TEST)
        return shlex.join(["sh", "-c", load_host_script("missing-link-target.sh"), *words])

    def parse(self, output: Output) -> str | None:
        if not output.ok:
            raise NotKnown(f"could not follow the link {self.data_mount}: {output.stderr.strip()}")
        return output.stdout.strip() or None


@dataclass(frozen=True)
class DataInUseFact(ShellFact[bool]):
    """Whether PostgreSQL is running on the directory that the host has at `pgdata`."""

    pgdata: str

    @property
    def script(self) -> str:
        return shlex.join(["sh", "-c", load_host_script("data-in-use.sh"), "kbpg", self.pgdata])

    def parse(self, output: Output) -> bool:
        return output.stdout.strip() == "yes"


def change_mount_point_command(point: str, new_point: str) -> str:
    """Return a command that gives the volume another mount point in /etc/fstab, and mounts it there."""
    listed = re.escape(point.replace(" ", r"\040"))
    edit = shlex.quote(rf"s#^(\s*\S+\s+){listed}/*\s#\1{new_point} #")
    return f"sed -i.kbpg -E {edit} /etc/fstab && mkdir -p {new_point} && mount {new_point}"


def create_link_target_command(target: str) -> str:
    """Return a command that creates `target` and starts the node on it, only if its parent is a mounted volume."""
    volume = shlex.quote(str(PurePosixPath(target).parent))
    create = f"install -d -m 0700 {shlex.quote(target)} && chown {OWNER} {shlex.quote(target)}"
    existing = 'docker ps -a --format "{{.Names}}"'
    affected = f"grep -x -e {PATRONI} -e {PGBACKREST} -e {PGBACKREST_BACKUP}"
    return f"mountpoint {volume} && {create} && {existing} | {affected} | xargs -r docker restart"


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
