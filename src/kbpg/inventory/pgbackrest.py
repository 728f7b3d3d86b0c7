"""The versions of pgBackRest that kbpg accepts, and the inventory's pin."""

import re
from dataclasses import dataclass

PACKAGE = "pgbackrest"
OLDEST_PINNED = "2.55.1"
"""The oldest version that an inventory may select: Debian 13's."""
OLDEST_CHOSEN = "2.60.0"
"""The oldest version that a new cluster gets without a pin. Some features need it, and so does PostgreSQL 19."""


def upstream_version(package_version: str) -> str | None:
    """Convert `2.60.0-1.pgdg13+1` to `2.60.0`; None if it is no version."""
    found = re.fullmatch(r"(\d[\w.+~]*)(-\S+)?", package_version.strip(), re.ASCII)
    return found[1] if found else None


def release_numbers(version: str) -> tuple[int, ...]:
    """Convert `2.60.0~rc1` to (2, 60, 0) for comparison."""
    return tuple(int(number) for number in re.findall(r"[0-9]{1,9}", version)[:3])


@dataclass(frozen=True)
class Pin:
    """A version that the inventory's `key` selects. `pattern` is a shell pattern for the versions of its packages."""

    number: str
    pattern: str
    key: str
