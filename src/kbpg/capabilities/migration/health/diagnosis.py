"""Health checks for an upgrade or an import in progress."""

from collections.abc import Iterable

from kbpg.capabilities.cdc.slots import SlotsFact
from kbpg.capabilities.migration.services.progress import (
    ImportProgressFact,
    describe_import,
    describe_upgrade,
    import_problem,
    restarting_workers_fact,
    upgrade_problem,
)
from kbpg.capabilities.migration.services.protection import current_gaps, describe_assumption
from kbpg.capabilities.migration.services.state import (
    CUTTING_OVER,
    RUNNING,
    STANDBY,
    Upgrade,
    find_import,
    find_upgrade,
    observed_upgrade,
    open_version_fact,
)
from kbpg.engine.context import Context
from kbpg.engine.facts import FactsByHost
from kbpg.engine.model import CLUSTER
from kbpg.health.check import NO_SINGLE_PRIMARY, Check, Observation
from kbpg.health.diagnosis_hooks import DiagnosisHooks
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.model import Inventory


def check_upgrade(snapshot: Snapshot) -> Iterable[Observation]:
    state = observed_upgrade(snapshot.context, snapshot.facts)
    if state is None:
        return
    slots = snapshot.on_primary(SlotsFact(snapshot.context.superuser_login()))
    seen = describe_upgrade(state, slots)
    start = f"{{kbpg}} upgrade --to {state.new.major}"
    if state.phase == RUNNING:
        yield Observation(
            CLUSTER,
            seen,
            remedy=""
            if state.serving == state.new.major
            else f"{start} cuts over; {{kbpg}} upgrade undo gives up",
        )
    else:
        severity = Severity.CRITICAL if state.phase == CUTTING_OVER else Severity.WARNING
        yield Observation(
            CLUSTER, seen, remedy=_resuming_remedy(snapshot.inventory, state), severity=severity
        )


def _resuming_remedy(inventory: Inventory, state: Upgrade) -> str:
    has_replicas_to_clone = state.phase == RUNNING and any(
        map(inventory.topology.is_replica_only, state.old.hosts)
    )
    is_cutover_incomplete = state.phase == CUTTING_OVER or has_replicas_to_clone
    option = f"--to {state.new.major}" if is_cutover_incomplete else state.ending_subcommand
    return f"unless kbpg upgrade is still running: {{kbpg}} upgrade {option}"


def check_protection(snapshot: Snapshot) -> Iterable[Observation]:
    state = observed_upgrade(snapshot.context, snapshot.facts)
    if state and (gaps := current_gaps(snapshot.inventory, state)):
        basis = f"the estimates hold {describe_assumption(state)}"
        yield Observation(CLUSTER, "; ".join(gaps), (basis,), _resuming_remedy(snapshot.inventory, state))


def check_upgrade_replication(snapshot: Snapshot) -> Iterable[Observation]:
    state = find_upgrade(snapshot.context, snapshot.facts)
    if state and state.phase == RUNNING and not state.in_place and state.role != STANDBY and snapshot.primary:
        other = state.other_side
        login = snapshot.context.superuser_login()
        problem = upgrade_problem(state, snapshot.facts.get(SlotsFact(login), snapshot.primary))
        restarting = snapshot.on_primary(restarting_workers_fact(login))
        if problem or restarting:
            seen = f"PostgreSQL {other.major} on {', '.join(other.hosts)} {problem or 'is not following'}"
            if other == state.old:
                yield Observation(
                    CLUSTER, f"{seen}, so the upgrade cannot be undone", severity=Severity.CRITICAL
                )
            else:
                yield Observation(CLUSTER, seen)


def check_import(snapshot: Snapshot) -> Iterable[Observation]:
    state = find_import(snapshot.context, snapshot.facts)
    if state and snapshot.primary:
        found = snapshot.facts.get(ImportProgressFact(snapshot.context.superuser_login()), snapshot.primary)
        if problem := import_problem(state, found):
            yield Observation(
                CLUSTER,
                f"import of {state.source_name}: {problem}",
                remedy="repeat kbpg import start, or run {kbpg} import abort; the primary's log has any error",
                severity=Severity.WARNING,
            )
        else:
            yield Observation(CLUSTER, describe_import(state, found))


MIGRATION_CHECKS = (
    Check(
        "upgrade-in-progress",
        "a major version upgrade is in progress",
        Severity.NOTICE,
        "the cluster that serves clients has fewer replicas, and unless the upgrade is in place, DDL is blocked",
        "{kbpg} upgrade finish, or {kbpg} upgrade undo",
        check_upgrade,
        explained_by=(),
    ),
    Check(
        "upgrade-not-following",
        "the other cluster of an upgrade is not following",
        Severity.WARNING,
        "no lossless cutover to it is possible, and the primary retains WAL for it up to max_slot_wal_keep_size; "
        "its hosts are down, or their PostgreSQL log has the reason",
        "{kbpg} upgrade resync",
        check_upgrade_replication,
        explained_by=NO_SINGLE_PRIMARY,
    ),
    Check(
        "upgrade-protection-missing",
        "a replica-only host or the standby site does not have the new version yet",
        Severity.WARNING,
        "its copy is of the old version, so kbpg sends it no reads, and does not restore from it or promote it",
        "{kbpg} upgrade finish",
        check_protection,
        explained_by=(),
    ),
    Check(
        "import-in-progress",
        "an import is in progress",
        Severity.NOTICE,
        "the source retains WAL for it, and its disk fills up if the import stops",
        "{kbpg} import cutover, or {kbpg} import abort",
        check_import,
        explained_by=NO_SINGLE_PRIMARY,
    ),
)


def _facts(context: Context) -> FactsByHost:
    login = context.superuser_login()
    facts = (
        SlotsFact(login),
        ImportProgressFact(login),
        restarting_workers_fact(login),
        open_version_fact(context),
    )
    return dict.fromkeys(context.db_names, facts)


DIAGNOSIS = DiagnosisHooks(MIGRATION_CHECKS, _facts)
