"""Apply steps at one site: what `apply-all`, `step` and the commands built on them do."""

import time
from dataclasses import replace

from kbpg.cli.applying.apply_run import Applied, ApplyRequest, ApplyRun, RunPhase
from kbpg.cli.applying.step_preparation import READING_HOSTS_MESSAGE, StepPreparation
from kbpg.cli.console import Console
from kbpg.cli.session import Session
from kbpg.cli.session_setup import open_session_with_spinner
from kbpg.credentials.certificate_store import require_saved_to_disk
from kbpg.engine.compare import Report
from kbpg.engine.facts import Facts
from kbpg.engine.gather import gather
from kbpg.engine.model import CONTROLLER
from kbpg.engine.needs import Access, Effect, Needs, Situation
from kbpg.engine.options import Options
from kbpg.engine.transport.address_book import update_address_book
from kbpg.health.production import ProductionGap, find_production_gaps, production_facts
from kbpg.services import tls_change
from kbpg.services.consensus_record import is_migration_due
from kbpg.services.membership import UnlistedHost, find_unlisted_hosts, membership_facts
lazy from kbpg.cli.applying.consensus_migration import with_migration_phases
lazy from kbpg.cli.applying.host_removal import remove_hosts
lazy from kbpg.steps import partial_run
lazy from kbpg.steps.resources.certificate_names import refuse_partial_run_during_rename

LAST_SERVICE_STEP = 4
"""The last step that configures services; later steps only use them."""

ALL_STEPS_NEEDS = Needs(
    Access.CONFIGURE,
    runs_despite={Situation.STANDBY_SITE, Situation.UPGRADE, Situation.MISSING_CREDENTIALS},
    effects={Effect.INSTALLS_SITE, Effect.RENEWS_CERTIFICATES, Effect.CREATES_ROLES},
)
APPLY_ALL_NEEDS = ALL_STEPS_NEEDS.also_despite(Situation.UNAPPLIED_CONSENSUS, Situation.CONSENSUS_MIGRATION)
"""It makes the consensus store match the inventory, which must happen before any other change."""


def apply_steps(run: ApplyRun) -> Report:
    """Make the hosts match the inventory. A phase that has nothing to do returns at once."""
    phases: list[RunPhase] = [
        remove_unlisted_hosts,
        refuse_partial_rename,
        accept_both_tls_modes,
        run_steps,
    ]
    if is_migration_due(run.session.context, Facts(run.session.known, CONTROLLER)):
        phases = with_migration_phases(run.session, phases)
    return run.execute(phases)


def connect_and_apply(
    options: Options, console: Console, request: ApplyRequest, needs: Needs, *, doing: str
) -> Applied:
    started = time.monotonic()
    if options.limit:
        request = replace(request, partial_name="--host")
    checked_steps = [*request.skipped_steps, *request.steps]
    preparation = StepPreparation(checked_steps, removes_hosts=request.removes_hosts)
    with open_session_with_spinner(
        options, console, doing, needs, then=READING_HOSTS_MESSAGE, preparation=preparation
    ) as session:
        session.learn(request.other_secrets)
        if not request.saves_credentials:  # unsaved certificates must never reach a cluster
            require_saved_to_disk(session.context.pki, session.context.inventory.pki_path)
        was_installed = _is_installed(session)
        report = apply_steps(ApplyRun(options, console, session, request, preparation))
        gaps = _read_production_gaps(session) if _is_installed(session) and not was_installed else []
    console.stop_spinner()
    seconds = time.monotonic() - started
    return Applied(report, session.context, seconds, whole=len(request.steps) > 1, production_gaps=gaps)


def _is_installed(session: Session) -> bool:
    return session.records is not None and session.records.has_complete_run


def _read_production_gaps(session: Session) -> list[ProductionGap]:
    gather(session.hosts, session.known, production_facts(session.context))
    return find_production_gaps(session.context, Facts(session.known, CONTROLLER))


def apply_and_print(options: Options, request: ApplyRequest, needs: Needs, *, doing: str) -> Applied:
    with Console.from_options(options) as console:
        applied = connect_and_apply(options, console, request, needs, doing=doing)
        applied.print(console, as_json=options.json)
    return applied


# --- Phases ---


def remove_unlisted_hosts(run: ApplyRun) -> None:
    """Nothing is removed if a requirement is not met, which a later phase then reports."""
    if not run.request.removes_hosts:
        return
    session = run.session
    update_address_book(run.options.state_directory, session.context.inventory)
    unlisted_hosts = read_unlisted_hosts(session)
    if not unlisted_hosts:
        return
    if run.create_engine(session.context).unmet_requirements(run.request.steps):
        return
    tls_change.is_tls_mode_changing(session.context, session.hosts, session.known)  # allows both modes
    run.earlier_changes += remove_hosts(run.options, run.console, session, unlisted_hosts)


def refuse_partial_rename(run: ApplyRun) -> None:
    """Only a full run can change the names in the certificates."""
    if run.request.partial_name:
        refuse_partial_run_during_rename(run.session.context, run.session.hosts, run.request.partial_name)


def accept_both_tls_modes(run: ApplyRun) -> None:
    """If `tls` has changed, configure all services for a transitional state that accepts both modes."""
    session = run.session
    context = session.context
    request = run.request
    if not tls_change.is_tls_mode_changing(context, session.hosts, session.known, adopting=request.adopting):
        return
    if request.partial_name:
        tls_change.refuse_partial_tls_change(context, request.partial_name)
    run.create_engine(context).stages(request.steps)  # raises any error before the first change
    engine = run.create_engine(replace(context, accepts_both_tls_modes=True))
    service_steps = [step for step in request.steps if step.number <= LAST_SERVICE_STEP]
    if not engine.unmet_requirements(service_steps):  # otherwise `apply` reports them, and changes nothing
        mode = context.inventory.tls.mode
        run.listener.report_progress(
            CONTROLLER, f"tls: changing to {mode}; first configuring all services to accept both modes"
        )
    run.report = engine.apply(service_steps)


def run_steps(run: ApplyRun) -> None:
    """Check all requirements, then fix what differs, step by step. `steps/__init__.py` lists the steps."""
    context = run.session.context
    steps = run.request.steps
    only_checked = [
        *run.request.skipped_steps,
        *partial_run.access_check_steps(steps, run.request.skipped_steps),
        *partial_run.limit_check_steps(context, steps),
    ]
    engine = run.create_engine(context)
    engine.report.outcomes.extend(run.report.outcomes)
    run.report = engine.apply(steps, only_checked)


def read_unlisted_hosts(session: Session) -> list[UnlistedHost]:
    if session.context.sibling:  # an upgrade has already refused other db hosts
        return []
    gather(session.hosts, session.known, membership_facts(session.context))
    return find_unlisted_hosts(session.context, Facts(session.known, CONTROLLER))
