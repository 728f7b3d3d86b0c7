"""The tasks of a maintenance run. Each raises `Postponed` if it cannot start, and another `KbpgError` if it fails."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial

from kbpg.capabilities.maintenance import certificates, packages, readiness
from kbpg.capabilities.maintenance.host_updates import reboot_reason, runs_controller
from kbpg.capabilities.maintenance.presented_certificates import find_stale_services
from kbpg.capabilities.maintenance.window_run import (
    ContainedFailure,
    Postponed,
    WindowRun,
    postponing_on_error,
)
from kbpg.cli.output import StepPrinter
from kbpg.cli.session import Session
from kbpg.cli.session_setup import runtime_for_session
from kbpg.cluster.session_rule import require_short_transactions
from kbpg.common.errors import LongTransactions, NotConverged
from kbpg.common.local import format_kbpg_command
from kbpg.credentials.renewal import all_leaves, due_certificates, renew_due_certificates
from kbpg.engine.model import Runtime
from kbpg.engine.transport.reconnecting import ReconnectingHosts, connect_one
from kbpg.inventory.maintenance import Task
from kbpg.operations import image_update, reboot
from kbpg.services.installed_certificates import RENEWED_STATE

RELOAD_TIMEOUT = 30.0
"""Seconds for a reloaded service to present its new certificate."""


def renew_certificates(run: WindowRun) -> None:
    """This works while other changes are pending, and also finishes an interrupted renewal."""
    with run.locked_session(readiness.require_applied_certificate_settings) as session:
        pki = session.context.pki
        now = datetime.now(UTC)
        due = due_certificates(pki, now)
        if due:
            pki = renew_due_certificates(pki, session.context.inventory.pki_path, now)
        if not pki.renewed:
            return
        runtime = runtime_for_session(session, run.console)
        runtime = replace(runtime, context=replace(runtime.context, pki=pki))
        with postponing_on_error():
            files = certificates.find_outdated_files(runtime)
            if not (due or files or find_stale_services(runtime)):
                return
            readiness.require_no_half_applied_certificate_settings(session)
            run.require_time()
            run.save(session)
        _install_certificates(runtime, files)
    run.record.changes.append(
        f"renewed the certificates of {', '.join(due)}" if due else "finished the renewal of the certificates"
    )
    run.verify_health()


def roll_back_interrupted_update(run: WindowRun) -> None:
    """This precedes all tasks and their health checks, because the update may be why the cluster is unhealthy."""
    with run.checking_session() as session:
        runtime = runtime_for_session(session, run.console)
        if not (session.records and image_update.needs_rollback(runtime, session.records)):
            return
        readiness.require_no_other_operation(session, run.options)
        reboot.require_not_paused(runtime)
        run.heed_stop()
    with run.working_session() as session:
        assert session.records is not None  # noqa: S101 (every session with the lock has them)
        run.save(session)
        runtime = runtime_for_session(session, run.console)
        image_update.roll_back_interrupted(runtime, session.records, StepPrinter(run.console))
    run.record.changes.append("rolled back an interrupted image update")


def update_images(run: WindowRun) -> None:
    obstacle: Postponed | None = None
    is_plan_unchecked: bool

    def may_start() -> bool:
        nonlocal obstacle, is_plan_unchecked
        try:
            with session.locks.yielding(), postponing_on_error():
                run.require_ready(session)
            if is_plan_unchecked:
                run.begin_change(session)
                is_plan_unchecked = False
        except Postponed as error:
            obstacle = error
        return obstacle is None

    with run.locked_session() as session:
        assert session.records is not None  # noqa: S101 (every session with the lock has them)
        # The plan may show the remains of an interrupted update until they have been cleaned up
        is_plan_unchecked = session.records.record.images.unfinished is not None
        if is_plan_unchecked:
            run.save(session)
        else:
            run.begin_change(session)
        update = image_update.update_images(
            runtime_for_session(session, run.console),
            session.records,
            window_start=run.window.start if run.window else run.record.started,
            may_start=may_start,
            locks=session.locks,
            listener=StepPrinter(run.console),
        )
    for each in update.changes:
        if each.image in update.updated:
            run.record.changes.append(
                f"{each.image}: {each.package} {each.old or 'none'} → {each.new or 'none'}"
            )
    if update.outcome is image_update.Outcome.FAILED and update.updated:
        run.verify_health()  # only some images could be built
    if isinstance(update.error, LongTransactions):
        raise update.error
    if update.error and session.records.record.images.unfinished is None:
        raise ContainedFailure(update.error.message, detail=update.error.detail, hint=update.error.hint)
    if problem := update.error or obstacle:
        raise problem
    if update.updated:
        run.verify_health()


def upgrade_packages(run: WindowRun) -> None:
    def upgrade(session: Session, runtime: Runtime) -> str:
        return f"upgraded {', '.join(packages.upgrade_host(runtime, session.locks))}"

    with run.locked_session() as session, session.locks.yielding():
        runtime = runtime_for_session(session, run.console)
        due = packages.find_upgradable_hosts(runtime)
        require_short_transactions(runtime, packages.interruption_by_upgrades(runtime, due))
    _change_one_host_at_a_time(run, due, upgrade)


def reboot_hosts(run: WindowRun) -> None:
    def reboot_host(session: Session, runtime: Runtime) -> str:
        connect = partial(connect_one, session.context.inventory, run.options, session.journal)
        with ReconnectingHosts(connect, session.hosts) as links:
            reboot.reboot(runtime, links, session.locks, upgrade=False, heed_stop=run.heed_stop)
        return f"rebooted, because {due[runtime.place]}"

    with run.locked_session() as session:
        due = {name: reason for name, host in session.hosts.items() if (reason := reboot_reason(host))}
        own = next((name for name in due if runs_controller(session.hosts[name], session.controller)), None)
        others = [name for name in due if name != own]
        runtime = runtime_for_session(session, run.console)
        require_short_transactions(runtime, reboot.interruption_by_reboots(runtime, others))
    _change_one_host_at_a_time(run, others, reboot_host)
    if own:
        raise Postponed(
            f"{own} needs a reboot, but kbpg runs on it and could not check the result",
            detail=[due[own]],
            hint=f"from another machine, run kbpg reboot --host {own}",
        )


def _change_one_host_at_a_time(
    run: WindowRun, hosts: Sequence[str], change: Callable[[Session, Runtime], str]
) -> None:
    """`change` returns what it did. Each host gets its own session, and so its own checks."""
    remaining = list(hosts)
    while remaining:
        with run.locked_session() as session:
            run.begin_change(session)
            runtime = runtime_for_session(session, run.console)
            name = reboot.next_host_to_reboot(runtime, remaining)
            description = change(session, runtime.for_place(name))
        run.record.changes.append(f"{name}: {description}")
        remaining.remove(name)
        run.verify_health()


TASK_FUNCTIONS: Mapping[Task, Callable[[WindowRun], None]] = {
    "certificates": renew_certificates,
    "images": update_images,
    "packages": upgrade_packages,
    "reboots": reboot_hosts,
}


def _install_certificates(runtime: Runtime, files: Sequence[certificates.PlacedFile]) -> None:
    """The hosts record the certificates first, so that any controller can finish an interrupted renewal."""
    context = runtime.context
    bundle = "".join(leaf.certificate.decode() for leaf in all_leaves(context.pki).values())
    for host in runtime.hosts.values():
        RENEWED_STATE.write(context, host, bundle)
    certificates.write_files(runtime, files)
    left_out = certificates.reload_services(runtime, find_stale_services(runtime))
    for _ in runtime.poll(RELOAD_TIMEOUT):
        stale = find_stale_services(runtime)
        failed = [service for service in stale if service not in left_out]
        if not failed:
            break
    hint = format_kbpg_command(context.inventory.path, "apply-all")
    if failed:
        raise NotConverged(
            "these services do not present their renewed certificate",
            detail=list(map(str, failed)),
            hint=hint,
        )
    if stale:
        raise Postponed(
            "these services keep their old certificate, because a reload would also activate an unfinished change",
            detail=list(map(str, stale)),
            hint=hint,
        )
