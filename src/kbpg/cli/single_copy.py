"""The warning in the confirmation of an operation that leaves one node."""

from kbpg.cli.console import Line, Style
from kbpg.inventory.model import Inventory


def format_single_copy_warning(inventory: Inventory, host: str) -> list[Line]:
    """Return no line if commits never wait for a replica."""
    if not inventory.has_synchronous_standby:
        return []
    return [Line(f"until a replica follows, acknowledged commits will be only on {host}", Style.WARNING)]
