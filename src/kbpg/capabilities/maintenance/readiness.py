"""The conditions under which unattended work may start. Each function raises `Refused` if its own is not met."""

import re
from collections.abc import Callable

from kbpg.capabilities.backup.services.restore_state import pending_restore
from kbpg.cli.session import Session
from kbpg.cli.session.unfinished import find_unfinished_on_controller
from kbpg.cluster.assessment.verdict import ClusterVerdict
from kbpg.cluster.records.keeper import Records
from kbpg.cluster.records.snapshot import Settings, changed_keys
from kbpg.common.errors import Refused
from kbpg.common.local import format_kbpg_command
from kbpg.common.wait import Poll
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.model import Status
from kbpg.engine.options import Options
from kbpg.engine.run import Run
from kbpg.health.status import collect_status
from kbpg.services.site_changes import read_pending_changes
from kbpg.services.sql_facts import RowsFact
from kbpg.services.state_file import IMPORT_STATE, RAFT_REBUILD_STATE, UPGRADE_STATE
from kbpg.steps import all_steps

HEALTH_INTERVAL = 2.0
MAX_LISTED_DIFFERENCES = 10
OPERATION_FILES = {
    "a major version upgrade": UPGRADE_STATE,
    "an import": IMPORT_STATE,
    "a rebuild of Raft": RAFT_REBUILD_STATE,
}
RUNNING_BACKUPS = "select pid from pg_stat_activity where application_name = 'pgBackRest [backup]'"
CERTIFICATE_KEYS = re.compile(
    r"(tls|ports|db|proxies|site|consensus|external_etcd)\b.*"
    r"|cluster\.(name|namespace|base_dir|load_balancer|virtual_ip|proxy_listen)"
    r"|monitoring|pgbouncer\.processes|backup\.stream_wal|backup\.repositories\[host\].*"
)
"""The settings that decide which certificates exist, which names they have, and where services present them."""


def _command(session: Session, *words: str) -> str:
    return format_kbpg_command(session.context.inventory.path, *words)


def require_no_other_operation(session: Session, options: Options) -> None:
    """Check this before taking the lock, because that would finish some of these operations."""
    context = session.context
    runtime = make_cluster_runtime(context, session.hosts, session.controller)
    found = [work.text for work in find_unfinished_on_controller(context, options)]
    found += [
        name for name, file in OPERATION_FILES.items() if file.hosts_having(context, file.read_all(runtime))
    ]
    if pending_restore(runtime):
        found.append("a restore")
    if context.inventory.site:
        found += [f"at the other site: {change.description}" for change in read_pending_changes(runtime)]
    if context.pki.replacement:
        found.append("the replacement of the CA")
    if session.records and session.records.record.rotation:
        found.append(f"the password rotation by {session.records.record.rotation}")
    if context.inventory.backup:
        backups = RowsFact(context.superuser_login(), "running backups", RUNNING_BACKUPS)
        nodes = [name for name in context.db_names if name in session.hosts]
        found += [f"a backup on {name}" for name in nodes if runtime.read(backups, name)]
    if found:
        raise Refused("another operation has not finished", detail=found, hint=_command(session, "diagnose"))


def require_healthy(session: Session, seconds: float, heed_stop: Callable[[], None] = lambda: None) -> None:
    """Wait that long for `kbpg status` to report healthy. A paused cluster does not."""
    for _ in Poll(seconds, HEALTH_INTERVAL, after_miss=heed_stop):
        health = collect_status(session.context, session.hosts, session.unreachable).health
        if health.verdict is ClusterVerdict.HEALTHY:
            return
    raise Refused(
        f"the cluster's status is {health.verdict}: {health.summary}",
        detail=[str(problem) for problem in health.listed_problems],
        hint=_command(session, "diagnose"),
    )


def _require_records(session: Session) -> Records:
    if session.records is None or not session.records.record.revisions:
        raise Refused("the hosts have no record of an applied inventory", hint=_command(session, "apply-all"))
    return session.records


def require_applied_inventory(session: Session) -> None:
    records = _require_records(session)
    if keys := changed_keys(records.record.revisions[-1].settings, records.snapshot.settings):
        raise Refused(
            f"{session.context.inventory.path} differs from the inventory that was applied last",
            detail=keys[:MAX_LISTED_DIFFERENCES],
            hint=f"apply it or update it; {_command(session, 'inventory', 'diff')} shows the differences",
        )


def _changed_certificate_keys(records: Records, earlier: Settings) -> list[str]:
    return list(filter(CERTIFICATE_KEYS.fullmatch, changed_keys(earlier, records.snapshot.settings)))


def require_applied_certificate_settings(session: Session) -> None:
    records = _require_records(session)
    if keys := _changed_certificate_keys(records, records.record.revisions[-1].settings):
        raise Refused(
            f"{session.context.inventory.path} has an unapplied change that affects the certificates",
            detail=keys[:MAX_LISTED_DIFFERENCES],
            hint=f"apply it or undo it; {_command(session, 'inventory', 'diff')} shows the differences",
        )


def require_no_half_applied_certificate_settings(session: Session) -> None:
    """If they have changed since the last complete run, only an empty plan shows that they are in effect."""
    records = _require_records(session)
    for revision in reversed(records.record.revisions):
        if _changed_certificate_keys(records, revision.settings):
            require_empty_plan(session)
            return
        if revision.result == "applied":
            return


def require_empty_plan(session: Session) -> None:
    """An edited password, a newer kbpg or a pending restart must not take effect while nobody is watching."""
    context = session.context
    report = Run(context, session.hosts, session.controller).plan(all_steps(context.capabilities))
    if differences := report.outcomes_with_status(Status.DIFFERS, Status.UNKNOWN, Status.FAILED):
        raise Refused(
            "the hosts do not match the inventory",
            detail=[outcome.title for outcome in differences[:MAX_LISTED_DIFFERENCES]],
            hint=f"{_command(session, 'plan')}, then {_command(session, 'apply-all')}",
        )
