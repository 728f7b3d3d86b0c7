"""Checks before pgBackRest's version changes (ADR 0046)."""

from collections.abc import Iterable
from dataclasses import replace

from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts
from kbpg.engine.model import Requirement
from kbpg.inventory.pgbackrest import OLDEST_PINNED, release_numbers
from kbpg.on_host.backup.host import SMALLEST_RESERVE
from kbpg.services.layout import PGBACKREST, host_paths
from kbpg.services.machine import DiskFact, DiskSizeFact
from kbpg.services.pgbackrest_version import VersionChoice, installed_versions, version_facts
from kbpg.steps.images import pgbackrest_choice

WAL_MARGIN = 1 << 30
"""Bytes that must be free above `backup.disk_reserve`, for the WAL that waits for the backup agent."""


def _other_versions(choice: VersionChoice) -> dict[str, str]:
    """Return the versions of the backup services that will or may change, by host."""
    services = (each for each in choice.installed if each.container == PGBACKREST)
    return {each.host: each.version for each in services if each.version != choice.exact}


def _new_version(choice: VersionChoice) -> str:
    return choice.exact or "a newer version"


def _how_to_select(choice: VersionChoice, number: str) -> str:
    setting = f"set versions.pgbackrest to {number}"
    if choice.pin and choice.pin.key == "build.packages":
        return f"remove pgbackrest from build.packages, and {setting}"
    return setting


class _VersionRequirement(Requirement):
    """Hosts that do not respond are ignored, so that they cannot prevent a repair."""

    def __init__(self, context: Context) -> None:
        self._context = context

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        yield from super().required_facts(place, context)
        yield from (
            (name, fact) for name, facts in version_facts(context.inventory).items() for fact in facts
        )

    def _choice(self, facts: Facts) -> VersionChoice:
        installed = installed_versions(self._context.inventory, facts)
        return replace(pgbackrest_choice(self._context), installed=installed)


class InstallableVersion(_VersionRequirement):
    """A version that no container has yet is supported, and no disk is so full that changing to it could discard WAL.

    A cluster may keep any version that it has: replacing a host must not force an upgrade.
    """

    id = "pgBackRest version"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        path = host_paths(context).data_mount
        self._disk = DiskFact(path)
        self._disk_size = DiskSizeFact(path)
        self.facts = (self._disk, self._disk_size)

    def problem(self, facts: Facts) -> list[str]:
        choice = self._choice(facts)
        if any(each.version == choice.exact for each in choice.installed):
            return []
        if choice.pin and release_numbers(choice.pin.number) < release_numbers(OLDEST_PINNED):
            return [
                f"{choice.pin.key}: kbpg needs pgBackRest {OLDEST_PINNED} or newer, not {choice.pin.number}",
                f"hint: remove that version from {choice.pin.key}, to get the newest one",
            ]
        former = _other_versions(choice)
        full = [name for name in self._context.db_names if name in former and self._is_full(facts, name)]
        if not full:
            return []
        return [
            f"{', '.join(full)}: less than {WAL_MARGIN >> 30} GB is free above backup.disk_reserve, so WAL could be "
            f"discarded while pgBackRest changes to {_new_version(choice)}",
            f"hint: free disk space; until then, {_how_to_select(choice, former[full[0]])}",
        ]

    def plan_notes(self, facts: Facts) -> list[str]:
        choice = self._choice(facts)
        former = ", ".join(sorted(set(_other_versions(choice).values())))
        if not former:
            return []
        return [
            f"pgBackRest {'changes' if choice.exact else 'may change'} from {former} to {_new_version(choice)}. "
            "Until step 07 is done, archive_command may fail, and the backup agent uploads the WAL a few seconds "
            "later. Step 07 pauses archiving while it replaces the backup services, and a running backup starts again"
        ]

    def _is_full(self, facts: Facts, host: str) -> bool:
        backup = self._context.inventory.backup
        disk, size = facts.get_or_none(self._disk, host), facts.get_or_none(self._disk_size, host)
        if not (backup and backup.disk_reserve and disk and size):
            return False
        return disk.free < max(size * backup.disk_reserve // 100, SMALLEST_RESERVE) + WAL_MARGIN


class VersionChangesEverywhere(_VersionRequirement):
    """`--host` does not leave the repository server and a db host with different versions."""

    id = "pgBackRest version on every host"

    def problem(self, facts: Facts) -> list[str]:
        scope = self._context.scope
        choice = self._choice(facts)
        other = _other_versions(choice)
        current = {each.host for each in choice.installed if each.container == PGBACKREST} - other.keys()
        changes = any(
            name in scope and name not in current for name in version_facts(self._context.inventory)
        )
        left = {name: version for name, version in other.items() if name not in scope}
        if not changes or not left:
            return []
        former = next(iter(left.values()))
        return [
            f"cannot change pgBackRest to {_new_version(choice)} on only some hosts: {', '.join(left)} would keep "
            f"{former}, and the db hosts need the version of the repository server",
            f"hint: run kbpg apply-all without --host, or {_how_to_select(choice, former)}",
        ]
