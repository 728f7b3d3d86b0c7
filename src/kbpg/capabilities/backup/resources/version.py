"""Checks before pgBackRest's version changes (ADR 0046)."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass

from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts
from kbpg.engine.model import Requirement
from kbpg.engine.transport.host import Output
from kbpg.inventory.backup import TESTED_PGBACKREST
from kbpg.inventory.model import Inventory
from kbpg.on_host.backup.host import SMALLEST_RESERVE
from kbpg.services.docker import ContainerProbe
from kbpg.services.layout import PATRONI, PGBACKREST, host_paths
from kbpg.services.machine import DiskFact, DiskSizeFact

WAL_MARGIN = 1 << 30
"""Bytes that must be free above `backup.disk_reserve`, for the WAL that waits for the backup agent."""
_PACKAGES = "/var/lib/dpkg/status"
_PRINT_VERSION = "LC_ALL=C sed -n '/^Package: pgbackrest$/,/^$/s/^Version: //p'"


def _upstream_version(package_version: str) -> str | None:
    found = re.fullmatch(r"(\d[\w.+~]*)(-\S+)?", package_version.strip(), re.ASCII)
    return found[1] if found else None


@dataclass(frozen=True)
class BackupServiceVersionFact(ContainerProbe[str | None]):
    """pgBackRest's version in the backup agent or repository server, even a stopped one. None if there is none."""

    container = PGBACKREST
    shortcut = f'{_PRINT_VERSION} "$root{_PACKAGES}"'

    @property
    def script(self) -> str:
        name = self.container
        read = f"docker exec {name} cat {_PACKAGES} || docker cp {name}:{_PACKAGES} -"
        return f"{{ {read}; }} 2>/dev/null | {_PRINT_VERSION}"

    def parse(self, output: Output) -> str | None:
        return _upstream_version(output.stdout)


@dataclass(frozen=True)
class NodeVersionFact(BackupServiceVersionFact):
    """The same for Patroni's container, where archive_command runs."""

    container = PATRONI


SERVICE_VERSION, NODE_VERSION = BackupServiceVersionFact(), NodeVersionFact()


@dataclass(frozen=True)
class DesiredVersion:
    """The version that the image gets, and the inventory key that selects it."""

    number: str
    key: str

    @classmethod
    def of(cls, inventory: Inventory) -> DesiredVersion:
        for package in inventory.build.packages:
            name, _, version = package.partition("=")
            if name == "pgbackrest" and version:
                return cls(_upstream_version(version) or version, "build.packages")
        return cls(inventory.versions.pgbackrest, "versions.pgbackrest")

    def how_to_select(self, number: str) -> str:
        setting = f"set versions.pgbackrest to {number}"
        return (
            f"remove pgbackrest from build.packages, and {setting}"
            if self.key == "build.packages"
            else setting
        )


class _VersionRequirement(Requirement):
    """Hosts that do not respond are ignored, so that they cannot prevent a repair."""

    def __init__(self, context: Context) -> None:
        keeper = context.inventory.repository_host
        self._context = context
        self._desired = DesiredVersion.of(context.inventory)
        self._hosts = list(dict.fromkeys([*context.db_names, *([keeper.name] if keeper else [])]))

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        yield from super().required_facts(place, context)
        yield from ((name, SERVICE_VERSION) for name in self._hosts)

    def _other_versions(self, facts: Facts) -> dict[str, str]:
        """Return the versions of the backup services that have yet to change, by host."""
        found = {name: facts.get_or_none(SERVICE_VERSION, name) for name in self._hosts}
        return {name: each for name, each in found.items() if each and each != self._desired.number}


class InstallableVersion(_VersionRequirement):
    """A version that no container has yet was tested, and no disk is so full that changing to it could discard WAL.

    A cluster may keep any version that it has: replacing a host must not force an upgrade.
    """

    id = "pgBackRest version"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        path = host_paths(context).data_mount
        self._disk = DiskFact(path)
        self._disk_size = DiskSizeFact(path)
        self.facts = (NODE_VERSION, self._disk, self._disk_size)

    def problem(self, facts: Facts) -> list[str]:
        desired = self._desired
        former = self._other_versions(facts)
        present = {facts.get_or_none(NODE_VERSION, name) for name in self._context.db_names}
        present |= {facts.get_or_none(SERVICE_VERSION, name) for name in self._hosts}
        if desired.number in present:
            return []
        if desired.number not in TESTED_PGBACKREST:
            return [self._untested, f"hint: {desired.how_to_select(' or '.join(TESTED_PGBACKREST))}"]
        full = [name for name in self._context.db_names if name in former and self._is_full(facts, name)]
        if not full:
            return []
        return [
            f"{', '.join(full)}: less than {WAL_MARGIN >> 30} GB is free above backup.disk_reserve, so WAL could be "
            f"discarded while pgBackRest changes to {desired.number}",
            f"hint: free disk space; until then, {desired.how_to_select(former[full[0]])}",
        ]

    def plan_notes(self, facts: Facts) -> list[str]:
        if former := sorted(set(self._other_versions(facts).values())):
            return [
                f"pgBackRest changes from {', '.join(former)} to {self._desired.number}. Until step 07 is done, "
                "archive_command may fail, and the backup agent uploads the WAL a few seconds later. Step 07 pauses "
                "archiving while it replaces the backup services, and a running backup starts again"
            ]
        return [] if self._desired.number in TESTED_PGBACKREST else [f"warning: {self._untested}"]

    def _is_full(self, facts: Facts, host: str) -> bool:
        backup = self._context.inventory.backup
        disk, size = facts.get_or_none(self._disk, host), facts.get_or_none(self._disk_size, host)
        if not (backup and backup.disk_reserve and disk and size):
            return False
        return disk.free < max(size * backup.disk_reserve // 100, SMALLEST_RESERVE) + WAL_MARGIN

    @property
    def _untested(self) -> str:
        return (
            f"{self._desired.key}: kbpg was not tested with pgBackRest {self._desired.number}, "
            "so archiving or restores may fail"
        )


class VersionChangesEverywhere(_VersionRequirement):
    """`--host` does not leave the repository server and a db host with different versions."""

    id = "pgBackRest version on every host"

    def problem(self, facts: Facts) -> list[str]:
        scope = self._context.scope
        desired = self._desired
        changes = any(
            name in scope and facts.get_or_none(SERVICE_VERSION, name) != desired.number
            for name in self._hosts
        )
        left = {name: each for name, each in self._other_versions(facts).items() if name not in scope}
        if not changes or not left:
            return []
        former = next(iter(left.values()))
        return [
            f"cannot install pgBackRest {desired.number} on only some hosts: {', '.join(left)} would keep {former}, "
            "and the db hosts need the version of the repository server",
            f"hint: run kbpg apply-all without --host, or {desired.how_to_select(former)}",
        ]
