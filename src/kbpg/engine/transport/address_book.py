"""The names and SSH settings of the hosts that an inventory has had, so that kbpg can still reach a removed one."""

import json
from contextlib import suppress
from pathlib import Path

from kbpg.common.local import replace_file
from kbpg.inventory.hosts import Host
from kbpg.inventory.model import Inventory

FILE_NAME = "hosts.json"


def read_address_book(directory: Path) -> dict[str, Host]:
    """Return the hosts by address; none if the file is missing or damaged."""
    try:
        entries = json.loads((directory / FILE_NAME).read_bytes())
        return {host.address: host for host in map(Host.model_validate, entries)}
    except OSError, ValueError, TypeError:
        return {}


def update_address_book(directory: Path, inventory: Inventory) -> None:
    """Add the inventory's hosts. A failure is ignored: most hosts can be reached with the shared SSH settings."""
    known = read_address_book(directory)
    hosts = known | {
        host.address: Host(name=host.name, address=host.address, ssh=host.ssh) for host in inventory.hosts
    }
    if hosts != known:
        entries = [host.model_dump(mode="json", exclude_defaults=True) for host in hosts.values()]
        with suppress(OSError):
            replace_file(directory / FILE_NAME, (json.dumps(entries, indent=1) + "\n").encode(), mode=0o600)
