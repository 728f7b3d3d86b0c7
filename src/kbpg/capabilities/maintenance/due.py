"""What the next window would do, and what clients would notice. Nothing here changes a host."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime

from kbpg.capabilities.maintenance.host_updates import reboot_reason
from kbpg.common.errors import HostError
from kbpg.credentials.renewal import due_certificates
from kbpg.engine.model import CLUSTER, Runtime
from kbpg.inventory.maintenance import Task
from kbpg.inventory.model import Inventory
from kbpg.operations.package_setup import may_interrupt_services, pending_packages, unfinished_packages

NO_IMPACT = "none"


@dataclass(frozen=True)
class DueWork:
    task: Task
    place: str
    detail: str
    impact: str


def find_due_work(runtime: Runtime, task: Task) -> list[DueWork]:
    try:
        return list(_FINDERS[task](runtime))
    except HostError as error:
        return [DueWork(task, error.host, f"could not be checked: {error.reason}", "unknown")]


def _restart_impact(inventory: Inventory, *hosts: str) -> str:
    has_voter = any(name in inventory.topology.voters for name in hosts)
    has_proxy = any(map(inventory.is_proxy, hosts))
    if (has_voter and not inventory.has_failover) or (has_proxy and len(inventory.proxies) == 1):
        return "an outage during the restart"
    effects = []
    if has_voter:
        effects.append("a primary is switched over first, while pooled clients wait")
    if any(map(inventory.is_db, hosts)):
        effects.append("direct and read-only sessions of a restarted node reconnect")
    if has_proxy:
        effects.append("clients of a restarted proxy reconnect")
    return "; ".join(effects)


def _due_certificates(runtime: Runtime) -> Iterator[DueWork]:
    for name, certificate in due_certificates(runtime.context.pki, datetime.now(UTC)).items():
        yield DueWork(
            "certificates", name, f"expires on {certificate.not_valid_after_utc:%Y-%m-%d}", NO_IMPACT
        )


def _due_images(runtime: Runtime) -> Iterator[DueWork]:
    impact = _restart_impact(runtime.context.inventory, *runtime.context.host_names)
    yield DueWork("images", CLUSTER, "rebuilt in each window, and rolled out if a package is newer", impact)


def _due_packages(runtime: Runtime) -> Iterator[DueWork]:
    for name, host in runtime.hosts.items():
        if unfinished := unfinished_packages(host):
            yield DueWork(
                "packages", name, f"the setup of {', '.join(unfinished)} has not finished", "unknown"
            )
        elif packages := pending_packages(host):
            may_restart = may_interrupt_services(packages)
            impact = _restart_impact(runtime.context.inventory, name) if may_restart else NO_IMPACT
            yield DueWork("packages", name, ", ".join(packages), impact)


def _due_reboots(runtime: Runtime) -> Iterator[DueWork]:
    for name, host in runtime.hosts.items():
        if reason := reboot_reason(host):
            yield DueWork("reboots", name, reason, _restart_impact(runtime.context.inventory, name))


_FINDERS: Mapping[Task, Callable[[Runtime], Iterator[DueWork]]] = {
    "certificates": _due_certificates,
    "images": _due_images,
    "packages": _due_packages,
    "reboots": _due_reboots,
}
