"""The resource that runs all preflight checks of one host. It changes nothing."""

from collections.abc import Callable, Iterable

from kbpg.cluster.outage.reader import outage_facts
from kbpg.common.errors import PreflightFailed
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, FactStore, NotKnown
from kbpg.engine.model import Change, Requirement, Runtime
from kbpg.inventory.hosts import Host
from kbpg.services.connectivity import ConnectivityFact, FirewallNameFact
from kbpg.services.data_directory import cluster_record_fact
from kbpg.services.machine import ClockFact, DiskFact, HardwareFact, SystemFact
from kbpg.services.volumes import MissingVolumesFact
from kbpg.steps.resources.adoption import AdoptionCheck
from kbpg.steps.resources.files import DirectoryFact
from kbpg.steps.resources.firewall import RulesFact
from kbpg.steps.resources.preflight.data import (
    check_data_directory,
    check_immutable_settings,
    check_majority_has_data,
    check_no_hidden_cluster,
    check_system_identifiers,
)
from kbpg.steps.resources.preflight.hardware import (
    check_disks,
    check_memory,
    check_mount_directories,
    check_volumes_mounted,
)
from kbpg.steps.resources.preflight.network import (
    check_blocked_ports,
    check_connectivity,
    check_firewall,
    check_host_address,
    check_ports_free,
    ports_fact,
)
from kbpg.steps.resources.preflight.subject import HostRequirements, PreflightProblem, PreflightSubject
from kbpg.steps.resources.preflight.system import (
    check_architecture,
    check_clock_skew,
    check_docker,
    check_open_files_limit,
    check_operating_system,
    check_time_service,
)

_HOST_CHECKS = {
    "system": check_operating_system,
    "architecture": check_architecture,
    "docker": check_docker,
    "time service": check_time_service,
    "firewall": check_firewall,
    "clock": check_clock_skew,
    "memory": check_memory,
    "volumes": check_volumes_mounted,
    "disk": check_disks,
    "mounts": check_mount_directories,
    "address": check_host_address,
    "ports": check_ports_free,
    "connectivity": check_connectivity,
    "open files": check_open_files_limit,
}
_DB_HOST_CHECKS = {
    "data": check_data_directory,
    "identity": check_system_identifiers,
    "survivors": check_majority_has_data,
    "new cluster": check_no_hidden_cluster,
    "fixed settings": check_immutable_settings,
}


class Preflight(Requirement):
    id = "preflight"

    def __init__(
        self, context: Context, host: Host, needs: HostRequirements, *, adopting: bool = False
    ) -> None:
        self._adopting = adopting
        self._context = context
        self._host = host
        self._needs = needs
        self._checks = _HOST_CHECKS | (_DB_HOST_CHECKS if context.inventory.is_db(host.name) else {})

    def _build_subject(self, facts: Facts) -> PreflightSubject:
        return PreflightSubject(
            self._context.inventory, self._host, self._needs, facts, self._context, self._adopting
        )

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        """Gather this host's facts, and those of the other hosts that must agree with them."""
        inventory = context.inventory
        own: list[Fact[object]] = [HardwareFact(), *self._needs.containers_facts, ports_fact(self._needs)]
        own += [DiskFact(path) for path in self._needs.directories]
        own += [DirectoryFact(path) for path in self._needs.mounts]
        own += [RulesFact(), FirewallNameFact(), MissingVolumesFact(self._needs.paths)]
        yield from ((place, fact) for fact in own)
        for host in inventory.hosts:
            yield host.name, SystemFact()
            yield host.name, ConnectivityFact.for_source_host(inventory, host)
            yield host.name, ClockFact(inventory.prepare.max_clock_skew)
        yield from ((host.name, cluster_record_fact(inventory)) for host in inventory.db)
        if self._host.role != "db":
            return
        yield from ((name, fact) for name, facts in outage_facts(context).items() for fact in facts)
        if self._adopting:
            adoption_facts = AdoptionCheck(context, Facts(FactStore(), "")).required_facts()
            yield from ((host.name, fact) for host in inventory.db for fact in adoption_facts)

    def _run_checks(self, facts: Facts) -> dict[str, PreflightProblem | None]:
        subject = self._build_subject(facts)
        if silence := facts.get_error(SystemFact(), self._host.name):
            # Report an unresponsive host once, not once per check.
            return {"host": PreflightProblem(f"could not be checked: {silence.reason}", "see `kbpg status`")}
        return {name: _run_check(check, subject) for name, check in self._checks.items()}

    def problem(self, facts: Facts) -> list[str]:
        lines = []
        for name, problem in self._run_checks(facts).items():
            if problem:
                lines.append(f"{name}: {problem.text}")
                lines += [f"  {line}" for line in problem.detail]
                lines.append(f"  hint: {problem.hint}")
        return lines

    def plan_notes(self, facts: Facts) -> list[str]:
        """Return the blocked ports of an installed cluster."""
        problem = check_blocked_ports(self._build_subject(facts))
        return [f"{problem.text}: {'; '.join(problem.detail)}", problem.hint] if problem else []

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Only the administrator can fix these problems. Raises `PreflightFailed`."""
        raise PreflightFailed(
            f"{runtime.place} failed the preflight checks", detail=self.problem(runtime.facts)
        )


def _run_check(
    check: Callable[[PreflightSubject], PreflightProblem | None], subject: PreflightSubject
) -> PreflightProblem | None:
    try:
        return check(subject)
    except NotKnown as silence:
        return PreflightProblem(
            f"could not be checked: {silence.reason}", "check the host, then run kbpg again"
        )
