"""Backup drills: a repository outage, and a point-in-time recovery followed by its undo."""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import psycopg

from kbpg.capabilities.backup.operations import backups, restore, restore_copy, restore_resume, restore_undo
from kbpg.capabilities.backup.services.backup_state import BackupStateFact
from kbpg.capabilities.backup.services.restore_state import Cutover, pending_restore
from kbpg.cluster.replicas import find_primary
from kbpg.cluster.switchover import switchover
from kbpg.common.errors import HostError, KbpgError, Refused
from kbpg.common.phases import Progress
from kbpg.common.wait import Poll
from kbpg.drills import database, host_faults
from kbpg.drills.observer import DrillCluster, RunningDrill
from kbpg.drills.undo import DrillPhase
from kbpg.drills.workload import TABLE, AccessPath, Attempt, AttemptOutcome
from kbpg.engine.model import Runtime
from kbpg.engine.transport import sql
from kbpg.health.diagnose import diagnose_cluster
from kbpg.inventory.model import Inventory
from kbpg.on_host.backup.planner import Target
from kbpg.services.layout import PGBACKREST

# --- Repository outage ---


DEFAULT_REPOSITORY_PORTS = {"sftp": 22, "s3": 443, "azure": 443, "gcs": 443}
DIAGNOSE_INTERVAL = 5.0
DETECTION_TIMEOUT = 90.0
"""Seconds for `kbpg diagnose` to detect the outage: the primary's host polls once a minute, with a 30 s timeout."""
ARCHIVE_TIMEOUT = 300.0
"""Seconds to archive all WAL afterwards: a hung attempt times out after 135 s, then PostgreSQL may wait 60 s."""


def repository_ports(inventory: Inventory) -> list[int]:
    """Return the TCP ports of the repository servers; a shared directory has none."""
    backup = inventory.backup
    found = [
        inventory.ports.backup if each.type == "host" else each.port or DEFAULT_REPOSITORY_PORTS[each.type]
        for each in (backup.repositories if backup else ())
        if each.type != "directory"
    ]
    return sorted(set(found))


def inject_repository_outage(running: RunningDrill) -> None:
    """Block all db hosts from the repositories for the drill's duration, and check that `kbpg diagnose` detects it.

    Raises `HostError`.
    """
    drill_cluster = running.drill_cluster
    began = running.clock()
    for name in drill_cluster.context.db_names:
        drill_cluster.links.call_on_host(
            name,
            lambda host: host_faults.block_outgoing_ports(
                host, repository_ports(drill_cluster.context.inventory), running.lasts
            ),
        )
    Progress(running.drill_cluster.report).begin(DrillPhase.FAULT_ACTIVE)
    ends = began + running.lasts
    polls = Poll(ends - DIAGNOSE_INTERVAL - running.clock(), DIAGNOSE_INTERVAL)
    if named := polls.until(lambda: _diagnose_repository_problem(drill_cluster)):
        running.happened("named", f"kbpg diagnose: {named}")
    time.sleep(max(0.0, ends - running.clock()))
    if not named:
        running.happened(
            "unnamed", "kbpg diagnose did not detect the outage: the primary's host checks only once a minute"
        )
        if running.lasts >= DETECTION_TIMEOUT:
            running.problems.append(
                f"kbpg diagnose did not detect the repository outage within {running.lasts:g} s"
            )


def _diagnose_repository_problem(drill_cluster: DrillCluster) -> str:
    """Return the first repository problem that `kbpg diagnose` finds, or "".

    A diagnosis loads every host and would distort the measurement, so it runs only once the primary's backup agent
    has recorded a problem.
    """
    fact = BackupStateFact(drill_cluster.context.inventory.cluster.base_dir)
    try:
        primary = drill_cluster.current_primary()
    except Refused:
        return ""
    state = drill_cluster.runtime.read(fact, primary)
    if not state or not (state.error or state.own_stanza.problems):
        return ""
    found = diagnose_cluster(drill_cluster.context, drill_cluster.links.connected_hosts).findings_with_ids(
        "backup-repository"
    )
    return found[0].seen if found else ""


def wait_until_wal_archived(running: RunningDrill) -> None:
    """Wait until all WAL written so far is archived. Raises `KbpgError` on timeout."""
    began = running.clock()
    runtime = running.drill_cluster.runtime
    primary = running.drill_cluster.current_primary()
    restore_copy.await_archived(
        runtime, primary, restore_copy.commit_and_switch_wal(runtime, primary).segment, ARCHIVE_TIMEOUT
    )
    running.happened(
        "archived", f"all WAL was archived {running.clock() - began:.1f} s after the outage ended"
    )


# --- Point-in-time recovery and undo ---


@dataclass(frozen=True)
class ClockReading:
    """A time on the primary's clock, and the drill's clock just before (`asked`) and after (`known`) reading it."""

    at: datetime
    asked: float
    known: float


def primary_if_no_restore_leftovers(drill_cluster: DrillCluster) -> str:
    """Return the primary's name. Raises `Refused` if an earlier restore left data that the drill would remove."""
    if found := restore_undo.list_pre_restore_data(drill_cluster.runtime):
        raise Refused(
            f"data from before an earlier restore is still kept on {', '.join(found)}, and the drill would remove it",
            hint="kbpg restore undo returns to that data, kbpg restore discard removes it",
        )
    if pending := pending_restore(drill_cluster.runtime):
        raise Refused(
            f"{pending.to} holds the copy of an unfinished restore, which the drill would remove",
            hint="repeat that restore, or run kbpg restore discard",
        )
    return drill_cluster.current_primary()


def ensure_backup_exists(drill_cluster: DrillCluster, target: str) -> None:
    """Take a backup if there is none to restore from. Raises `KbpgError`."""
    if not any(each.usable for each in backups.read_repository_contents(drill_cluster.runtime).own.backups):
        drill_cluster.report("no backup exists yet; taking one")
        backups.back_up(drill_cluster.runtime, lambda *_: None)


def restore_verify_and_undo(running: RunningDrill) -> None:
    """Restore the cluster to a point in time while clients write, verify the rows, and undo the restore.

    Raises `KbpgError`; `revert_restore_drill` then undoes what has been changed.
    """
    target_time = _read_primary_clock(running)
    running.happened("noted", f"recovery target: {target_time.at:%H:%M:%S.%f} UTC")
    # So that each client has a later row
    running.workload.wait_for_clients_to_succeed(target_time.known, running.clock() + 30.0)
    runtime = running.drill_cluster.runtime
    change = _restore_copy_to_time(runtime, target_time.at)
    before = running.clock()
    restore.cut_over(runtime, change)
    Progress(running.drill_cluster.report).begin(DrillPhase.FAULT_ACTIVE)
    attempts = running.workload.attempts(AccessPath.POOLED, AccessPath.DIRECT)
    timeline, rows = _read_timeline_and_rows(running.drill_cluster, change.to)
    running.set_aside.add(timeline)
    running.problems += _verify_restored_rows(running, attempts, rows, target_time, before, timeline)
    running.workload.wait_for_clients_to_succeed(running.clock(), running.clock() + 60.0)
    undo_last_restore(runtime)
    running.happened(
        "returned", f"restore undone: {find_primary(runtime)} is the primary, with the pre-restore data"
    )


def _read_primary_clock(running: RunningDrill) -> ClockReading:
    """Return the time on the primary's clock, which also stamps its commits. Raises `KbpgError`."""
    drill_cluster = running.drill_cluster
    asked = running.clock()
    (at,) = _query_drill_database(
        drill_cluster, drill_cluster.current_primary(), "select extract(epoch from clock_timestamp())::float8"
    )[0]
    return ClockReading(datetime.fromtimestamp(float(at), UTC), asked, running.clock())


def _restore_copy_to_time(runtime: Runtime, target_time: datetime) -> Cutover:
    """Restore a copy to `target_time` on a replica's host, and return the planned cutover. Raises `KbpgError`."""

    def refuse_to_remove_replica(drill_cluster: object) -> None:
        raise Refused(
            "no host has disk space for a second copy of the data, and a drill never removes a replica"
        )

    request = restore_copy.CopyRequest(target_time.isoformat(), Target("time", target_time.isoformat()))
    return restore_copy.restore_or_reuse_copy(
        runtime, request, refuse_to_remove_replica, lambda *_: None
    ).change


def _read_timeline_and_rows(drill_cluster: DrillCluster, name: str) -> tuple[int, set[tuple[int, int]]]:
    """Return a node's current timeline and the drill's rows on it. Raises `KbpgError`."""
    timeline = "('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int"
    (number,) = _query_drill_database(drill_cluster, name, f"select {timeline}")[0]
    rows = _query_drill_database(drill_cluster, name, f"select client, n from public.{TABLE}")  # noqa: S608
    return int(number), {(row[0], row[1]) for row in rows}


def _query_drill_database(drill_cluster: DrillCluster, name: str, query: str) -> list[tuple[Any, ...]]:
    """Run a query in the drill database on a node. Raises `HostError`."""
    try:
        with sql.connect(
            drill_cluster.links.connected_hosts[name], database.superuser_login(drill_cluster.context)
        ) as connection:
            return connection.execute(query.encode()).fetchall()
    except (OSError, psycopg.Error) as error:
        raise HostError(name, f"could not query the drill database: {error}") from error


def _verify_restored_rows(
    running: RunningDrill,
    attempts: Sequence[Attempt],
    rows: set[tuple[int, int]],
    target_time: ClockReading,
    before: float,
    timeline: int,
) -> list[str]:
    """Check that the restored data has all rows up to the recovery target and no later one; return the problems.

    A write that was in flight at the target may be on either side. `timeline` is that of the restored data.
    """
    known = [
        each for each in attempts if each.outcome is AttemptOutcome.ACKNOWLEDGED and each.timeline != timeline
    ]
    earlier = {(each.client, n) for each in known if each.ended < target_time.asked for n in each.row_numbers}
    later = {(each.client, n) for each in known if each.begun > target_time.known for n in each.row_numbers}
    running.happened(
        "restored",
        f"restored in {before - target_time.known:.1f} s, cutover done: {len(earlier & rows)} rows from before the "
        f"recovery target are present, {len(later - rows)} later ones are absent",
    )
    found = []
    if not earlier or not later:
        found.append(
            "cannot verify the restore: no rows were written before the recovery target, or none after it"
        )
    if missing := earlier - rows:
        found.append(
            f"{len(missing)} rows from before the recovery target are missing from the restored data"
        )
    if extra := later & rows:
        found.append(f"{len(extra)} rows from after the recovery target are in the restored data")
    return found


def undo_last_restore(runtime: Runtime) -> None:
    """Cut over to the data from before the last restore. Raises `KbpgError`."""
    restore.cut_over(runtime, restore_undo.prepare_undo(runtime))


def revert_restore_drill(runtime: Runtime, target: str) -> None:
    """Return to the pre-restore data of `target` unless the drill already has, and remove what else it created.

    Idempotent. Raises `KbpgError`.
    """
    if missing := [name for name in runtime.context.db_names if name not in runtime.hosts]:
        raise KbpgError(f"could not connect to {', '.join(missing)}", hint="kbpg diagnose")
    restore_resume.resolve_interrupted_restore(runtime)
    if target in restore_undo.list_pre_restore_data(runtime):
        if find_primary(runtime) == target:
            switchover(runtime, leaving=target)
        # A job that the drill started there may still be running
        runtime.hosts[target].run(["docker", "restart", "--time", "2", PGBACKREST], timeout=60)
        undo_last_restore(runtime)
    restore_undo.discard_pre_restore_data(runtime)
