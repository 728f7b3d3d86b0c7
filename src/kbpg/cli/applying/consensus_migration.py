"""The part of `plan` and `apply-all` that migrates a cluster to the inventory's consensus store."""

from collections.abc import Sequence
from dataclasses import replace

from kbpg import steps
from kbpg.cli.applying.apply_run import ApplyRun, RunPhase
from kbpg.cli.output import StepPrinter
from kbpg.cli.session import Session
from kbpg.cli.session_setup import confirm_switchover, runtime_for_session
from kbpg.cluster.session_rule import require_short_transactions
from kbpg.common.errors import KbpgError, Refused
from kbpg.engine.compare import Report, ResourceOutcome
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactStore
from kbpg.engine.model import CLUSTER, STOPS_PRIMARY, Impact, Status
from kbpg.engine.run import Run
from kbpg.operations.consensus_migration import PREPARATION, Migration
from kbpg.services.consensus import consensus_store
from kbpg.services.consensus_record import (
    ConsensusRecord,
    describe_migration,
    find_record,
    with_store,
)


def session_record(session: Session) -> ConsensusRecord:
    return find_record(session.context, Facts(session.known, CLUSTER))


def migration_outcome(session: Session, record: ConsensusRecord, status: Status) -> ResourceOutcome:
    session.context.topology.require_only_voters("migrate the consensus store")
    new = record.leaving or session.context.declared.consensus
    members = consensus_store(with_store(session.context, record.store)).member_hosts
    lines = (
        *([describe_migration(session.context, record)] if record.leaving else []),
        f"consensus: {record.store} → {new}",
        f"restart each node on {new}" + (f", then remove {record.store}" if members else ""),
    )
    impact = Impact.SWITCHOVER if session.context.inventory.has_failover else Impact.DOWNTIME
    return ResourceOutcome(steps.PATRONI, CLUSTER, "consensus store", status, lines, impact)


def with_migration_phases(session: Session, apply_phases: Sequence[RunPhase]) -> list[RunPhase]:
    """Apply all other changes on the store in use, migrate, and apply again on the new store.

    An interrupted migration is finished first, even if the inventory names the old store again.
    """
    record = session_record(session)
    change = _StoreChange(session.context, record)
    phases: list[RunPhase] = [change.require_only_voters]
    if record.leaving:
        phases.append(change.migrate)
    if (record.leaving or record.store) != session.context.declared.consensus:
        phases += [
            change.require_whole_cluster,
            _require_short_transactions,
            *apply_phases,
            change.prepare_new_store,
            change.migrate,
        ]
    return [*phases, *apply_phases]


class _StoreChange:
    def __init__(self, context: Context, record: ConsensusRecord) -> None:
        self._context = context
        self._record = record
        self._desired = context.declared.consensus

    def require_only_voters(self, run: ApplyRun) -> None:
        self._context.topology.require_only_voters("migrate the consensus store")

    def require_whole_cluster(self, run: ApplyRun) -> None:
        if run.options.limit or self._context.sibling:
            reason = "with --host" if run.options.limit else "during a major version upgrade"
            raise Refused(
                f"cannot migrate to {self._desired} {reason}",
                hint=f"set consensus: {self._record.store} for now",
            )

    def prepare_new_store(self, run: ApplyRun) -> None:
        _start_new_report(run)
        confirm_switchover(run.options, run.console, runtime_for_session(run.session, run.console))
        context = with_store(self._context, self._desired)
        engine = Run(context, run.session.hosts, run.session.controller, StepPrinter(run.console))
        run.report = engine.apply(PREPARATION)

    def migrate(self, run: ApplyRun) -> None:
        """Afterwards, the run's session shows the new store."""
        _start_new_report(run)
        outcome = migration_outcome(run.session, self._record, Status.CHANGED)
        runtime = runtime_for_session(run.session, run.console)
        try:
            self._record = Migration(runtime, self._record, self._record.leaving or self._desired).run()
        except KbpgError as error:
            error.detail = (*error.detail, "the migration is unfinished, and kbpg apply-all continues it")
            error.hint = error.hint or "kbpg diagnose"
            raise
        run.earlier_changes.append(outcome)
        context = with_store(self._context, self._record.store)
        run.session = replace(run.session, context=context, known=FactStore())


def _require_short_transactions(run: ApplyRun) -> None:
    require_short_transactions(runtime_for_session(run.session, run.console), STOPS_PRIMARY)


def _start_new_report(run: ApplyRun) -> None:
    """Keep only the changes so far: the other resources are compared again on the new store."""
    run.earlier_changes += run.report.outcomes_with_status(Status.CHANGED)
    run.report = Report()
