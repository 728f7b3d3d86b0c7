"""Detect paths between the hosts that drop full-size packets. Connections open there, and hang on large messages."""

import shlex
from dataclasses import dataclass

from kbpg.common.local import load_host_script
from kbpg.engine.facts import Facts, FactsByHost, ShellFact
from kbpg.engine.transport.host import Output, format_ssh_command
from kbpg.inventory.hosts import Host
from kbpg.inventory.model import Inventory

MTU_ADVICE = (
    "the command lasts until a reboot, and some drivers reset the link; "
    "then correct the network, or the MTU in the hosts' network configuration"
)
_SMALL_KEY_EXCHANGE = "-o KexAlgorithms=curve25519-sha256"
"""OpenSSH's default key exchange needs full-size packets."""


@dataclass(frozen=True)
class PacketSizes:
    passing: int
    dropped: int


@dataclass(frozen=True)
class PathMtuFact(ShellFact[dict[str, PacketSizes]]):
    """The addresses that only small packets from this host reach. One that cannot be probed is left out."""

    port: int
    addresses: tuple[str, ...]

    @classmethod
    def from_host(cls, inventory: Inventory, source: str) -> PathMtuFact:
        others = tuple(host.address for host in inventory.db if host.name != source)
        return cls(inventory.ports.patroni, others)

    @property
    def script(self) -> str:
        return shlex.join(["perl", "-e", load_host_script("probe-mtu.pl"), str(self.port), *self.addresses])

    def parse(self, output: Output) -> dict[str, PacketSizes]:
        rows = (line.split() for line in output.stdout.splitlines())
        return {address: PacketSizes(int(passing), int(dropped)) for address, passing, dropped in rows}


@dataclass(frozen=True)
class NarrowPath:
    source: Host
    target: Host
    sizes: PacketSizes

    def __str__(self) -> str:
        route = f"{self.source.name} to {self.target.name}"
        return f"{route}: {self.sizes.passing} bytes pass, {self.sizes.dropped} do not"


@dataclass(frozen=True)
class MtuProblem:
    paths: tuple[NarrowPath, ...]

    @property
    def mtu(self) -> int:
        return min(path.sizes.passing for path in self.paths)

    @property
    def summary(self) -> str:
        on_every_path = set.intersection(*({path.source.name, path.target.name} for path in self.paths))
        ends = sorted(on_every_path)
        if len(ends) == 1:
            ends.append("other hosts")
        between = " and ".join(ends) or "the hosts"
        return f"full-size packets between {between} are dropped; an MTU of {self.mtu} passes"

    def remedy(self, inventory: Inventory) -> str:
        """Lower the MTU at both ends: an open connection does not learn of the other end's new MTU."""
        hosts = {host.name: host for path in self.paths for host in (path.source, path.target)}
        commands = []
        for host in hosts.values():
            interface = f'$(ip -o addr show to {host.address} | cut -d" " -f2)'
            change = f"ip link set {interface} mtu {self.mtu}"
            command = format_ssh_command(host.name, host.address, inventory.ssh_settings_for(host), change)
            commands.append(command.replace("ssh", f"ssh {_SMALL_KEY_EXCHANGE}", 1))
        return " && ".join(commands)


def has_narrow_path(facts: Facts, queries: FactsByHost) -> bool:
    """Return whether one of these queries has found that full-size packets are dropped."""
    return any(
        isinstance(fact, PathMtuFact) and facts.get_or_none(fact, name)
        for name in queries
        for fact in queries[name]
    )


def find_mtu_problem(inventory: Inventory, facts: Facts) -> MtuProblem | None:
    paths = []
    for source in inventory.hosts:
        found = facts.get_or_none(PathMtuFact.from_host(inventory, source.name), source.name) or {}
        paths += [
            NarrowPath(source, host, found[host.address]) for host in inventory.db if host.address in found
        ]
    return MtuProblem(tuple(paths)) if paths else None
