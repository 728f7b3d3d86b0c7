"""Drills of backups: the repository is out of reach for a time; the cluster goes to a moment of before, and back."""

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

# --- The repository cannot be reached ---


PORTS = {"sftp": 22, "s3": 443, "azure": 443, "gcs": 443}
"""Where the servers of repositories listen, unless the inventory says otherwise."""
LOOK_EVERY = 5.0
"""Seconds between two diagnoses."""
NAMED_WITHIN = 90.0
"""Seconds in which a diagnosis has to name it: the leader's host looks once a minute, and gives up within 30 s."""
ARCHIVED_WITHIN = 300.0
"""Seconds for all WAL to be archived afterwards: an attempt that hangs has 135 s, then PostgreSQL may wait for 60."""


def ports(inventory: Inventory) -> list[int]:
    """Return the TCP ports of the servers that keep the backups; a shared directory has none."""
    backup = inventory.backup
    found = [
        inventory.ports.backup if each.type == "host" else each.port or PORTS[each.type]
        for each in (backup.repositories if backup else ())
        if each.type != "directory"
    ]
    return sorted(set(found))


def cut_off_repository(scene: Scene) -> None:
    """Let no db host reach a repository, for the time that the drill lasts, and see whether a diagnosis names it.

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
        scene.happened("unnamed", "kbpg diagnose has not named it: the leader's host looks once a minute")
        if scene.lasts >= NAMED_WITHIN:
            scene.problems.append(f"kbpg diagnose did not name it within {scene.lasts:g} s")


def _diagnosed(ground: Ground) -> str:
    """Return what a diagnosis says of the repositories, "" where it finds nothing."""
    found = examine(ground.context, ground.links.connected).of("backup-repository")
    return found[0].seen if found else ""


def await_archive(scene: Scene) -> None:
    """Wait until all WAL is archived that there is now. Raises `KbpgError` where it is not."""
    began = scene.clock()
    site, primary = scene.ground.site, scene.ground.leader()
    restore_copy.await_archived(
        site, primary, restore_copy.mark_wal(site, primary)["segment"], ARCHIVED_WITHIN
    )
    scene.happened("archived", f"all WAL is archived, {scene.clock() - began:.1f} s after it was mended")


# --- The cluster goes to a moment of before, and back to what it had ---


@dataclass(frozen=True)
class Moment:
    """A moment by the leader's clock, and the drill's seconds before it was asked for and after it was known."""

    at: datetime
    asked: float
    known: float


def restorable(ground: Ground) -> str:
    """Return who leads. Raises `Refused` where data of before a restore is kept: the drill would remove it."""
    if found := restore.kept(ground.site):
        raise Refused(
            f"data of before a restore is kept on {', '.join(found)}, and the drill makes such data too",
            hint="kbpg restore --undo goes back to it, --discard removes it",
        )
    if pending := restore.pending(ground.site):
        raise Refused(
            f"{pending.to} holds the copy of an unfinished restore, which the drill would remove",
            hint="repeat that restore, or: kbpg restore --discard",
        )
    return ground.leader()


def have_backup(ground: Ground, target: str) -> None:
    """Make a backup where there is none to restore from. Raises `KbpgError`."""
    if not any(each.usable for each in backups.holdings(ground.site).own.backups):
        ground.say("there is no backup yet: one is made")
        backups.back_up(ground.site, lambda *_: None)


def there_and_back(scene: Scene) -> None:
    """Restore the cluster to a moment while clients write, compare the rows, and go back to the data of before.

    Raises `KbpgError`; what was changed until then is taken back by `bring_back`.
    """
    moment = _moment(scene)
    scene.happened("noted", f"the moment to go back to: {moment.at:%H:%M:%S.%f} UTC")
    scene.workload.go_on(moment.known, scene.clock() + 30.0)  # each client has a later row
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
    scene.happened("returned", f"{leader(site)} leads with the data of before the restore")


def _moment(scene: Scene) -> Moment:
    """Return the time by the clock of the leader, whose transactions have their times from it. Raises `KbpgError`."""
    ground, asked = scene.ground, scene.clock()
    (at,) = _ask(ground, ground.leader(), "select extract(epoch from clock_timestamp())::float8")[0]
    return Moment(datetime.fromtimestamp(float(at), UTC), asked, scene.clock())


def _restore_copy(site: Site, moment: datetime) -> Change:
    """Restore a copy as of the moment on a replica's host, and return the change-over to it. Raises `KbpgError`."""

    def refuse(ground: object) -> None:
        raise Refused("no disk has space for a second copy of the data, and a drill removes no replica")

    request = restore_copy.CopyRequest(moment.isoformat(), Target("time", moment.isoformat()))
    return restore_copy.make_copy(site, request, refuse, lambda *_: None).change


def _rows(ground: Ground, name: str) -> tuple[int, set[tuple[int, int]]]:
    """Return the timeline that a node writes on, and the drill's rows it has. Raises `KbpgError`."""
    timeline = "('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int"
    (number,) = _ask(ground, name, f"select {timeline}")[0]
    return int(number), {(row[0], row[1]) for row in _ask(ground, name, f"select client, n from {TABLE}")}  # noqa: S608


def _ask(ground: Ground, name: str, query: str) -> list[tuple[Any, ...]]:
    """Ask the drill's database on a node. Raises `HostError`."""
    try:
        with sql.connect(
            ground.links.connected[name], ground.context.superuser(DRILL_DATABASE)
        ) as connection:
            return connection.execute(query.encode()).fetchall()
    except (OSError, psycopg.Error) as error:
        raise HostError(name, f"the drill's rows cannot be read: {error}") from error


def _misplaced(
    scene: Scene,
    attempts: Sequence[Attempt],
    rows: set[tuple[int, int]],
    moment: Moment,
    before: float,
    timeline: int,
) -> list[str]:
    """Return what is wrong with the rows of the restored data: those up to the moment are there, and no later one.

    A write that was under way at the moment may be on either side. `timeline` is that of the restored data.
    """
    known = [
        each for each in attempts if each.outcome is AttemptOutcome.ACKNOWLEDGED and each.timeline != timeline
    ]
    earlier = {(each.client, n) for each in known if each.ended < moment.asked for n in each.numbers}
    later = {(each.client, n) for each in known if each.begun > moment.known for n in each.numbers}
    scene.happened(
        "restored",
        f"restored in {before - moment.known:.1f} s, clients changed over: {len(earlier & rows)} rows up to the "
        f"moment are there, {len(later - rows)} later ones are not",
    )
    found = []
    if not earlier or not later:
        found.append("no rows were written before the moment, or none after it")
    if missing := earlier - rows:
        found.append(f"{len(missing)} rows from before the moment are not in the restored data")
    if extra := later & rows:
        found.append(f"{len(extra)} rows from after the moment are in the restored data")
    return found


def go_back(site: Site) -> None:
    """Let clients change over to the data of before the last restore. Raises `KbpgError`."""
    restore.change_over(site, restore.prepare_undo(site))


def bring_back(site: Site, target: str) -> None:
    """Let the data that `target` led with serve again, where a drill was ended before it did, and remove what else
    the drill made. May be done twice. Raises `KbpgError`.
    """
    if missing := [name for name in site.context.db_names if name not in site.hosts]:
        raise KbpgError(f"{', '.join(missing)} cannot be reached", hint="kbpg diagnose")
    restore.end_broken_off(site)
    if target in restore.kept(site):
        if leader(site) == target:
            switchover(site, leaving=target)
        # What was begun there may still run
        site.hosts[target].run(["docker", "restart", "--time", "2", PGBACKREST], timeout=60)
        go_back(site)
    restore.discard(site)
