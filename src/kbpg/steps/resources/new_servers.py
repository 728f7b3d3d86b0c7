"""Adding db hosts: HAProxy must know them before step 02 can switch over to one, and step 03 comes later."""

import re

from kbpg.engine.facts import Facts
from kbpg.engine.model import Change, Want
from kbpg.engine.transport.trust import OLD_SUFFIX
from kbpg.inventory.hosts import Host
from kbpg.inventory.model import Inventory
from kbpg.inventory.types import LOOPBACK
from kbpg.services.haproxy import SERVER_LINE
from kbpg.steps.resources.certificate_names import HaproxyServerNames

_SERVER_BLOCK = re.compile(r"(?:^ *server .*\n)+", re.MULTILINE)


def find_new_hosts(inventory: Inventory, text: str) -> list[Host]:
    """Return the db hosts whose name and address are both missing from a haproxy.cfg that has servers."""
    known = {word for _, name, address, _ in SERVER_LINE.findall(text) for word in (name, address)}
    return [host for host in inventory.db if known and not {host.name, host.address} & known]


def add_new_hosts(inventory: Inventory, text: str) -> str:
    """Return haproxy.cfg with the new hosts in every backend, modelled on its first server."""
    new = find_new_hosts(inventory, text)
    other_site = {host.address for host in inventory.peer.db} if inventory.peer else set()

    def extend(block: re.Match[str]) -> str:
        servers = [each for each in SERVER_LINE.findall(block[0]) if each[2] not in other_site]
        models = [each for each in servers if each[2] == servers[0][2] != LOOPBACK]
        added = [
            f"{start}'{host.name}{OLD_SUFFIX if name.endswith(OLD_SUFFIX) else ''}' {host.address}"
            + re.sub(r"(?<= verifyhost )\S+", f"'{host.name}'", rest)
            for host in new
            for start, name, _, rest in models
        ]
        return block[0] + "".join(f"{line}\n" for line in added)

    return _SERVER_BLOCK.sub(extend, text)


class HaproxyNewServers(HaproxyServerNames):
    id = "checks:new hosts"

    def want(self, facts: Facts) -> Want:
        return {"missing": "none"}

    def have(self, facts: Facts) -> Want:
        new = find_new_hosts(self._inventory, self._haproxy_config_text(facts))
        return {"missing": ", ".join(host.name for host in new) or "none"}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        return change.diff_lines()

    def _edit(self, text: str) -> str:
        return add_new_hosts(self._inventory, text)
