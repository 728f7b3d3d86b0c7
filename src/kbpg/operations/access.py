"""Explain a login on each port, from the same records that the configuration files are made of."""

from dataclasses import dataclass, replace
from ipaddress import ip_address

from kbpg.engine.transport.trust import TlsState
from kbpg.inventory import access_rules
from kbpg.inventory.hba import REJECT, SCRAM, Connection, HbaRecord, first_match
from kbpg.inventory.hosts import Host
from kbpg.inventory.model import Inventory
from kbpg.steps.resources.firewall import port_rules


@dataclass(frozen=True)
class Decision:
    """`method` is None if the login is rejected. `rule` is an inventory key, `built-in` or `none`."""

    method: str | None
    rule: str
    reason: str


@dataclass(frozen=True)
class RouteDecision:
    route: str
    port: int
    hosts: tuple[str, ...]
    decision: Decision


def explain(inventory: Inventory, role: str, database: str, address: str) -> list[RouteDecision]:
    """Return the decisions for a client that uses TLS where it is offered. Hosts that agree share one."""
    login = Connection(role, database, address, True, access_rules.groups_of(inventory, role))
    ports = inventory.ports
    found = dict[tuple[str, int, Decision], list[str]]()
    for route, port, hosts, decide in (
        ("pooled", ports.pgbouncer, inventory.proxies, _through_pgbouncer),
        ("direct", ports.primary, inventory.proxies, _through_haproxy),
        ("read-only", ports.replicas, inventory.proxies, _through_haproxy),
        ("db hosts", ports.postgresql, inventory.db, _to_node),
    ):
        for host in hosts:
            decision = _barred(inventory, host, port, login) or decide(inventory, host, login)
            found.setdefault((route, port, decision), []).append(host.name)
    return [RouteDecision(route, port, tuple(names), each) for (route, port, each), names in found.items()]


def accepts_password_on_proxy(inventory: Inventory, proxy: str, port: int, role: str, database: str) -> bool:
    """Return whether a client on the proxy itself, such as kbpg, needs only the role's password."""
    host = inventory.host(proxy)
    login = Connection(role, database, host.address, True, access_rules.groups_of(inventory, role))
    if port == inventory.ports.pgbouncer:
        return _through_pgbouncer(inventory, host, login).method == SCRAM
    record = _server_record(inventory, login)
    return record is not None and (record.method, record.options) == (SCRAM, "")


def _barred(inventory: Inventory, host: Host, port: int, login: Connection) -> Decision | None:
    client = ip_address(login.address)
    if inventory.prepare.firewall == "managed" and not client.is_loopback:
        sources = next(rule.sources for rule in port_rules(inventory, host) if rule.port == port)
        if sources is not None and not any(client in network for network in sources):
            return Decision(None, "prepare.firewall", "the firewall does not admit this address")
    if any(role.name == login.role and not role.login for role in inventory.roles):
        return Decision(None, f"roles[{login.role}].login", "it is a group role")
    return None


def _to_node(inventory: Inventory, host: Host, login: Connection) -> Decision:
    record = _server_record(inventory, login)
    if record and access_rules.is_for_pooler(record):
        return Decision(None, record.origin, "only PgBouncer can enforce this rule")
    return _decision(record, "pg_hba.conf")


def _through_haproxy(inventory: Inventory, proxy: Host, login: Connection) -> Decision:
    return _generalize(_to_node(inventory, proxy, replace(login, address=proxy.address)), proxy)


def _through_pgbouncer(inventory: Inventory, proxy: Host, login: Connection) -> Decision:
    if login.role == inventory.cluster.superuser and not inventory.pgbouncer.superuser_access:
        return Decision(None, "pgbouncer.superuser_access", "the superuser may not use PgBouncer")
    if any(role.name == login.role and role.replication for role in inventory.roles):
        return Decision(None, f"roles[{login.role}].replication", "PgBouncer serves no replication roles")
    client = _decision(first_match(access_rules.pgbouncer_records(inventory), login), "PgBouncer")
    database = access_rules.pooled_databases(inventory).get(login.database, login.database)
    onward = replace(login, database=database, address=proxy.address, tls=inventory.tls.mode == "require")
    server = _server_record(inventory, onward)
    if not client.method or access_rules.admits_pooler(server):
        return client
    found = _generalize(_decision(server, "pg_hba.conf"), proxy)
    return (
        Decision(None, found.rule, f"PgBouncer cannot log in under {found.reason}") if found.method else found
    )


def _server_record(inventory: Inventory, login: Connection) -> HbaRecord | None:
    return first_match(
        access_rules.pg_hba_records(inventory, TlsState(inventory.tls.mode).hba_record_type), login
    )


def _decision(record: HbaRecord | None, place: str) -> Decision:
    if record is None:
        return Decision(None, "none", f"{place}: no line matches")
    return Decision(None if record.method == REJECT else record.method, record.origin, f"{place}: {record}")


def _generalize(decision: Decision, proxy: Host) -> Decision:
    return replace(decision, reason=decision.reason.replace(f" {proxy.address}/32 ", " PROXY "))
