"""Find the clients that the inventory would lock out: with the firewall, or as the superuser in PgBouncer."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address, ip_network

from kbpg.engine.facts import NotKnown, ShellFact
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Output
from kbpg.inventory.hosts import Host
from kbpg.inventory.model import Inventory
from kbpg.services.pgbouncer import AdminConsole, ConsoleFact, console_login
from kbpg.steps.resources import firewall
from kbpg.steps.resources.firewall import LoadedRules, Network, PortRule, RulesFact
from kbpg.steps.resources.preflight.ports import parse_proc_address

Address = IPv4Address | IPv6Address

EVERYONE = (ip_network("0.0.0.0/0"), ip_network("::/0"))
MAX_LISTED = 20
UNSEEN = (
    "kbpg sees open connections, and some that were closed in the last minute, but not a client that connects only "
    "now and then, such as a nightly job, a scraper or a load balancer's health check"
)
FIREWALL_HINT = (
    "admit them with monitoring.scrape_from, cluster.load_balancer, prepare.allowed_clients or a role's "
    "direct_from (docs/firewall.md), or set prepare.firewall: off"
)
SUPERUSER_HINT = "connect the superuser to ports.primary, or set pgbouncer.superuser_access: true"


@dataclass
class Lockouts:
    """`clients` are known to be affected. `risks` may affect others."""

    clients: list[str] = field(default_factory=list)
    risks: list[str] = field(default_factory=list)
    hints: list[str] = field(default_factory=list)

    def lines(self) -> list[str]:
        found = list(dict.fromkeys((*self.clients, *self.risks)))
        return [*found, UNSEEN, *dict.fromkeys(self.hints)] if found else []


@dataclass(frozen=True)
class PeersFact(ShellFact[Mapping[int, Collection[Address]]]):
    """The other machines that have a socket in any state, for each of `ports` on which something listens."""

    ports: tuple[int, ...]

    @property
    def script(self) -> str:
        ports = "|".join(f"{port:04X}" for port in self.ports)
        program = f'$2 ~ /:({ports})$/ {{ sub(/:.*/, "", $3); if (!seen[$2, $3]++) print $2, $3 }}'
        return f"awk '{program}' /proc/net/tcp $(ls /proc/net/tcp6 2>/dev/null)"

    def parse(self, output: Output) -> Mapping[int, Collection[Address]]:
        if not output.ok:
            raise NotKnown(f"could not list the connections: {output.stderr.strip()}")
        listening = set[int]()
        peers: dict[int, set[Address]] = {port: set() for port in self.ports}
        for line in output.stdout.splitlines():
            local, port, remote = line.replace(":", " ").split()
            peer = parse_proc_address(remote)
            if peer.is_unspecified:
                listening.add(int(port, 16))
            elif not peer.is_loopback and remote != local:
                peers[int(port, 16)].add(peer)
        return {port: peers[port] for port in listening}


@dataclass(frozen=True)
class RoleClientsFact(ConsoleFact[Collection[str]]):
    role: str

    def read(self, console: AdminConsole) -> Collection[str]:
        return {str(row["addr"]) for row in console.show("CLIENTS") if row["user"] == self.role}


def find_lockouts(runtime: Runtime, former_hosts: Collection[str], *, had_superuser_access: bool) -> Lockouts:
    """`former_hosts` are the addresses of the cluster's hosts so far: removing one is confirmed separately."""
    context = runtime.context
    inventory = context.inventory
    hosts = [each for each in inventory.hosts if each.name in runtime.hosts and each.name in context.scope]
    found = Lockouts()
    if inventory.prepare.firewall == "managed" and not inventory.pair_error:
        _add_blocked_clients(found, runtime, hosts, [ip_network(each) for each in former_hosts])
    if had_superuser_access and not inventory.pgbouncer.superuser_access:
        _add_superuser_clients(found, runtime, [each.name for each in hosts if inventory.is_proxy(each.name)])
    return found


def _add_blocked_clients(
    found: Lockouts, runtime: Runtime, hosts: Sequence[Host], former_hosts: Sequence[Network]
) -> None:
    inventory = runtime.context.inventory
    facts = runtime.refresh_facts({host.name: (RulesFact(),) for host in hosts})
    narrowed: dict[str, dict[PortRule, list[Network]]] = {}
    for host in hosts:
        loaded = facts.get_or_none(RulesFact(), host.name) or LoadedRules()
        for rule in firewall.port_rules(inventory, host):
            if lost := _lost_networks(loaded, rule, former_hosts):
                narrowed.setdefault(host.name, {})[rule] = lost
    queries = {name: PeersFact(tuple(rule.port for rule in rules)) for name, rules in narrowed.items()}
    facts = runtime.refresh_facts({name: (fact,) for name, fact in queries.items()})
    for name, rules in narrowed.items():
        peers = facts.get_or_none(queries[name], name)
        if peers is None:
            found.risks.append(f"{name}: could not list the connections that the firewall would block")
            continue
        for rule, lost in rules.items():
            if rule.port == inventory.ports.stats and _has_unknown_health_checks(inventory):
                (found.clients if rule.port in peers else found.risks).append(
                    f"the firewall blocks the health checks of {inventory.cluster.load_balancer} on port "
                    f"{rule.port}, because it cannot admit a name"
                )
            if rule.port not in peers:
                continue
            blocked = [
                str(peer)
                for peer in peers[rule.port]
                if any(peer in each for each in lost) and not any(peer in each for each in rule.sources or ())
            ]
            if blocked:
                found.clients.append(
                    f"{name}: the firewall blocks {_format_addresses(blocked)}, now connected to port {rule.title}"
                )
            who = "other machines" if EVERYONE[0] in lost else ", ".join(map(firewall.format_network, lost))
            found.risks.append(f"the firewall restricts port {rule.title}, so far open to {who}")
    if found.clients or found.risks:
        found.hints.append(FIREWALL_HINT)


def _lost_networks(loaded: LoadedRules, rule: PortRule, former_hosts: Sequence[Network]) -> list[Network]:
    """Return the networks that reach the port now, and that the rule does not admit completely."""
    if rule.sources is None:
        return []
    kept = firewall.merge_networks([*rule.sources, *former_hosts])
    admitted = loaded.admitted_networks(rule.port)
    return [
        network
        for network in (EVERYONE if admitted is None else admitted)
        if not any(network[0] in each and network[-1] in each for each in kept)
    ]


def _has_unknown_health_checks(inventory: Inventory) -> bool:
    """Return whether the load balancer is given by name, and no key lists addresses that could be its own."""
    is_named = inventory.cluster.load_balancer and not firewall.load_balancer_networks(inventory)
    return bool(
        is_named and not inventory.prepare.allowed_clients and not firewall.scraper_networks(inventory)
    )


def _add_superuser_clients(found: Lockouts, runtime: Runtime, proxies: Sequence[str]) -> None:
    context = runtime.context
    role = context.inventory.cluster.superuser
    listeners = PeersFact((context.inventory.ports.pgbouncer,))
    facts = runtime.refresh_facts(dict.fromkeys(proxies, (listeners,)))
    running = [name for name in proxies if facts.get_or_none(listeners, name) != {}]
    if not running:
        return
    clients = RoleClientsFact(console_login(context), role)
    facts = runtime.refresh_facts(dict.fromkeys(running, (clients,)))
    found.risks.append(f"PgBouncer no longer admits {role}")
    found.hints.append(SUPERUSER_HINT)
    for name in running:
        addresses = facts.get_or_none(clients, name)
        if addresses is None:
            found.risks.append(f"{name}: could not list PgBouncer's clients")
        elif addresses:
            found.clients.append(
                f"{name}: PgBouncer rejects {role}, now connected from {_format_addresses(addresses)}"
            )


def _format_addresses(addresses: Collection[str]) -> str:
    more = f" and {len(addresses) - MAX_LISTED} more" if len(addresses) > MAX_LISTED else ""
    return ", ".join(sorted(addresses)[:MAX_LISTED]) + more
