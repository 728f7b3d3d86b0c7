"""Backups in `kbpg diagnose`, and the health checks for interrupted restores."""

from collections.abc import Iterable
from contextlib import suppress

from kbpg.capabilities.backup.health.archive import ARCHIVE_CHECKS
from kbpg.capabilities.backup.health.backups import BACKUP_CHECKS
from kbpg.capabilities.backup.health.known_bugs import check_pgbackrest_known_bugs, known_bug_queries
from kbpg.capabilities.backup.health.object_lock import OBJECT_LOCK, protection_queries
from kbpg.capabilities.backup.health.queries import backup_state, repository_space_queries
from kbpg.capabilities.backup.services.restore_state import (
    COPYING,
    Cutover,
    DamagedRestoreState,
    cutovers_by_host,
    find_unfinished_restore,
)
from kbpg.engine.context import Context
from kbpg.engine.facts import FactsByHost, merge_facts
from kbpg.engine.model import CLUSTER
from kbpg.health.check import Check, Observation
from kbpg.health.diagnosis_hooks import DiagnosisHooks
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot
from kbpg.services.state_file import RESTORE_STATE


def _unfinished_restore(snapshot: Snapshot) -> Cutover | None:
    return find_unfinished_restore(
        cutovers_by_host(snapshot.context, snapshot.facts, snapshot.connected_db_hosts)
    )


def check_interrupted_restore(snapshot: Snapshot) -> Iterable[Observation]:
    try:
        change = _unfinished_restore(snapshot)
    except DamagedRestoreState as error:
        yield Observation(CLUSTER, error.message, tuple(error.detail), remedy=error.hint or "")
        return
    if change and change.stage != COPYING:
        yield Observation(
            CLUSTER, f"the cutover from {change.leaving} to the restored data on {change.to} did not finish"
        )


def check_leftover_restored_copy(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the hosts on which a restored copy exists or is being created, unless its cutover has begun."""
    change = None
    with suppress(DamagedRestoreState):
        change = _unfinished_restore(snapshot)
    if change and change.stage == COPYING:
        yield Observation(change.to, f"a restore recorded the copy at {change.stamp}")
    for host in snapshot.connected_db_hosts:
        state = backup_state(snapshot, host)
        if state and state.restored_copy and not (change and change.to == host):
            yield Observation(host, f"{snapshot.paths.restored_copy_dir} exists")


RESTORE_CHECKS = (
    Check(
        "restore-unfinished",
        "a restore was interrupted",
        Severity.CRITICAL,
        "Patroni may still be in maintenance mode, in which there is no automatic failover",
        "{kbpg} apply-all finishes the restore or rolls it back, and reports which data is in use",
        check_interrupted_restore,
        explained_by=(),
    ),
    Check(
        "restore-copy",
        "a restored copy exists or is being created",
        Severity.NOTICE,
        "it uses disk space until the restore finishes or is discarded; a restore to the same target reuses it",
        "rerun the restore command, or {kbpg} restore discard",
        check_leftover_restored_copy,
    ),
)


def _facts(context: Context) -> FactsByHost:
    space = {name: list(repository_space_queries(context, name).values()) for name in context.host_names}
    on_db_hosts = (RESTORE_STATE.fact(context), *protection_queries(context), *known_bug_queries(context))
    return merge_facts(dict.fromkeys(context.db_names, on_db_hosts), space)


def _is_catching_up(snapshot: Snapshot, host: str) -> bool:
    state = backup_state(snapshot, host)
    return state is not None and state.archive.catching_up


DIAGNOSIS = DiagnosisHooks(
    (*ARCHIVE_CHECKS, *BACKUP_CHECKS, OBJECT_LOCK),
    _facts,
    RESTORE_CHECKS,
    _is_catching_up,
    check_pgbackrest_known_bugs,
)
