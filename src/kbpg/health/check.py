"""Health check definitions: a pure function from a snapshot to observations, and the defaults for its findings."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace

from kbpg.cluster.assessment.problem import ProblemKind
from kbpg.cluster.assessment.rules import NOT_STREAMING
from kbpg.engine.facts import UNEXPECTED_RESPONSE, NotKnown
from kbpg.engine.model import Impact
from kbpg.health.finding import Action, Finding, Repair, Severity
from kbpg.health.snapshot import Snapshot

HOST_FAULT = ("host-unreachable", "ssh-refused", "host-empty", "docker-down", "volume-unmounted")
"""Findings that explain any other finding on the same host."""
CONTAINER_FAULT = (
    *HOST_FAULT,
    "image-missing",
    "container-missing",
    "container-stopped",
    "container-restarting",
    "port-taken",
    "nofile-low",
    "address-missing",
    "raft-log-damaged",
    "certificate-expires",
)
"""Findings that explain why a service on the host is not responding."""
REPLICA_HOST_FAULT = (
    *CONTAINER_FAULT,
    "site-fenced",
    "patroni-silent",
    "data-permissions",
    "data-foreign",
    "data-unreadable",
    "data-shared",
)
"""Findings that explain why a node is not even trying to stream."""
NODE_FAULT = (
    *REPLICA_HOST_FAULT,
    "identity-differs",
    "raft-password",
    *NOT_STREAMING.findings,
    "postgres-down",
    "node-stalled",
)
"""Findings that explain why a db host is not working."""
UNFINISHED_OPERATION = ("raft-rebuild-unfinished", "cluster-unmanaged")
"""Findings that explain widespread differences from the inventory."""
NO_SINGLE_PRIMARY = (
    "site-switchover-unfinished",
    "site-source-lost",
    "raft-rebuild-unfinished",
    "raft-no-quorum",
    "etcd-no-quorum",
    "external-etcd-unusable",
    "consensus-lost",
    "no-leader",
    "two-leaders",
)
"""Findings that explain why clients cannot reach a primary."""
NO_PRIMARY_REMEDY = "depends on the nodes' data; see docs/emergencies.md#no-primary"
PRIMARY_BLOCKED = ("primary-stalled", "lock-queue", "connections-full")
"""Findings on the primary that, when critical, explain why queries through the proxies fail."""
POOLED_LOGIN_FAULT = (
    "pgbouncer-target",
    "pgbouncer-auth-query",
    "database-missing",
    "role-missing",
    "role-password",
)
"""Findings that explain why an application cannot log in through PgBouncer although the services are running."""


@dataclass(frozen=True)
class Observation:
    """One problem that a check observed. Empty fields default to the check's values.

    `about` lists the hosts whose failure would explain it (default: `host`). `subject` distinguishes several
    observations on one host, and `part` is the affected container.
    """

    host: str
    seen: str
    evidence: tuple[str, ...] = ()
    remedy: str = ""
    why: str = ""
    repair: Repair | None = None
    severity: Severity | None = None
    about: tuple[str, ...] = ()
    subject: str = ""
    part: str = ""


RESTART_RISK = (
    "services on this host are restarted; a primary is switched over first, so its clients reconnect"
)
"""The risk of a step that would restart a service, whichever finding it is applied for."""

CheckFunction = Callable[[Snapshot], Iterable[Observation]]


def observe_problems(*kinds: ProblemKind) -> CheckFunction:
    return lambda snapshot: [
        Observation(each.host, str(each), subject=each.peer) for each in snapshot.health.of_kind(*kinds)
    ]


@dataclass(frozen=True)
class Check:
    """An entry in the catalog of health checks.

    `remedy` is a template: `{kbpg}` is the kbpg command with its inventory option, `{host}` the finding's host.
    `explained_by` lists the ids of findings that count as its cause when both occur. `part` is the affected
    container: a fault in another container on the same host does not explain it.
    """

    id: str
    title: str
    severity: Severity
    why: str
    remedy: str
    examine: CheckFunction = field(repr=False)
    explained_by: tuple[str, ...] = HOST_FAULT
    part: str = ""

    def collect_findings(self, snapshot: Snapshot) -> list[Finding]:
        """Run the check. Unexpected input produces a `check-failed` finding instead of an exception."""
        found: list[Finding] = []
        try:
            found += (self.build_finding(snapshot, seen) for seen in self.examine(snapshot))
        except NotKnown:
            # Other checks report what could not be read; `run_checks` does not count this one as passed
            pass
        except UNEXPECTED_RESPONSE as error:
            found.append(self._check_failed_finding(error))
        return found

    def build_finding(self, snapshot: Snapshot, seen: Observation) -> Finding:
        remedy = seen.remedy or self.remedy.replace("{host}", seen.host)
        return Finding(
            id=self.id,
            severity=self.severity if seen.severity is None else seen.severity,
            host=seen.host,
            title=self.title,
            seen=str(seen.seen) or self.title,
            why=seen.why or self.why,
            remedy=remedy.replace("{kbpg}", snapshot.kbpg_command),
            # Hosts can return anything; converting it here makes an error count as this check's failure
            evidence=tuple(map(str, seen.evidence)),
            repair=_with_restart_risk(seen.repair, snapshot),
            about=seen.about or (seen.host,),
            part=seen.part or self.part,
            subject=seen.subject or seen.part,
        )

    def _check_failed_finding(self, error: Exception) -> Finding:
        return Finding(
            id="check-failed",
            severity=Severity.WARNING,
            host="cluster",
            title="a health check could not be run",
            seen=f"check `{self.id}` received an unexpected response: {type(error).__name__}: {error}",
            why="the result of this check is unknown",
            remedy="kbpg diagnose --json, then report a bug with its output",
            subject=self.id,
        )


def _with_restart_risk(repair: Repair | None, snapshot: Snapshot) -> Repair | None:
    """Add the restart risk if the repair's step would restart a service: a step is always applied in full."""
    if repair is None or repair.action is not Action.APPLY_STEP:
        return repair
    if snapshot.step_impact(int(repair.parameters["step"]), repair.host) < Impact.RESTART:
        return repair
    return replace(repair, risk=RESTART_RISK if repair.risk == "none" else f"{repair.risk}; {RESTART_RISK}")
