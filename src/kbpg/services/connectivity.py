"""Check that the hosts can reach the required ports on each other, and detect which firewall blocks them."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Literal

from kbpg.common.parallel import parallel_map
from kbpg.engine.facts import CallFact, Facts, ShellFact
from kbpg.engine.transport.host import Output, Reader
from kbpg.inventory.hosts import Host
from kbpg.inventory.model import Inventory

CONNECT_TIMEOUT = 2.0
"""Seconds; enough for one retransmission of the SYN."""
Endpoint = tuple[str, int]
PortState = Literal["open", "refused", "timeout"]


def is_listening(host: Reader, address: str, port: int, timeout: float = 3.0) -> bool:
    try:
        host.open_tcp(port, address=address, timeout=timeout).close()
    except ConnectionError, TimeoutError:
        return False
    return True


def required_ports(inventory: Inventory, source: Host, target: Host) -> tuple[int, ...]:
    """Return the ports of `target` that `source` must reach; for the host itself, all that any other host must."""
    ports = inventory.ports
    own = source == target
    from_db, from_proxy = own or inventory.is_db(source.name), own or inventory.is_proxy(source.name)
    to_db = inventory.is_db(target.name)
    to_proxy = inventory.is_proxy(target.name)
    return (
        *([ports.postgresql, ports.patroni] if to_db else []),
        *(
            inventory.consensus_ports
            if from_db and to_db and not inventory.topology.is_replica_only(target.name)
            else []
        ),
        *([ports.primary, ports.replicas, ports.pgbouncer] if from_proxy and to_proxy else []),
        *([ports.backup_replica] if from_db and to_db and inventory.backs_up_from_replica else []),
        *([ports.backup] if from_db and inventory.is_repository_host(target.name) else []),
    )


@dataclass(frozen=True)
class ConnectivityFact(CallFact[Mapping[Endpoint, PortState]]):
    endpoints: tuple[Endpoint, ...]
    key = "connectivity"

    @classmethod
    def for_source_host(cls, inventory: Inventory, source: Host) -> ConnectivityFact:
        """Return the check of all ports that `source` needs, including its own."""
        return cls(
            tuple((h.address, p) for h in inventory.hosts for p in required_ports(inventory, source, h))
        )

    def fetch(self, reader: Reader) -> Mapping[Endpoint, PortState]:
        """Connect to all endpoints at once, and disconnect."""

        def try_connect(endpoint: Endpoint) -> PortState:
            try:
                reader.open_tcp(endpoint[1], address=endpoint[0], timeout=CONNECT_TIMEOUT).close()
            except ConnectionRefusedError:
                return "refused"
            except TimeoutError:
                return "timeout"
            return "open"

        return dict(zip(self.endpoints, parallel_map(try_connect, self.endpoints), strict=True))


@dataclass(frozen=True)
class FirewallNameFact(ShellFact[str]):
    """The firewall front end that is active on a host: "ufw", "firewalld" or ""."""

    script = (
        "if [ -e /etc/ufw/ufw.conf ] && grep -qi '^ENABLED=yes' /etc/ufw/ufw.conf; then echo ufw; "
        "elif [ -d /run/firewalld ]; then echo firewalld; fi"
    )

    def parse(self, output: Output) -> str:
        return output.stdout.strip()


@dataclass(frozen=True)
class BlockedPorts:
    source: Host
    ports: tuple[int, ...]

    def __str__(self) -> str:
        return f"{self.source.name} cannot reach port {', '.join(map(str, self.ports))}"

    def firewall_allow_commands(self, firewall: str) -> list[str]:
        address = self.source.address
        ports = ",".join(map(str, self.ports))
        if firewall == "ufw":
            return [f"ufw allow proto tcp from {address} to any port {ports}"]
        if firewall == "firewalld":
            rule = f"rule family=ipv4 source address={address} port port={{}} protocol=tcp accept"
            return [f"firewall-cmd --permanent --add-rich-rule='{rule.format(port)}'" for port in self.ports]
        return [f"iptables -I INPUT -p tcp -s {address} -m multiport --dports {ports} -j ACCEPT"]


def find_blocked_ports(inventory: Inventory, facts: Facts, target: Host) -> Iterator[BlockedPorts]:
    """Yield the hosts that cannot reach `target`.

    A port is blocked if it responds to its own host, but not in the same way to another one. So this also works
    before anything listens, and a hung service or a slow SSH connection is not mistaken for a firewall.
    """
    local = facts.get_or_none(ConnectivityFact.for_source_host(inventory, target), target.name) or {}
    for source in (each for each in inventory.hosts if each != target):
        remote = facts.get_or_none(ConnectivityFact.for_source_host(inventory, source), source.name) or {}
        if all(state == "timeout" for (address, _), state in remote.items() if address == source.address):
            continue
        ports = tuple(
            port
            for port in required_ports(inventory, source, target)
            if (local.get((target.address, port)), remote.get((target.address, port)))
            in (("open", "timeout"), ("refused", "timeout"), ("open", "refused"))
        )
        if ports:
            yield BlockedPorts(source, ports)
