"""Run all rules on an inventory."""

from collections.abc import Iterable, Iterator

from kbpg.inventory.document import Loc
from kbpg.inventory.model import Inventory
from kbpg.inventory.rules import (  # noqa: F401 (importing a module registers its rules)
    access,
    backup,
    databases,
    external_services,
    firewall,
    hosts,
    maintenance,
    monitoring,
    mounts,
    parameters,
    ports,
    proxy_limits,
    replicas,
    roles,
    timers,
    versions,
)
from kbpg.inventory.rules.registry import ALL_RULES, Violation


def find_violations(inventory: Inventory, wrong: Iterable[Loc] = ()) -> Iterator[Violation]:
    """Yield the path and message of every rule violation.

    `wrong` are paths already known to be invalid. Rules that read them are skipped, and they get no further errors.
    """
    bad = set(wrong)
    for needs, check in ALL_RULES:
        if not any(need[:length] in bad for need in needs for length in range(1, len(need) + 1)):
            yield from (found for found in check(inventory) if found[0] not in bad)
