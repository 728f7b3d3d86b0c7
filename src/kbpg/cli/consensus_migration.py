"""The part of `plan` and `apply-all` that migrates a cluster to the inventory's consensus store."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace

from kbpg import steps
from kbpg.cli.console import Console
from kbpg.cli.output import Progress
from kbpg.cli.session_setup import confirm_switchover, site_for_session
from kbpg.engine.compare import Report, ResourceOutcome
from kbpg.engine.facts import Facts, FactStore
from kbpg.engine.model import CLUSTER, Impact, Status
from kbpg.engine.options import Options
from kbpg.engine.run import Run
from kbpg.errors import Refused
from kbpg.operations.consensus_migration import PREPARATION, Migration
from kbpg.services.consensus import consensus_store
from kbpg.services.consensus_record import (
    ConsensusRecord,
    describe_migration,
    find_record,
    with_store,
)
from kbpg.session import Session


def session_record(session: Session) -> ConsensusRecord:
    return find_record(session.context, Facts(session.known, CLUSTER))


def migration_outcome(session: Session, record: ConsensusRecord, status: Status) -> ResourceOutcome:
    session.context.topology.require_only_voters("migrate the consensus store")
    new = record.leaving or session.context.declared.consensus
    members = consensus_store(with_store(session.context, record.store)).member_hosts
    lines = (
        *[describe_migration(session.context, record)] * bool(record.leaving),
        f"consensus: {record.store} → {new}",
        f"restart each node on {new}" + (f", then remove {record.store}" if members else ""),
    )
    impact = Impact.SWITCHOVER if session.context.inventory.has_failover else Impact.DOWNTIME
    return ResourceOutcome(steps.PATRONI, CLUSTER, "consensus store", status, lines, impact)


def apply_with_migration(
    options: Options, console: Console, session: Session, apply: Callable[[Session], Report]
) -> Report:
    """Apply all other changes on the store in use, migrate, and `apply` again on the new store.

    An interrupted migration is finished first, even if the inventory names the old store again.
    """
    session.context.topology.require_only_voters("migrate the consensus store")
    context, outcomes = session.context, list[ResourceOutcome]()
    wanted, record = context.declared.consensus, session_record(session)
    while True:
        current = replace(session, context=with_store(context, record.store))
        if not record.leaving:
            if record.store != wanted and (options.limit or context.sibling):
                why = "with --limit" if options.limit else "during a major version upgrade"
                raise Refused(
                    f"cannot migrate to {wanted} {why}", hint=f"set consensus: {record.store} for now"
                )
            report = apply(current)
            if not report.has_failures and record.store != wanted:
                outcomes += [each for each in report.outcomes if each.status is Status.CHANGED]
                confirm_switchover(options, console, site_for_session(current, console))
                target = with_store(context, wanted)
                report = Run(target, session.hosts, session.controller, Progress(console)).apply(PREPARATION)
            if report.has_failures or record.store == wanted:
                report.outcomes[:0] = outcomes
                return report
            outcomes += [each for each in report.outcomes if each.status is Status.CHANGED]
        started, done = time.monotonic(), migration_outcome(session, record, Status.CHANGED)
        record = Migration(site_for_session(current, console), record, record.leaving or wanted).run()
        outcomes.append(replace(done, seconds=time.monotonic() - started))
        session = replace(session, known=FactStore())
