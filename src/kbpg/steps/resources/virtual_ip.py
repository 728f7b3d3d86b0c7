"""The requirement that no other machine uses `cluster.virtual_ip` before the proxies first take it."""

import shlex
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from kbpg.common.local import load_host_script
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown, ShellFact
from kbpg.engine.model import CLUSTER, Placed, Requirement, Stage
from kbpg.engine.transport.host import Output
from kbpg.services.layout import host_paths

OURS = "ours"


@dataclass(frozen=True)
class AddressUserFact(ShellFact[str]):
    """`OURS` if one of `files` has the address. Else the MAC address that answers for it next to `proxy`, or ""."""

    address: str
    proxy: str
    files: tuple[str, ...]

    @property
    def script(self) -> str:
        script = load_host_script("address-user.sh")
        return shlex.join(["sh", "-c", script, "sh", self.address, self.proxy, *self.files])

    def parse(self, output: Output) -> str:
        if not output.ok:
            raise NotKnown(f"could not probe {self.address}: {output.stderr.strip() or output.status}")
        return output.stdout.strip()


class VirtualIpUnused(Requirement):
    """The db hosts are asked too: they know that the address is the cluster's even if all proxies are new."""

    id = "virtual-ip:unused"

    def __init__(self, context: Context, address: str) -> None:
        paths = host_paths(context)
        self._address = address
        files = (f"{paths.keepalived_dir}/keepalived.conf", f"{paths.patroni_dir}/patroni.yml")
        self._facts = {
            host.name: AddressUserFact(
                address, host.address if host.name in context.proxy_names else "", files
            )
            for host in context.hosts
        }
        self._probing = [name for name in context.proxy_names if name in context.scope]

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        return self._facts.items()

    def problem(self, facts: Facts) -> list[str]:
        users = {facts.get_or_none(fact, name) for name, fact in self._facts.items()}
        if OURS in users:
            return []
        for name in self._probing:  # a failed probe does not show that the address is free
            facts.get(self._facts[name], name)
        if not any(users):
            return []
        return [
            f"another machine already uses {self._address}: MAC address {', '.join(sorted(filter(None, users)))}",
            "hint: set cluster.virtual_ip to an unused address, or remove this one from that machine",
        ]


def virtual_ip_requirement(context: Context) -> Iterator[Stage]:
    if address := context.inventory.cluster.virtual_ip:
        unused = Placed(CLUSTER, VirtualIpUnused(context, address))
        yield Stage("virtual IP address is unused", (unused,), requirement=True)
