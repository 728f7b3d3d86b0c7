"""Which commands run although the other site's inventory is missing, or does not match."""

from __future__ import annotations

from collections.abc import Callable

from kbpg.inventory.model import Inventory

COMMANDS_THAT_RENDER_NOTHING = ("access revoke", "destroy", "site discard", "slots")
"""They refuse an outdated inventory, but write no configuration that names the other site."""


def check_pair(inventory: Inventory, doing: str, warn: Callable[[str], None], *, applies: bool) -> None:
    """Raise `pair_error` if the command configures the hosts from the inventory or plans that; else warn."""
    error = inventory.pair_error
    if error is None:
        return
    if applies and not doing.startswith(COMMANDS_THAT_RENDER_NOTHING):
        raise error
    warn("warning: " + "\n".join(error.lines()))
