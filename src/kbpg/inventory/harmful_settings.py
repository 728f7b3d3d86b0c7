"""The inventory's settings that impair a function of kbpg. They may be intended, so they cause only a warning."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from kbpg.common.errors import KbpgError
from kbpg.inventory.model import Inventory
from kbpg.inventory.parameter_effects import Sessions, find_consequence

CLUSTER_WIDE = "postgresql.parameters"
_PG_SEARCH = "an index of pg_search's Community edition stops every replica (docs/extensions.md#pg_search)"


@dataclass(frozen=True)
class HarmfulSetting:
    """`section` is the inventory key that contains it."""

    section: str
    name: str
    sessions: Sessions
    consequence: str

    def __str__(self) -> str:
        return f"{self.section}.{self.name}: {self.consequence}"


def _sections(inventory: Inventory) -> Iterator[tuple[str, Sessions, Mapping[str, object]]]:
    yield CLUSTER_WIDE, Sessions(), inventory.postgresql.parameters
    for host in inventory.db:
        # Such a replica is never promoted, and may exist for long queries
        own = {name: value for name, value in host.parameters.items() if "standby" not in name}
        yield f"db[{host.name}].parameters", Sessions(), own
    for database in inventory.databases:
        yield f"databases[{database.name}].settings", Sessions(database=database.name), database.settings
    for role in inventory.roles:
        yield f"roles[{role.name}].settings", Sessions(role=role.name), role.settings


def find_harmful_settings(inventory: Inventory) -> list[HarmfulSetting]:
    return [
        HarmfulSetting(section, name, sessions, consequence)
        for section, sessions, settings in _sections(inventory)
        for name, value in settings.items()
        if value is not None and (consequence := find_consequence(inventory, name, value, sessions))
    ]


def harmful_settings_warning(inventory: Inventory) -> KbpgError | None:
    lines = [str(each) for each in find_harmful_settings(inventory)]
    for database in inventory.databases:
        if "pg_search" in database.extensions:
            lines.append(f"databases[{database.name}].extensions: {_PG_SEARCH}")
    return KbpgError("these settings impair functions of kbpg", detail=lines) if lines else None
