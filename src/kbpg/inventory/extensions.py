"""The catalog of extensions that need a package, a preloaded library or settings."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

import yaml

from kbpg.inventory.model import Inventory
from kbpg.inventory.services import MAJOR_PLACEHOLDER

DATABASE_PLACEHOLDER = "DATABASE"
SAFE_TO_TRUST = frozenset({"autoinc", "bloom", "insert_username", "moddatetime", "vector"})
"""A trusted extension's scripts run as the superuser, in a schema that the caller controls. These scripts evaluate no
expression and replace no object, and what they create gives no access to files, the network or other roles' data."""
_TIMESCALEDB_PACKAGE = re.compile(
    r"timescaledb-2(?:-oss)?(?:-(?P<release>[\d.]+))?-postgresql-(?P<major>\d+)(?:=(?P<version>.+))?"
)


@dataclass(frozen=True)
class ExtensionSetup:
    """An entry of the catalog; extensions.yaml describes the fields."""

    package: str | None = None
    preload: str | None = None
    settings: Mapping[str, str] = field(default_factory=dict)
    schema: str | None = None

    @property
    def is_limited_to_one_database(self) -> bool:
        return DATABASE_PLACEHOLDER in self.settings.values()


@cache
def _built_in_catalog() -> dict[str, ExtensionSetup]:
    entries = yaml.safe_load(Path(__file__).with_suffix(".yaml").read_text(encoding="utf-8"))
    return {name: ExtensionSetup(**entry) for name, entry in entries.items()}


def extension_catalog(inventory: Inventory) -> dict[str, ExtensionSetup]:
    """Return the built-in entries, with those of `postgresql.extension_packages` added or merged in."""
    catalog = dict(_built_in_catalog())
    for own in inventory.postgresql.extension_packages:
        base = catalog.get(own.name, ExtensionSetup())
        catalog[own.name] = ExtensionSetup(
            own.package or base.package, own.preload or base.preload, base.settings, base.schema
        )
    return catalog


def _listed_extensions(inventory: Inventory) -> list[tuple[str, ExtensionSetup]]:
    """Return the catalog entries of the extensions that the databases list, each with its database's name."""
    listed = [(name, database.name) for database in inventory.databases for name in database.extensions]
    catalog = extension_catalog(inventory) if listed else {}
    return [(database, catalog[name]) for name, database in sorted(listed) if name in catalog]


def extension_packages(inventory: Inventory) -> dict[str, str]:
    """Return the packages that the image needs besides `build.packages`, each with one extension that it provides."""
    needed = {setup.package for _, setup in _listed_extensions(inventory)}
    explicit = {package.partition("=")[0] for package in inventory.build.packages}
    found: dict[str, str] = {}
    for name, setup in extension_catalog(inventory).items() if needed else ():
        if setup.package and setup.package in needed:
            package = setup.package.replace(MAJOR_PLACEHOLDER, str(inventory.versions.postgresql))
            if package.partition("=")[0] not in explicit:
                found.setdefault(package, name)
    loader = _pinned_timescaledb_loader([*found, *inventory.build.packages])
    if loader and loader.partition("=")[0] not in explicit:
        found[loader] = "timescaledb"
    return found


def _pinned_timescaledb_loader(packages: Iterable[str]) -> str | None:
    """The loader has the control file. apt would choose the newest, whose default version is not installed.

    With several releases side by side, the user chooses the loader.
    """
    matches = [found for found in map(_TIMESCALEDB_PACKAGE.fullmatch, packages) if found]
    if len(matches) != 1:
        return None
    (found,) = matches
    version = found["version"] or (found["release"] and f"{found['release']}~*")
    return f"timescaledb-2-loader-postgresql-{found['major']}={version}" if version else None


def trusted_extensions(inventory: Inventory) -> list[str]:
    """Return the extensions that the image marks as trusted. The application's database always has pgvector."""
    listed = {name for database in inventory.databases for name in database.extensions}
    return sorted(SAFE_TO_TRUST & {"vector", *listed})


def extension_libraries(inventory: Inventory) -> list[str]:
    return list(dict.fromkeys(setup.preload for _, setup in _listed_extensions(inventory) if setup.preload))


def extension_settings(inventory: Inventory) -> dict[str, str]:
    return {
        name: database if value == DATABASE_PLACEHOLDER else value
        for database, setup in _listed_extensions(inventory)
        for name, value in setup.settings.items()
    }
