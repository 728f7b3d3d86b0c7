"""Backup drills: a repository outage, and a point-in-time recovery followed by its undo."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import psycopg

from kbpg.backup.agent.planner import Target
from kbpg.backup.operations import backups, restore, restore_copy
from kbpg.backup.services.restore_state import Change
from kbpg.cluster.replicas import leader
from kbpg.cluster.switchover import switchover
from kbpg.drills import host_faults
from kbpg.drills.observer import Ground, Scene
from kbpg.drills.workload import TABLE, Access, Attempt, AttemptOutcome
from kbpg.engine.model import Site
from kbpg.errors import HostError, KbpgError, Refused
from kbpg.health.diagnose import examine
from kbpg.hosts import sql
from kbpg.inventory.model import Inventory
from kbpg.inventory.types import DRILL_DATABASE
from kbpg.services.layout import PGBACKREST

# --- Repository outage ---


PORTS = {"sftp": 22, "s3": 443, "azure": 443, "gcs": 443}
"""Default ports by repository type."""
LOOK_EVERY = 5.0
NAMED_WITHIN = 90.0
"""Seconds for `kbpg diagnose` to detect the outage: the primary's host polls once a minute, with a 30 s timeout."""
ARCHIVED_WITHIN = 300.0
"""Seconds to archive all WAL afterwards: a hung attempt times out after 135 s, then PostgreSQL may wait 60 s."""


def ports(inventory: Inventory) -> list[int]:
    """Return the TCP ports of the repository servers; a shared directory has none."""
    backup = inventory.backup
    found = [
        inventory.ports.backup if each.type == "host" else each.port or PORTS[each.type]
        for each in (backup.repositories if backup else ())
        if each.type != "directory"
    ]
    return sorted(set(found))


def cut_off_repository(scene: Scene) -> None:
    """Block all db hosts from the repositories for the drill's duration, and check that `kbpg diagnose` detects it.

    Raises `HostError`.
    """
    ground, began = scene.ground, scene.clock()
    for name in ground.context.db_names:
        ground.links.ask(
            name, lambda host: host_faults.cut_ports(host, ports(ground.context.inventory), scene.lasts)
        )
    named = False
    while (left := began + scene.lasts - scene.clock()) > 0:
        if not named and (seen := _diagnosed(ground)):
            named = True
            scene.happened("named", f"kbpg diagnose: {seen}")
        time.sleep(min(LOOK_EVERY, left))
    if not named:
        scene.happened(
            "unnamed", "kbpg diagnose did not detect the outage: the primary's host checks only once a minute"
        )
        if scene.lasts >= NAMED_WITHIN:
            scene.problems.append(
                f"kbpg diagnose did not detect the repository outage within {scene.lasts:g} s"
            )


def _diagnosed(ground: Ground) -> str:
    """Return the first repository problem that `kbpg diagnose` finds, or ""."""
    found = examine(ground.context, ground.links.connected).of("backup-repository")
    return found[0].seen if found else ""


def await_archive(scene: Scene) -> None:
    """Wait until all WAL written so far is archived. Raises `KbpgError` on timeout."""
    began = scene.clock()
    site, primary = scene.ground.site, scene.ground.leader()
    restore_copy.await_archived(
        site, primary, restore_copy.mark_wal(site, primary)["segment"], ARCHIVED_WITHIN
    )
    scene.happened("archived", f"all WAL was archived {scene.clock() - began:.1f} s after the outage ended")


# --- Point-in-time recovery and undo ---


@dataclass(frozen=True)
class Moment:
    """A time on the primary's clock, and the drill's clock just before (`asked`) and after (`known`) reading it."""

    at: datetime
    asked: float
    known: float


def restorable(ground: Ground) -> str:
    """Return the primary's name. Raises `Refused` if an earlier restore left data that the drill would remove."""
    if found := restore.kept(ground.site):
        raise Refused(
            f"data from before an earlier restore is still kept on {', '.join(found)}, and the drill would remove it",
            hint="kbpg restore --undo returns to that data, kbpg restore --discard removes it",
        )
    if pending := restore.pending(ground.site):
        raise Refused(
            f"{pending.to} holds the copy of an unfinished restore, which the drill would remove",
            hint="repeat that restore, or run kbpg restore --discard",
        )
    return ground.leader()


def have_backup(ground: Ground, target: str) -> None:
    """Take a backup if there is none to restore from. Raises `KbpgError`."""
    if not any(each.usable for each in backups.holdings(ground.site).own.backups):
        ground.say("no backup exists yet; taking one")
        backups.back_up(ground.site, lambda *_: None)


def there_and_back(scene: Scene) -> None:
    """Restore the cluster to a point in time while clients write, verify the rows, and undo the restore.

    Raises `KbpgError`; `revert_restore_drill` then undoes what has been changed.
    """
    moment = _moment(scene)
    scene.happened("noted", f"recovery target: {moment.at:%H:%M:%S.%f} UTC")
    scene.workload.go_on(moment.known, scene.clock() + 30.0)  # so that each client has a later row
    site = scene.ground.site
    change = _restore_copy(site, moment.at)
    before = scene.clock()
    restore.change_over(site, change)
    attempts = scene.workload.attempts(Access.POOLED, Access.DIRECT)
    timeline, rows = _rows(scene.ground, change.to)
    scene.set_aside.add(timeline)
    scene.problems += _misplaced(scene, attempts, rows, moment, before, timeline)
    scene.workload.go_on(scene.clock(), scene.clock() + 60.0)
    go_back(site)
    scene.happened("returned", f"restore undone: {leader(site)} is the primary, with the pre-restore data")


def _moment(scene: Scene) -> Moment:
    """Return the time on the primary's clock, which also stamps its commits. Raises `KbpgError`."""
    ground, asked = scene.ground, scene.clock()
    (at,) = _ask(ground, ground.leader(), "select extract(epoch from clock_timestamp())::float8")[0]
    return Moment(datetime.fromtimestamp(float(at), UTC), asked, scene.clock())


def _restore_copy(site: Site, moment: datetime) -> Change:
    """Restore a copy to `moment` on a replica's host, and return the planned cutover. Raises `KbpgError`."""

    def refuse(ground: object) -> None:
        raise Refused(
            "no host has disk space for a second copy of the data, and a drill never removes a replica"
        )

    request = restore_copy.CopyRequest(moment.isoformat(), Target("time", moment.isoformat()))
    return restore_copy.make_copy(site, request, refuse, lambda *_: None).change


def _rows(ground: Ground, name: str) -> tuple[int, set[tuple[int, int]]]:
    """Return a node's current timeline and the drill's rows on it. Raises `KbpgError`."""
    timeline = "('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int"
    (number,) = _ask(ground, name, f"select {timeline}")[0]
    return int(number), {(row[0], row[1]) for row in _ask(ground, name, f"select client, n from {TABLE}")}  # noqa: S608


def _ask(ground: Ground, name: str, query: str) -> list[tuple[Any, ...]]:
    """Run a query in the drill database on a node. Raises `HostError`."""
    try:
        with sql.connect(
            ground.links.connected[name], ground.context.superuser(DRILL_DATABASE)
        ) as connection:
            return connection.execute(query.encode()).fetchall()
    except (OSError, psycopg.Error) as error:
        raise HostError(name, f"could not query the drill database: {error}") from error


def _misplaced(
    scene: Scene,
    attempts: Sequence[Attempt],
    rows: set[tuple[int, int]],
    moment: Moment,
    before: float,
    timeline: int,
) -> list[str]:
    """Check that the restored data has all rows up to the recovery target and no later one; return the problems.

    A write that was in flight at the target may be on either side. `timeline` is that of the restored data.
    """
    known = [
        each for each in attempts if each.outcome is AttemptOutcome.ACKNOWLEDGED and each.timeline != timeline
    ]
    earlier = {(each.client, n) for each in known if each.ended < moment.asked for n in each.numbers}
    later = {(each.client, n) for each in known if each.begun > moment.known for n in each.numbers}
    scene.happened(
        "restored",
        f"restored in {before - moment.known:.1f} s, cutover done: {len(earlier & rows)} rows from before the "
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


def go_back(site: Site) -> None:
    """Cut over to the data from before the last restore. Raises `KbpgError`."""
    restore.change_over(site, restore.prepare_undo(site))


def bring_back(site: Site, target: str) -> None:
    """Return to the pre-restore data of `target` unless the drill already has, and remove what else it created.

    Idempotent. Raises `KbpgError`.
    """
    if missing := [name for name in site.context.db_names if name not in site.hosts]:
        raise KbpgError(f"could not connect to {', '.join(missing)}", hint="kbpg diagnose")
    restore.end_broken_off(site)
    if target in restore.kept(site):
        if leader(site) == target:
            switchover(site, leaving=target)
        # A job that the drill started there may still be running
        site.hosts[target].run(["docker", "restart", "--time", "2", PGBACKREST], timeout=60)
        go_back(site)
    restore.discard(site)
