"""Which proxy has the virtual IP address, and whether clients can reach it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from kbpg.engine.context import Context
from kbpg.engine.facts import CallFact, Facts, NotKnown, ShellFact
from kbpg.hosts.host import Output, Reader

CONNECT_TIMEOUT = 1.5


@dataclass(frozen=True)
class AddressesFact(ShellFact[Mapping[str, str]]):
    """The host's IPv4 addresses, each with its interface."""

    live = True
    script = "PATH=$PATH:/usr/sbin:/sbin ip -o -4 addr show"

    def parse(self, output: Output) -> Mapping[str, str]:
        if not output.ok:
            raise NotKnown(
                f"could not list the addresses with `ip`: {output.stderr.strip() or output.status}"
            )
        lines = (line.split() for line in output.stdout.splitlines())
        return {words[3].partition("/")[0]: words[1] for words in lines if len(words) > 3}


@dataclass(frozen=True)
class ReachableFact(CallFact[bool]):
    """Whether the host can connect to a port at another address."""

    address: str
    port: int
    live = True

    def fetch(self, reader: Reader) -> bool:
        try:
            reader.open_tcp(self.port, address=self.address, timeout=CONNECT_TIMEOUT).close()
        except (ConnectionError, TimeoutError):
            return False
        return True


def holders(context: Context, facts: Facts) -> list[str]:
    """Return the proxies that are known to have the virtual IP address."""
    address = context.inventory.cluster.virtual_ip
    return [
        name for name in context.proxy_names if address in (facts.get_or_none(AddressesFact(), name) or {})
    ]
