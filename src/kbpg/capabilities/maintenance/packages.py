"""Upgrade the packages of one host while the others keep serving."""

from collections.abc import Iterable

from kbpg.common.errors import HostError
from kbpg.common.parallel import parallel_map
from kbpg.engine.lock import HostLocks
from kbpg.engine.model import Impact, Interruption, Runtime
from kbpg.operations import package_setup
from kbpg.operations.package_setup import may_interrupt_services, pending_packages
from kbpg.operations.reboot import interruption_by_reboots
from kbpg.services.machine import read_system_info
from kbpg.steps.resources import system
from kbpg.steps.resources.rolling import OneNodeAtATime


def find_upgradable_hosts(runtime: Runtime) -> list[str]:
    """Update the package lists of all hosts, and return those that have upgrades.

    Raises `HostError`, also if a package's setup has failed on one host: it would probably fail on the others too.
    """

    def has_upgrades(name: str) -> bool:
        found = read_system_info(runtime.for_place(name))
        if found and not found.is_debian_based:
            raise HostError(name, "has no apt", hint="remove packages from maintenance.tasks")
        package_setup.require_finished_setup(runtime.for_place(name))
        system.update_package_lists(runtime.for_place(name))
        return bool(pending_packages(runtime.hosts[name]))

    names = runtime.context.host_names
    return [name for name, is_due in zip(names, parallel_map(has_upgrades, names), strict=True) if is_due]


def interruption_by_upgrades(runtime: Runtime, names: Iterable[str]) -> Interruption:
    disrupted = [name for name in names if may_interrupt_services(pending_packages(runtime.hosts[name]))]
    return interruption_by_reboots(runtime, disrupted)


def upgrade_host(runtime: Runtime, locks: HostLocks) -> list[str]:
    """Return the upgraded packages. If they may stop a primary, it is switched over first. Raises `KbpgError`."""
    name = runtime.place
    packages = pending_packages(runtime.host)
    may_stop_node = name in runtime.context.db_names and may_interrupt_services(packages)
    rollout = OneNodeAtATime(runtime.context)
    if may_stop_node:
        rollout.before_change(runtime, Impact.RESTART)
        with locks.yielding():
            rollout.after_change(runtime, Impact.RESTART)  # a former primary must have rejoined
    runtime.report(f"{name}: upgrading {', '.join(packages)}")
    with locks.yielding():
        package_setup.install_upgrades(runtime)
        if may_stop_node:
            rollout.after_change(runtime, Impact.RESTART)
    if remaining := pending_packages(runtime.host):
        raise HostError(name, f"apt did not upgrade {', '.join(remaining)}")
    return packages
