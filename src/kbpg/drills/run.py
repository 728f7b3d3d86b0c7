"""Select drills and run one: start clients on a healthy cluster, inject the fault, repair it and verify the rows."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import psycopg
from psycopg.sql import SQL, Identifier

from kbpg.backup.drills.backups import ports
from kbpg.drills import host_faults
from kbpg.drills import undo as note
from kbpg.drills.catalogue import ALL, RANDOM, Drill, named
from kbpg.drills.observer import Ground, Look, Observer, Scene, await_whole
from kbpg.drills.undo import Undo, UndoKind, perform
from kbpg.drills.workload import (
    TABLE,
    Access,
    Attempt,
    Crowd,
    StoredRow,
    Tally,
    Workload,
    compare,
    monotonic_since,
)
from kbpg.errors import KbpgError, Unreachable, UsageError
from kbpg.hosts import sql
from kbpg.inventory.model import Inventory
from kbpg.inventory.types import DRILL_DATABASE

# --- Selecting drills, before any host is contacted ---


EVERYTHING = "all"
RANDOM_MINUTES = 10.0
"""Default duration of `kbpg drill random`."""


@dataclass(frozen=True)
class Order:
    """The requested drills: their names, how often to run each, and the seed of a random order.

    `minutes` is the duration of a random run, or otherwise of each drill that is `timed`.
    """

    names: tuple[str, ...]
    times: int = 1
    minutes: float | None = None
    seed: int | None = None

    @property
    def random(self) -> bool:
        return RANDOM in self.names


def require_permission(inventory: Inventory, i_mean_it: str) -> bool:
    """Return whether the hosts are lab hosts. If not, raise `UsageError` unless the cluster's name was given."""
    lab = host_faults.of_a_lab(inventory)
    if not lab and i_mean_it != inventory.cluster.name:
        raise UsageError(
            f"nothing was done: a drill disrupts the cluster, and {inventory.path} is not a lab inventory",
            hint=f"confirm with --i-mean-it {inventory.cluster.name}, or create disposable hosts with kbpg lab up",
        )
    return lab


def allowed(order: Order, inventory: Inventory, i_mean_it: str) -> tuple[Drill, ...]:
    """Return the requested drills that can run on this inventory's hosts. No host is contacted.

    Raises `UsageError` if these are not lab hosts and the cluster's name was not given, and for a drill that does
    not exist, is lab-only, or needs something that the inventory lacks.
    """
    lab = require_permission(inventory, i_mean_it)
    everything = bool({EVERYTHING, RANDOM} & set(order.names))
    chosen = ALL if everything else tuple(named(name) for name in order.names)
    found = [
        drill for drill in chosen if not (problem := _problem(drill, inventory, lab=lab)) or not everything
    ]
    for drill in () if everything else found:
        if problem := _problem(drill, inventory, lab=lab):
            raise UsageError(f"{drill.name}: {problem}")
    return tuple(_lasting(drill, order) for drill in found)


def _lasting(drill: Drill, order: Order) -> Drill:
    if not drill.timed or order.random or order.minutes is None:
        return drill
    return replace(drill, hold=order.minutes * 60)


def left_out(order: Order, inventory: Inventory, drills: Sequence[Drill]) -> list[str]:
    """Return a message for each drill that `all` or `random` skips, with the reason."""
    if not {EVERYTHING, RANDOM} & set(order.names):
        return []
    chosen, lab = {drill.name for drill in drills}, host_faults.of_a_lab(inventory)
    return [
        f"skipping {drill.name}: {_problem(drill, inventory, lab=lab)}"
        for drill in ALL
        if drill.name not in chosen
    ]


def _problem(drill: Drill, inventory: Inventory, *, lab: bool) -> str:
    """Return why a drill cannot run on these hosts, or ""."""
    if drill.lab and not lab:
        return "it runs only on lab hosts"
    if drill.power and not lab and not (inventory.drills.power_off and inventory.drills.power_on):
        return "it powers hosts off, but the inventory does not set drills.power_off and drills.power_on"
    if drill.backups and inventory.backup is None:
        return "the inventory has no `backup:`"
    if drill.name == "repository-away" and not ports(inventory):
        return "the repository is a directory on the db hosts, so there is no connection to block"
    if drill.name == "proxy-poweroff" and len(inventory.proxies) < 2:
        return "there is only one proxy, so clients have no other to reconnect to"
    return ""


def sequence(order: Order, drills: Sequence[Drill]) -> Iterator[Drill]:
    """Yield the drills to run: each `times` times, or in a seeded random order until the time is up."""
    if not order.random:
        for _ in range(order.times):
            yield from drills
        return
    ends = time.monotonic() + (RANDOM_MINUTES if order.minutes is None else order.minutes) * 60
    dice = random.Random(order.seed)  # noqa: S311 (repeatable, not secret)
    while time.monotonic() < ends:
        yield dice.choice(drills)


# --- Running one drill ---


WARM = 3.0
"""Seconds that clients run before the fault, to establish a baseline."""
TAIL = 2.0
"""Seconds that clients keep running once the cluster is healthy again."""
BEGIN = 30.0
"""Seconds for the first success of every client."""
AGAIN = 90.0
"""Seconds for every client to resume after a fault: four times the slowest that was measured."""
INSIDE_PAUSE = 0.05
"""Seconds between writes of the client that is connected directly to the old primary."""
INSIDE_LONGEST = 300.0
"""Maximum seconds that this client stays connected."""
COUNT_TIMEOUT = 120.0
"""Seconds to read all rows."""


BETWEEN = note.UndoNote(note.BETWEEN_DRILLS, "", (Undo(UndoKind.DATABASE),))
"""What remains to be undone while no fault is active."""


@dataclass(frozen=True)
class Event:
    """An event, `at` seconds after the drill began."""

    at: float
    kind: str
    text: str


@dataclass
class Drilled:
    """The result of one drill. `problems` are the reasons why it failed; times are in seconds.

    `set_aside` are the timelines whose rows the drill deliberately discarded. `whole`: the cluster became healthy.
    """

    drill: Drill
    target: str
    started: datetime
    fault_at: float = 0.0
    seconds: float = 0.0
    events: list[Event] = field(default_factory=list)
    attempts: dict[Access, list[Attempt]] = field(default_factory=dict)
    looks: list[Look] = field(default_factory=list)
    tally: Tally | None = None
    problems: list[str] = field(default_factory=list)
    set_aside: set[int] = field(default_factory=set)
    whole: bool = False

    @property
    def passed(self) -> bool:
        return not self.problems

    @property
    def system_identifier(self) -> str:
        """Return the system identifier that the latest primary reported; "" if none did."""
        told = [look.node.system_identifier for look in self.looks if look.node and look.leads]
        return next((each for each in reversed(told) if each), "")


def run(ground: Ground, drill: Drill, crowd: Crowd, state: Path) -> Drilled:
    """Run one drill; `state` is the directory of the state file. Raises `KbpgError` if the drill cannot start."""
    await_whole(ground)
    target = drill.aim(ground)
    undo = drill.undo(ground.context, target)
    note.write(state, note.UndoNote(drill.name, target, (*undo, *BETWEEN.undo)))
    drill.prepare(ground, target)
    fresh_table(ground)
    found = Drilled(drill, target, datetime.now(UTC))
    clock = monotonic_since(time.monotonic())
    workload = Workload(ground.context, crowd, clock)
    with Observer(ground.context, ground.links, clock) as observer:
        with _working(workload):
            _go_through(ground, found, workload, observer, clock)
        found.seconds = clock()
    found.attempts = {access: workload.attempts(access) for access in Access}
    found.looks = sorted(observer.looks, key=lambda look: look.at)
    _count(ground, found, workload.attempts(Access.POOLED, Access.DIRECT, Access.INSIDE))
    return found


@contextmanager
def _working(workload: Workload) -> Iterator[None]:
    workload.start()
    try:
        yield
    finally:
        workload.stop()


def _go_through(
    ground: Ground, found: Drilled, workload: Workload, observer: Observer, clock: Callable[[], float]
) -> None:
    """Warm up, inject the fault, repair it and await recovery. Errors are recorded and do not prevent the repair."""
    drill, target = found.drill, found.target

    def happened(kind: str, text: str) -> None:
        found.events.append(Event(clock(), kind, text))
        ground.say(f"{clock() - found.fault_at:6.1f} s  {text}")

    scene = Scene(ground, target, workload, clock, happened, drill.hold, found.problems, found.set_aside)
    workload.go_on(0.0, BEGIN)
    time.sleep(WARM)
    if drill.inside:
        workload.join(Access.INSIDE, lambda failed: _inside(ground, target), INSIDE_PAUSE)
        time.sleep(1.0)
    try:
        drill.approach(ground, target)
        found.fault_at = clock()
        happened("fault", f"{target}: {drill.summary}" if target else drill.summary)
        _strike(found, scene)
    except KbpgError as error:
        found.problems.append(error.message)
    if drill.mends:
        _mend(ground, found, happened)
    try:
        drill.afterwards(scene)
        leader = await_whole(ground, observer)
        found.whole = True
        happened(
            "redundant", f"healthy: {leader} is the primary, replicas stream, Raft and all proxies are up"
        )
        workload.go_on(clock() + TAIL, clock() + TAIL + BEGIN)
    except KbpgError as error:
        found.problems.append(error.message)


def _strike(found: Drilled, scene: Scene) -> None:
    """Inject the fault, then wait until clients resume or for its planned duration. Raises `KbpgError`."""
    drill, clock = found.drill, scene.clock
    drill.strike(scene.ground, found.target)
    after = clock()  # successes before the fault was in place do not count
    drill.meanwhile(scene)
    if drill.planned:
        scene.happened("done", "the operation has finished")
    if drill.recovers:
        scene.workload.go_on(after + (drill.hold if drill.mends else 0.0), clock() + AGAIN)
    else:
        time.sleep(max(0.0, after + drill.hold - clock()))


def _mend(ground: Ground, found: Drilled, happened: Callable[[str, str], None]) -> None:
    """Undo the fault, with the same steps that clean up after a killed drill."""
    for act in found.drill.undo(ground.context, found.target):
        if act.kind is UndoKind.LARGE:
            continue  # deferred until the clients have stopped
        try:
            perform(act, ground.context, ground.links, ground.controller)
        except KbpgError as error:
            found.problems.append(error.message)
        else:
            happened("mended", f"undo step done: {act.text}")


def end(ground: Ground, found: Drilled, state: Path) -> None:
    """Undo the drill's preparation. Raises `KbpgError`."""
    found.drill.finish(ground, found.target)
    for act in found.drill.undo(ground.context, found.target):
        if act.kind is UndoKind.LARGE:
            perform(act, ground.context, ground.links, ground.controller)
            await_whole(ground)
    note.write(state, BETWEEN)


# --- The drill database ---


def make_database(ground: Ground) -> None:
    """Drop and recreate the drill database, owned by the application user. Raises `KbpgError`."""
    name, owner = Identifier(DRILL_DATABASE), Identifier(ground.context.credentials.app_user)
    drop = SQL("drop database if exists {} with (force)").format(name)
    create = SQL("create database {} owner {}").format(name, owner)
    leader = ground.leader()
    ground.links.ask(leader, lambda host: sql.execute(host, ground.context.superuser(), drop, create))


def fresh_table(ground: Ground) -> None:
    """Create the empty table that clients write to. Raises `KbpgError`."""
    table, user = Identifier(TABLE), Identifier(ground.context.credentials.app_user)
    statements = (
        SQL("drop table if exists {}").format(table),
        SQL("create table {} (client int not null, n int not null)").format(table),
        # Deliberately not unique, so that a duplicated row can be detected
        SQL("create index on {} (client, n)").format(table),
        SQL("grant select, insert on {} to {}").format(table, user),
    )
    login, leader = ground.context.superuser(DRILL_DATABASE), ground.leader()
    ground.links.ask(leader, lambda host: sql.execute(host, login, *statements))


def _inside(ground: Ground, name: str) -> AbstractContextManager[psycopg.Connection[Any]]:
    """Connect directly to the old primary's PostgreSQL over SSH, bypassing the proxies."""
    host = ground.links.connected.get(name)
    if host is None:
        raise Unreachable(name, "no connection")
    return sql.connect(host, ground.context.superuser(DRILL_DATABASE), seconds=INSIDE_LONGEST)


def _count(ground: Ground, found: Drilled, attempts: Iterable[Attempt]) -> None:
    """Compare the outcomes that clients saw with the rows on the current primary."""
    query = f"select client, n, count(*) from {TABLE} group by client, n"  # noqa: S608 (a constant)
    login = ground.context.superuser(DRILL_DATABASE)
    try:
        leader = ground.leader()
        with sql.connect(ground.links.connected[leader], login, seconds=COUNT_TIMEOUT) as connection:
            rows = [StoredRow(*row) for row in connection.execute(query.encode()).fetchall()]
    except (OSError, psycopg.Error, KbpgError, KeyError) as error:
        found.problems.append(f"could not read the drill's rows to verify them: {error}")
        return
    found.tally = compare(attempts, rows, found.set_aside)
    found.problems += found.tally.problems
