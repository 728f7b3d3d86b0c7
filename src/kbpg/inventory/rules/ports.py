"""No two services on a host may use the same port."""

from collections.abc import Iterator
from functools import partial
from itertools import combinations, product

from kbpg.inventory.hosts import Host
from kbpg.inventory.model import Inventory
from kbpg.inventory.pooler_processes import pooler_processes
from kbpg.inventory.rules.hosts import SSH_PORT
from kbpg.inventory.rules.registry import ALL_RULES, Violation, rule

DB_PORTS = ("postgresql", "patroni", "raft")
ETCD_PORTS = ("etcd", "etcd_peer")
PROXY_PORTS = ("primary", "replicas", "stats", "pgbouncer")
DB_METRICS = ("host_metrics", "postgresql_metrics")
PROXY_METRICS = ("host_metrics", "pgbouncer_metrics")
MONITORING_SERVER_PORTS = ("prometheus", "alertmanager")
"""The ports on the proxy that `monitoring.server` names."""
METRICS_PORTS = (*dict.fromkeys((*DB_METRICS, *PROXY_METRICS)), *MONITORING_SERVER_PORTS)


@rule("ports")
def check_combined_hosts(inventory: Inventory) -> Iterator[Violation]:
    db = {(host.name, host.address): host for host in inventory.db}
    combined = [(i, host) for i, host in enumerate(inventory.proxies) if (host.name, host.address) in db]
    for index, host in combined:
        if host.ssh.model_fields_set and host.ssh != db[host.name, host.address].ssh:
            yield ("proxies", index, "ssh"), f"set this under db, where {host.name} is listed too"
    if not combined:
        return
    ports = inventory.ports
    monitored = inventory.monitoring is not None
    has_repository = any(inventory.is_repository_host(host.name) for _, host in combined)
    on_db = (*DB_PORTS, "postgresql_metrics") if monitored else DB_PORTS
    on_proxy = (
        *PROXY_PORTS,
        *(["backup"] if has_repository else ()),
        *(["pgbouncer_metrics"] if monitored else ()),
        *(MONITORING_SERVER_PORTS if inventory.monitoring_host in [host for _, host in combined] else ()),
    )
    for first, second in product(on_db, on_proxy):
        if (port := getattr(ports, first)) == getattr(ports, second):
            yield (
                ("ports", second),
                f"{port} is already used by ports.{first} on {combined[0][1].name}, which is both a db host and a "
                f"proxy: for a new cluster set ports.{first}: {_unused_port(inventory, port)}, for an installed "
                f"one change ports.{second}",
            )


def _unused_port(inventory: Inventory, above: int) -> int:
    used = set(inventory.ports.model_dump().values())
    candidates: list[int] = [*range(above, 65536), *range(1024, above)]
    return next(port for port in candidates if port not in used)


def _port_keys_by_host_group(inventory: Inventory) -> tuple[tuple[tuple[Host, ...], tuple[str, ...]], ...]:
    repository_host, server = inventory.repository_host, inventory.monitoring_host
    monitored = inventory.monitoring is not None
    return (
        (inventory.db, DB_PORTS),
        (inventory.db if inventory.consensus == "etcd" else (), ETCD_PORTS),
        (inventory.proxies, PROXY_PORTS),
        ((repository_host,) if repository_host else (), ("backup",)),
        (inventory.db if inventory.backs_up_from_replica else (), ("backup_replica",)),
        (inventory.hosts if monitored else (), ("host_metrics",)),
        (inventory.db if monitored else (), ("postgresql_metrics",)),
        (inventory.proxies if monitored else (), ("pgbouncer_metrics",)),
        ((server,) if server else (), MONITORING_SERVER_PORTS),
    )


def _check_ports_differ(first: str, second: str, where: str, inventory: Inventory) -> Iterator[Violation]:
    if (port := getattr(inventory.ports, second)) == getattr(inventory.ports, first):
        yield ("ports", second), f"{port} is already used by ports.{first} on {where}"


ALL_RULES.extend(
    ([("ports", first), ("ports", second)], partial(_check_ports_differ, first, second, where))
    for keys, where in ((DB_PORTS, "the db hosts"), (PROXY_PORTS, "the proxies"))
    for first, second in combinations(keys, 2)
)


@rule("ports.backup", "ports.primary", "ports.replicas", "ports.stats", "ports.pgbouncer")
def check_backup_port_conflict(inventory: Inventory) -> Iterator[Violation]:
    """The backup port must be unique only if a proxy holds a repository; otherwise it is not used."""
    port = inventory.ports.backup
    same = [key for key in PROXY_PORTS if getattr(inventory.ports, key) == port]
    if inventory.repository_host and same:
        yield ("ports", "backup"), f"{port} is already used by ports.{same[0]} on a proxy"


@rule("ports", "backup")
def check_backup_replica_port_conflict(inventory: Inventory) -> Iterator[Violation]:
    port = inventory.ports.backup_replica
    same = [key for key, other in inventory.ports if other == port and key != "backup_replica"]
    if inventory.backs_up_from_replica and same:
        yield ("ports", "backup_replica"), f"{port} is already used by ports.{same[0]}"


@rule("ports", "monitoring.server")
def check_metrics_port_conflicts(inventory: Inventory) -> Iterator[Violation]:
    """With monitoring, each of its ports must differ from all other ports on the same hosts."""
    if inventory.monitoring is None:
        return
    repository_host, server = inventory.repository_host, inventory.monitoring_host
    on_proxies = (
        *PROXY_PORTS,
        *(("backup",) if repository_host else ()),
        *PROXY_METRICS,
        *(MONITORING_SERVER_PORTS if server else ()),
    )
    reported = set[str]()
    for keys, where in (((*DB_PORTS, *DB_METRICS), "the db hosts"), (on_proxies, "a proxy")):
        for first, second in combinations(keys, 2):
            port = getattr(inventory.ports, second)
            if second in METRICS_PORTS and second not in reported and port == getattr(inventory.ports, first):
                reported.add(second)
                yield ("ports", second), f"{port} is already used by ports.{first} on {where}"


@rule("ports", "consensus")
def check_etcd_port_conflicts(inventory: Inventory) -> Iterator[Violation]:
    if inventory.consensus != "etcd":
        return
    ports = dict(inventory.ports)
    del ports["backup_replica"]  # it has a rule of its own, and is usually unused
    combined = any(inventory.is_proxy(host.name) for host in inventory.db)
    others = [*ports] if combined else [*DB_PORTS, *DB_METRICS, *ETCD_PORTS]
    for key in ETCD_PORTS:
        others.remove(key)
        if same := [other for other in others if ports[other] == ports[key]]:
            yield ("ports", key), f"{ports[key]} is already used by ports.{same[0]} on the db hosts"


@rule("ssh.port")
def check_ssh_port_conflicts(inventory: Inventory) -> Iterator[Violation]:
    """The firewall must never filter an SSH port, even if SSH uses an address other than the host's own."""
    for hosts, keys in _port_keys_by_host_group(inventory):
        for key in keys:
            port = getattr(inventory.ports, key)
            taken = [host for host in hosts if (inventory.ssh_settings_for(host).port or SSH_PORT) == port]
            if direct := [host.name for host in taken if host.ssh.host in (None, host.address)]:
                yield ("ports", key), f"{port} is also the SSH port of {', '.join(direct)}"
            elif taken and inventory.prepare.firewall == "managed":
                yield (
                    ("ports", key),
                    f"{port} is also the SSH port of {', '.join(map(str, taken))}, which prepare.firewall: managed "
                    "would block: use another port",
                )


@rule("pgbouncer.processes", "ports", "ssh.port")
def check_process_metrics_ports(inventory: Inventory) -> Iterator[Violation]:
    """The exporters of the further processes use the ports after `ports.pgbouncer_metrics`."""
    if inventory.monitoring is None:
        return
    users = {port: f"ports.{key}" for key, port in inventory.ports}
    users |= {inventory.ssh_settings_for(host).port or SSH_PORT: "SSH" for host in inventory.proxies}
    for process in pooler_processes(inventory.pgbouncer.processes)[1:]:
        port = process.metrics_port(inventory.ports.pgbouncer_metrics)
        needs = f"PgBouncer process {process.number} needs port {port} for its metrics"
        if port in users:
            yield ("ports", "pgbouncer_metrics"), f"{needs}, which is already used by {users[port]}"
        elif port > 65535:
            yield ("ports", "pgbouncer_metrics"), f"{needs}, which is out of range"
