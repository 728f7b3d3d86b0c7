"""Health checks for what the layout of the hosts implies, and for the virtual IP address."""

import shlex
from collections.abc import Iterable

from kbpg.engine.model import CLUSTER
from kbpg.engine.transport.host import format_ssh_command
from kbpg.health.check import CONTAINER_FAULT, Check, Observation
from kbpg.health.checks.containers import observe_container_drift
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.hosts import ProxyHost
from kbpg.services.layout import KEEPALIVED
from kbpg.services.virtual_ip import (
    AddressesFact,
    Machine,
    ReachableFact,
    client_errors,
    foreign_holder,
    holders,
)


def check_single_db_host(snapshot: Snapshot) -> Iterable[Observation]:
    if not snapshot.inventory.has_failover:
        which = " that can be the primary" if len(snapshot.inventory.db) > 1 else ""
        yield Observation(CLUSTER, f"{snapshot.inventory.first_db.name} is the only db host{which}")


def check_backups_on_another_host(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the only db host if it also holds the only repository."""
    inventory = snapshot.inventory
    name = snapshot.inventory.first_db.name
    repositories = inventory.backup.repositories if inventory.backup else ()
    if not inventory.has_failover and len(repositories) == 1 and inventory.is_repository_host(name):
        yield Observation(name, "the only repository is on the only db host")


def check_keepalived(snapshot: Snapshot) -> Iterable[Observation]:
    return observe_container_drift(snapshot, "04", KEEPALIVED)


def check_virtual_ip(snapshot: Snapshot) -> Iterable[Observation]:
    """Report unless exactly one proxy has the address, and the hosts can use it as clients do."""
    context = snapshot.context
    address = snapshot.inventory.cluster.virtual_ip
    if address is None:
        return
    found = holders(context, snapshot.facts)
    proxies = tuple(context.proxy_names)
    fact = ReachableFact(address, snapshot.inventory.ports.pgbouncer)
    results = {name: snapshot.facts.get_or_none(fact, name) for name in context.host_names}
    failing = [name for name, reachable in results.items() if reachable is False]
    if len(found) > 1:
        remedy = "allow VRRP (IP protocol 112) between the proxies, then: {kbpg} step 04"
        yield Observation(CLUSTER, f"{address} is on {' and '.join(found)}", remedy=remedy, about=proxies)
    elif other := foreign_holder(context, snapshot.facts):
        yield _describe_foreign_holder(snapshot, found[0], other)
    elif not found and (
        not any(results.values()) or not any(snapshot.query_error(AddressesFact(), name) for name in proxies)
    ):
        yield Observation(CLUSTER, f"no responding proxy has {address}", about=proxies)
    elif found and failing:
        remedy = "check that the network delivers packets for this address: docs/virtual-ip.md"
        seen = f"{found[0]} has {address}, but {', '.join(failing)} cannot connect to it"
        yield Observation(CLUSTER, seen, remedy=remedy, about=(*found, *failing))
    elif found and not snapshot.query_error(snapshot.ask.views.pooled, found[0]):
        # Only if the same query works on the proxy's own address: other checks report why it does not
        errors = {name: why for name, why in client_errors(context, snapshot.facts).items() if results[name]}
        if errors:
            yield Observation(
                CLUSTER,
                f"queries work on {found[0]}, but not through {address}: another machine may receive them",
                tuple(f"from {name}: {why}" for name, why in errors.items()),
                "{kbpg} apply-all, then {kbpg} diagnose, which names any other machine that has the address",
                about=(*found, *errors),
            )


def _describe_foreign_holder(snapshot: Snapshot, proxy: str, other: Machine) -> Observation:
    """The remedy stops only a keepalived that has this proxy as its peer, so not that of another cluster."""
    inventory = snapshot.inventory
    address = inventory.cluster.virtual_ip
    host = inventory.host(proxy)
    shared_ssh = inventory.ssh_settings_for(ProxyHost(name=proxy, address=host.address))
    config = f"{snapshot.paths.keepalived_dir}/keepalived.conf"
    is_ours = shlex.join(["grep", "-wF", host.address, config])
    stop = f"{is_ours} && docker stop {KEEPALIVED} && docker rm {KEEPALIVED}"
    return Observation(
        CLUSTER,
        f"{address} is on {proxy}, and also on {other}",
        (
            "the remedy is for a proxy that was removed from this cluster",
            "on any other machine, remove the address by hand; or change cluster.virtual_ip",
        ),
        format_ssh_command(other.address, other.address, shared_ssh, stop)
        if other.address
        else f"on the machine with the MAC address {other.mac}: {stop}",
        about=(proxy,),
    )


CHECKS = (
    Check(
        "no-failover",
        "the cluster has no failover",
        Severity.NOTICE,
        "a restart or the loss of this host is an outage, and its latest commits may be nowhere else",
        "add two db hosts to the inventory (docs/layouts.md), then: {kbpg} apply-all",
        check_single_db_host,
        explained_by=(),
    ),
    Check(
        "backup-same-host",
        "the backups would be lost with the data",
        Severity.NOTICE,
        "they can undo a mistake, but not the loss of this host or its disk",
        "add a repository of type s3 or sftp under backup.repositories, then: {kbpg} apply-all",
        check_backups_on_another_host,
        explained_by=(),
    ),
    Check(
        "keepalived-down",
        "keepalived is not running as configured",
        Severity.WARNING,
        "this proxy cannot take over the virtual IP address",
        "{kbpg} step 04 --host {host}",
        check_keepalived,
        part=KEEPALIVED,
    ),
    Check(
        "virtual-ip",
        "the virtual IP address does not work",
        Severity.CRITICAL,
        "clients that connect to this address get errors or timeouts",
        "{kbpg} step 04",
        check_virtual_ip,
        explained_by=CONTAINER_FAULT,
    ),
)
