"""Which entries are shown."""

import re
from collections.abc import Collection
from dataclasses import dataclass

from kbpg.inventory.model import Inventory
from kbpg.inventory.types import METRICS_ROLE, POOLER_ROLE, STREAM_ROLE
from kbpg.on_host.log_parsing.entries import Entry
from kbpg.on_host.log_parsing.formats import Level
from kbpg.on_host.log_parsing.lines import EPOCH, Timestamp
from kbpg.services.layout import REPLICATION_USER, REWIND_USER

_SERVICE_ROLE = f"({METRICS_ROLE}|{STREAM_ROLE}|{POOLER_ROLE}|{REPLICATION_USER}|{REWIND_USER})"
_OWN_APPLICATION = r"(kbpg|Patroni|pg_isready|pgBackRest)(?!\S)"
_OWN_SESSION = re.compile(rf"\] (\(client backend\)|[^@\s]+@\S+) {_OWN_APPLICATION}")
"""Only `log_line_prefix` has the application's name."""


class Probes:
    """Recognizes the routine entries that kbpg and its services cause by checking the cluster."""

    def __init__(self, inventory: Inventory) -> None:
        addresses = ["[local]", "127.0.0.1", *(str(host.address) for host in inventory.hosts)]
        own_address = "|".join(map(re.escape, addresses))
        superuser = re.escape(inventory.cluster.superuser)
        messages = (
            # These two precede the application's name. A user's session still shows as "connection authorized".
            rf"connection received: host=({own_address})(?!\S)",
            rf'connection authenticated: identity="({_SERVICE_ROLE}|{superuser}|postgres)"',
            rf"(replication )?connection authorized: user={_SERVICE_ROLE}(?!\S)",
            rf"connection authorized: .* application_name={_OWN_APPLICATION}",
            rf"disconnection: .* user={_SERVICE_ROLE} ",
            r"no action\. I am ",
            r"Lock owner: ",
            r"kbpg log marker$",
            r"establishing a new patroni \w+ connection",
            r"\S+ - accepting connections$",
        )
        self._message = re.compile("|".join(messages))

    def __contains__(self, entry: Entry) -> bool:
        if entry.heading.level > Level.INFO or "\n" in entry.text:
            return False
        start = entry.heading.message_start
        if entry.text.startswith("disconnection: ", start) and _OWN_SESSION.search(entry.text, 0, start):
            return True
        return bool(self._message.match(entry.text, start))


@dataclass(frozen=True)
class EntryFilter:
    """Without `services`, it accepts all of them. The patterns may match in any line of an entry."""

    since: Timestamp = EPOCH
    until: Timestamp | None = None
    level: Level = Level.DEBUG
    services: Collection[str] = ()
    include: re.Pattern[str] | None = None
    exclude: re.Pattern[str] | None = None
    hidden: Probes | None = None

    def accepts(self, entry: Entry, container: str) -> bool:
        if entry.heading.level < self.level:
            return False
        if entry.time < self.since or (self.until and entry.time > self.until):
            return False
        if self.services and {container, entry.service(container)}.isdisjoint(self.services):
            return False
        if self.hidden and entry in self.hidden:
            return False
        if self.exclude and self.exclude.search(entry.text):
            return False
        return self.include is None or bool(self.include.search(entry.text))
