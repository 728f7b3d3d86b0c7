"""Backups and WAL archiving in the assessment and in `kbpg status`."""

from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime

from kbpg.capabilities.backup.health import promises
from kbpg.capabilities.backup.health.forecast import (
    describe_forecasts,
    list_forecasts,
    repository_host_queries,
)
from kbpg.capabilities.backup.services.archiver import ArchiverFact
from kbpg.capabilities.backup.services.backup_state import ArchiveGap, BackupState, BackupStateFact
from kbpg.capabilities.backup.services.wal_stream import DataLossWindow, SafeFact
from kbpg.cluster.assessment.problem import Problem, ProblemKind
from kbpg.cluster.assessment.promises import Verification
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts
from kbpg.engine.model import CLUSTER
from kbpg.health.status_hooks import StatusHooks, StatusSection
from kbpg.services.patroni import NodeFact

ARCHIVING_STUCK = ProblemKind(("archive-failing", "archive-conflict"))
ARCHIVE_GAP = ProblemKind(("backup-gap",))


@dataclass(frozen=True)
class BackupSummary:
    """The available backups, as last seen by the primary's host. Times are ISO 8601, None without a backup.

    `earliest` starts the recovery window that no gap interrupts; None without one. `recovery_seconds` is how long
    the last restore test took. `surviving` is the latest recovery target if all db hosts were lost now.
    """

    newest: str | None = None
    earliest: str | None = None
    proven: str | None = None
    recovery_seconds: float | None = None
    problem: str | None = None
    surviving: str | None = None
    gaps: tuple[ArchiveGap, ...] = ()

    @classmethod
    def from_backup_state(cls, state: BackupState) -> BackupSummary:
        own = state.own_stanza
        good = [each for each in own.backups if each.usable]
        problem = state.error or "; ".join(own.problems) or None
        if not good:
            return cls(problem=problem, gaps=state.gaps)
        continuous = [each for each in good if state.is_wal_continuous_since(each)]
        proven = [each for each in good if each.proven]
        return cls(
            good[-1].ended.isoformat(),
            min(each.earliest_recovery_target for each in continuous).isoformat() if continuous else None,
            proven[-1].proven.isoformat() if proven and proven[-1].proven else None,
            proven[-1].proof_seconds if proven else None,
            problem,
            gaps=state.gaps,
        )


def _facts(context: Context) -> list[Fact[object]]:
    inventory = context.inventory
    login = context.superuser_login()
    own = [BackupStateFact(inventory.cluster.base_dir), SafeFact(login)] if inventory.backup else []
    return [ArchiverFact(login), *own]


def agent_state(context: Context, facts: Facts, host: str | None) -> BackupState | None:
    """Return what the host's backup agent reports; None if unknown or backups are not configured."""
    if context.inventory.backup is None or host is None:
        return None
    return facts.get_or_none(BackupStateFact(context.inventory.cluster.base_dir), host)


def _why_archiving_is_stuck(context: Context, facts: Facts) -> str:
    state = agent_state(context, facts, facts.here)
    if state and state.archive.conflicts:
        return str(state.archive.conflicts[0])
    archiver = facts.get_or_none(ArchiverFact(context.superuser_login()))
    node = facts.get_or_none(NodeFact(context.inventory.ports.patroni))
    if archiver and node and node.is_standby_leader:
        return archiver.standby_stuck_reason(state)
    return archiver.stuck_reason(state) if archiver else ""


def _problems(context: Context, facts: Facts) -> Iterable[Problem]:
    if reason := _why_archiving_is_stuck(context, facts):
        yield Problem(ARCHIVING_STUCK, facts.here, "WAL archiving is stuck", reason)
    state = agent_state(context, facts, facts.here)
    if state and (gaps := [str(gap) for gap in state.gaps if not gap.covered]):
        yield Problem(ARCHIVE_GAP, CLUSTER, "WAL archive has a gap", "; ".join(gaps))


def _verifications(context: Context, facts: Facts) -> Iterable[Verification]:
    backup = context.inventory.backup
    node = facts.get_or_none(NodeFact(context.inventory.ports.patroni))
    if backup is None or (node and node.is_standby_leader):  # the source site verifies the repositories
        return ()
    return promises.verifications(
        facts.here, len(backup.repositories), agent_state(context, facts, facts.here)
    )


def _section(context: Context, facts: Facts) -> StatusSection:
    state = agent_state(context, facts, facts.here)
    stuck = _why_archiving_is_stuck(context, facts) or None
    if state is None:
        return StatusSection({"backups": None, "archive_problem": stuck})
    found = _summarize(state, facts.get_or_none(SafeFact(context.superuser_login())))
    lines = [("backups", _describe_backups(found, datetime.now(UTC)))]
    if found.newest and (state.leads or not context.inventory.site):  # a standby site does not check for gaps
        lines.append(("recovery", _describe_recovery_window(found, stuck=bool(stuck))))
    if found.surviving:
        lines.append(
            ("archived", f"writes until {found.surviving[11:19]} would survive the loss of all db hosts")
        )
    forecasts = list(list_forecasts(context, facts))
    lines += [("space", text) for text in describe_forecasts(forecasts)]
    backups = asdict(found) | {"space": [asdict(each) for each in forecasts]}
    return StatusSection({"backups": backups, "archive_problem": stuck}, lines)


def _summarize(state: BackupState, safe: DataLossWindow | None) -> BackupSummary:
    summary = BackupSummary.from_backup_state(state)
    if safe is None or (summary.gaps and not summary.earliest) or state.archive.is_discarding_wal:
        return summary
    if state.archive.spooled:  # PostgreSQL counts these segments as archived
        safe = replace(safe, archived=None)
    until = safe.recoverable_until(datetime.now(UTC))
    return replace(summary, surviving=until.isoformat() if until else None)


def _describe_backups(found: BackupSummary, now: datetime) -> str:
    if found.newest is None:
        return found.problem or "none yet"
    test = "no restore test yet"
    if found.proven:
        test = f"restore tested {format_time_ago(found.proven, now)} in {found.recovery_seconds or 0:.0f} s"
    return ", ".join(filter(None, (f"latest {format_time_ago(found.newest, now)}", test, found.problem)))


def _describe_recovery_window(found: BackupSummary, *, stuck: bool) -> str:
    if found.earliest is None:
        return "ends at a gap in the WAL archive: kbpg backup list" if found.gaps else "not checked yet"
    start = f"{found.earliest[:19].replace('T', ' ')} UTC"
    window = f"from {start} until archiving stopped" if stuck else f"any point since {start}"
    return f"{window}; gaps: kbpg backup list" if found.gaps else window


def format_time_ago(timestamp: str, now: datetime) -> str:
    """Return the age of an ISO 8601 timestamp, such as `4 min ago`."""
    minutes = (now - datetime.fromisoformat(timestamp)).total_seconds() / 60
    if minutes < 60:
        return f"{max(minutes, 0):.0f} min ago"
    return f"{minutes / 60:.0f} h ago" if minutes < 48 * 60 else f"{minutes / 1440:.0f} d ago"


STATUS = StatusHooks(
    _facts, _section, _problems, verifications=_verifications, host_facts=repository_host_queries
)
