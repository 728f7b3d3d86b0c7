"""Health checks for etcd, and for the log, migration or loss of any consensus store."""

from collections.abc import Iterable
from datetime import UTC, datetime

from kbpg.cluster.assessment import rules
from kbpg.cluster.outage.verdict import decide
from kbpg.credentials.certificate_store import WARN_BEFORE
from kbpg.engine.model import CLUSTER
from kbpg.health.check import HOST_FAULT, NO_PRIMARY_REMEDY, Check, Observation, observe_problems
from kbpg.health.checks import raft
from kbpg.health.finding import Action, Repair, Severity, step_repair
from kbpg.health.snapshot import Snapshot
from kbpg.services.consensus import consensus_store
from kbpg.services.consensus_record import describe_migration, find_record, is_migration_due
from kbpg.services.etcd import NO_SPACE_ALARM
from kbpg.services.layout import ETCD
from kbpg.services.store_loss import StoreInspector
from kbpg.steps.resources.etcd import EtcdContainer

MEMBER_FAULT = (*HOST_FAULT, "etcd-down", "certificate-expires")


def check_migration(snapshot: Snapshot) -> Iterable[Observation]:
    if is_migration_due(snapshot.context, snapshot.facts):
        yield Observation(
            CLUSTER, describe_migration(snapshot.context, find_record(snapshot.context, snapshot.facts))
        )


def check_store_lost(snapshot: Snapshot) -> Iterable[Observation]:
    if loss := StoreInspector(snapshot.context).find_loss(snapshot.facts):
        yield Observation(CLUSTER, str(loss), remedy=decide(snapshot.outage).advice("{kbpg}"))


def check_members_running(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the hosts whose member is not responding, or differs from the inventory."""
    drifted = {found.placed.place: found.lines for _, found in snapshot.drifted_resources(EtcdContainer)}
    for host in snapshot.connected_voters:
        error = snapshot.query_error(snapshot.ask.member, host)
        lines = drifted.get(host, ())
        will = f"start {ETCD} on {host} as configured, and add it to the other members if necessary"
        repair = step_repair("02", host, will) if lines else None
        if error or lines:
            remedy = "" if lines else f"{{kbpg}} logs --host {host} {ETCD}"
            seen = error or f"the container {ETCD} is not in the expected state: {lines[0]}"
            if error and (fault := consensus_store(snapshot.context).find_disk_fault(snapshot.facts, host)):
                remedy = "free up space on that file system, or repair it; etcd then starts by itself"
                yield Observation(host, f"{seen}; {fault}", lines, remedy)
                continue
            yield Observation(
                host, seen, lines, remedy, repair=repair, severity=None if error else Severity.WARNING
            )


def check_alarms(snapshot: Snapshot) -> Iterable[Observation]:
    will = "compact etcd's history, defragment one member at a time, and clear the alarm if the keys fit"
    risk = "earlier revisions of all keys are discarded; each member pauses while it is defragmented"
    for problem in snapshot.health.of_kind(rules.STORE_ALARM):
        is_only_full = snapshot.health.state.store.alarms == [NO_SPACE_ALARM]
        repair = Repair(Action.RECLAIM_ETCD_SPACE, CLUSTER, will, risk) if is_only_full else None
        yield Observation(problem.host, str(problem), repair=repair)


def check_external_access(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the db hosts that can use no endpoint, or the cluster if that is true of all."""
    views = snapshot.health.state.store.responding_members
    hosts = snapshot.connected_voters
    failing = {host: view.endpoint_errors for host, view in views.items() if not view.has_quorum}
    failing |= {host: [error] for host in hosts if (error := snapshot.query_error(snapshot.ask.member, host))}
    if failing and len(failing) == len(hosts):
        errors = dict.fromkeys(error for each in failing.values() for error in each)
        yield Observation(CLUSTER, "no db host can read and write Patroni's keys", tuple(errors))
        return
    for host, lines in failing.items():
        yield Observation(host, "cannot read and write Patroni's keys", tuple(lines))


def check_external_endpoints(snapshot: Snapshot) -> Iterable[Observation]:
    errors: dict[str, list[str]] = {}
    for host, view in snapshot.health.state.store.responding_members.items():
        for endpoint, error in view.endpoints.items():
            if error and view.has_quorum:
                errors.setdefault(endpoint, []).append(f"{host}: {error}")
    for endpoint, lines in errors.items():
        yield Observation(CLUSTER, f"the endpoint {endpoint} cannot be used", tuple(lines), subject=endpoint)


def check_external_certificates(snapshot: Snapshot) -> Iterable[Observation]:
    found = snapshot.context.etcd_certificates
    for path, end in found.expiry if found else ():
        if snapshot.taken is not None and end - datetime.fromtimestamp(snapshot.taken, UTC) < WARN_BEFORE:
            yield Observation(
                CLUSTER, f"{path} is valid only until {end:%Y-%m-%d %H:%M} UTC", subject=path.name
            )


MIGRATION_CHECKS = (
    Check(
        "consensus-migration",
        "the migration of the consensus store is due or unfinished",
        Severity.WARNING,
        "until it has finished, kbpg refuses most other changes",
        "{kbpg} apply-all",
        check_migration,
        explained_by=(),
    ),
    Check(
        "consensus-lost",
        "the consensus store has lost its data",
        Severity.CRITICAL,
        "there is no record of which nodes have every commit, so none is promoted until kbpg has compared them",
        "{kbpg} apply-all",
        check_store_lost,
        explained_by=("raft-rebuild-unfinished",),
    ),
)
LOG_CHECK = Check(
    "consensus-log-failing",
    "a member of the consensus store does not store the log",
    Severity.CRITICAL,
    "it is connected, but cannot be relied on for the quorum: if another member fails, there may be no failover",
    "free up space on its disk, or repair the disk; the member then catches up by itself. If the disk works: "
    "{kbpg} logs --host {host}",
    observe_problems(rules.MEMBER_NOT_STORING),
    explained_by=(*HOST_FAULT, "primary-stalled", "node-stalled", "raft-no-quorum", "etcd-no-quorum"),
)
CHECKS = (
    Check(
        "etcd-down",
        "etcd is not running as configured",
        Severity.CRITICAL,
        "a member that is down does not count toward the quorum",
        "{kbpg} step 02 --host {host}",
        check_members_running,
        explained_by=(*HOST_FAULT, "certificate-expires", "consensus-lost"),
        part=ETCD,
    ),
    Check(
        "etcd-no-quorum",
        "etcd has no quorum",
        Severity.CRITICAL,
        "there is no failover, and without failsafe_mode no primary, until a majority of the members is connected",
        NO_PRIMARY_REMEDY,
        raft.check_quorum,
        explained_by=(*HOST_FAULT, "consensus-lost"),
    ),
    Check(
        "etcd-unreachable",
        "an etcd member is unreachable from its peers",
        Severity.WARNING,
        "quorum may be lost if another member fails",
        "{kbpg} consensus status",
        raft.check_unreachable_members,
        explained_by=(*MEMBER_FAULT, "etcd-no-quorum"),
    ),
    Check(
        "etcd-ghost",
        "an etcd member is not in the inventory",
        Severity.WARNING,
        "a member that no longer exists still counts toward the majority, so the next node failure may lose quorum",
        "{kbpg} apply-all, or {kbpg} consensus remove-member ADDRESS:PORT",
        raft.check_members_not_in_inventory,
        explained_by=(),
    ),
    Check(
        "etcd-alarm",
        "etcd rejects writes",
        Severity.CRITICAL,
        "the primary keeps its lock, but no other node can take it, so there is no failover",
        "see docs/etcd.md#etcd-has-raised-an-alarm",
        check_alarms,
        explained_by=(),
    ),
)
EXTERNAL_CHECKS = (
    Check(
        "external-etcd-unusable",
        "the external etcd cannot be used",
        Severity.CRITICAL,
        "a node that cannot use it cannot be promoted, and stays the primary only with failsafe_mode",
        "{kbpg} consensus status; check etcd's quorum and alarms, the network, and the login in external_etcd",
        check_external_access,
    ),
    Check(
        "external-etcd-endpoint",
        "an endpoint of the external etcd cannot be used",
        Severity.WARNING,
        "etcd may lose its quorum if another member fails",
        "repair that member, or update external_etcd.endpoints and run {kbpg} apply-all",
        check_external_endpoints,
        explained_by=(),
    ),
    Check(
        "external-etcd-certificate",
        "a certificate for the external etcd expires soon, or has expired",
        Severity.WARNING,
        "once it has expired, Patroni cannot connect to etcd",
        "replace the file, then: {kbpg} apply-all",
        check_external_certificates,
        explained_by=(),
    ),
)
