"""Rules for the number of hosts, and for their names, addresses and SSH targets."""

from collections.abc import Iterator

from kbpg.inventory.document import Loc, split_jump_host
from kbpg.inventory.hosts import Host
from kbpg.inventory.model import Inventory
from kbpg.inventory.rules.registry import Violation, rule
from kbpg.inventory.types import RESERVED_HOST_NAMES

SSH_PORT = 22
"""The default if the inventory sets no port; ~/.ssh/config is consulted only when connecting."""


@rule("db")
def check_db_count(inventory: Inventory) -> Iterator[Violation]:
    count = len(inventory.topology.voters)
    if count < len(inventory.db) and count % 2 == 0:
        yield ("db",), f"expected an odd number of hosts without replica_only or delay, got {count}"
    elif not count:
        yield ("db",), "expected three hosts, or one for a cluster without failover"
    elif count == 2:
        yield (
            ("db",),
            "expected one host or three, got 2: a quorum would need both, so the loss of either would stop writes. "
            "The third can be a proxy at the same time",
        )
    elif count % 2 == 0:
        yield (
            ("db",),
            f"expected an odd number of hosts, got {count}: {count} tolerate no more failures than {count - 1}. "
            "A host with replica_only: true does not count",
        )


@rule("db", "cluster.synchronous", "haproxy.read_fallback")
def check_single_db_host(inventory: Inventory) -> Iterator[Violation]:
    """Refuse the settings that need a replica. As the default, strict applies only where there is failover."""
    cluster = inventory.cluster
    asks_for_strict = cluster.synchronous == "strict" and "synchronous" in cluster.model_fields_set
    if len(inventory.topology.voters) == 1 < len(inventory.db) and asks_for_strict:
        yield ("cluster", "synchronous"), "strict needs a replica without replica_only or delay"
    if len(inventory.db) != 1:
        return
    if asks_for_strict:
        yield (
            ("cluster", "synchronous"),
            "strict needs a replica: with one db host, no commit would ever finish",
        )
    if inventory.haproxy.read_fallback == "none":
        yield ("haproxy", "read_fallback"), "none needs a replica: with one db host, no read would be served"


@rule("proxies")
def check_proxy_count(inventory: Inventory) -> Iterator[Violation]:
    if not inventory.proxies:
        yield ("proxies",), "expected at least one host"


def _hosts_with_paths(inventory: Inventory) -> list[tuple[Loc, Host]]:
    lists = (("db", inventory.db), ("proxies", inventory.proxies))
    return [((name, i), host) for name, hosts in lists for i, host in enumerate(hosts)]


@rule()
def check_unique_hosts(inventory: Inventory) -> Iterator[Violation]:
    """Names and addresses are unique, except that one proxy may repeat both of a db host."""
    names: dict[str, Loc] = {}
    addresses: dict[str, Loc] = {}
    for loc, host in _hosts_with_paths(inventory):
        earlier = names.get(host.name)
        if earlier and earlier[0] != loc[0] and addresses.get(host.address) == earlier:
            names[host.name] = addresses[host.address] = loc
            continue
        for seen, key, value in ((names, "name", host.name), (addresses, "address", host.address)):
            first = seen.setdefault(value, loc)
            if first != loc:
                both = ": a db host that is also a proxy has the same name and address in both lists"
                yield (
                    (*loc, key),
                    f'"{value}" is also the {key} of {first[0]}[{first[1]}]{both if first[0] != loc[0] else ""}',
                )


@rule("cluster.virtual_ip", "cluster.proxy_listen")
def check_virtual_ip(inventory: Inventory) -> Iterator[Violation]:
    cluster = inventory.cluster
    if cluster.virtual_ip is None:
        return
    if owner := next((host for host in inventory.hosts if host.address == cluster.virtual_ip), None):
        yield (
            ("cluster", "virtual_ip"),
            f'"{cluster.virtual_ip}" is the address of {owner.name}: use an unused one',
        )
    elif cluster.proxy_listen != "any":
        yield (
            ("cluster", "virtual_ip"),
            "requires cluster.proxy_listen: any. The proxies then listen on all their addresses, so restrict "
            "public ones with prepare.allowed_clients",
        )


@rule()
def check_reserved_host_names(inventory: Inventory) -> Iterator[Violation]:
    for loc, host in _hosts_with_paths(inventory):
        if host.name in RESERVED_HOST_NAMES:
            yield (*loc, "name"), f'"{host}" is reserved: kbpg already uses {host}.crt and {host}.key'


def _ssh_targets(inventory: Inventory) -> list[tuple[Loc, Host]]:
    return [(loc, host) for loc, host in _hosts_with_paths(inventory) if host in inventory.hosts]


@rule("ssh")
def check_unique_ssh_targets(inventory: Inventory) -> Iterator[Violation]:
    seen: dict[tuple[str, int, str | None], Host] = {}
    for loc, host in _ssh_targets(inventory):
        ssh = inventory.ssh_settings_for(host)
        server, port = ssh.host or host.address, ssh.port or SSH_PORT
        first = seen.setdefault((server, port, ssh.jump), host)
        if first is not host and first.address != host.address and first.name != host.name:
            place = (*loc, "ssh", "host") if ssh.host else (*loc, "address")
            yield place, f"{server} port {port} is already the SSH address of {first.name}"


@rule("cluster.load_balancer")
def check_load_balancer_is_external(inventory: Inventory) -> Iterator[Violation]:
    for _, host in _hosts_with_paths(inventory):
        if inventory.cluster.load_balancer == host.address:
            yield (
                ("cluster", "load_balancer"),
                f'"{host.address}" is the address of {host.name}: use an address outside the cluster, or null',
            )


@rule("ssh")
def check_jump_host_is_not_target(inventory: Inventory) -> Iterator[Violation]:
    for loc, host in _ssh_targets(inventory):
        ssh = inventory.ssh_settings_for(host)
        if ssh.jump:
            _, server, port = split_jump_host(ssh.jump)
            if (server, port or SSH_PORT) == (ssh.host or host.address, ssh.port or SSH_PORT):
                place: Loc = (*loc, "ssh", "jump") if host.ssh.jump else ("ssh", "jump")
                yield place, f"{host.name} cannot be its own jump host"
