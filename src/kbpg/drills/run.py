"""One drill from beginning to end: the cluster is whole, clients work, something breaks, and all is well again."""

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

# --- Which drills are run, in which order, and whether they may be: judged before a connection is opened ---


EVERYTHING = "all"
RANDOM_MINUTES = 10.0
"""How long a random order goes on, unless a person says it."""


@dataclass(frozen=True)
class Order:
    """What was asked for: names, how often each, and for a random order its seed.

    `minutes`: how long a random order goes on, else how long those drills last of which a person may say it.
    """

    names: tuple[str, ...]
    times: int = 1
    minutes: float | None = None
    seed: int | None = None

    @property
    def random(self) -> bool:
        """Return whether the seed decides."""
        return RANDOM in self.names


def require_permission(inventory: Inventory, i_mean_it: str) -> bool:
    """Return whether the hosts are a lab's. For others, raise `UsageError` unless the cluster's name was given."""
    lab = host_faults.of_a_lab(inventory)
    if not lab and i_mean_it != inventory.cluster.name:
        raise UsageError(
            f"nothing was done: {inventory.path} is not a lab's, and a drill breaks the cluster",
            hint=f"--i-mean-it {inventory.cluster.name} says that this cluster may be broken; "
            "kbpg lab up makes one for it",
        )
    return lab


def allowed(order: Order, inventory: Inventory, i_mean_it: str) -> tuple[Drill, ...]:
    """Return the drills that are asked for and may be run on this inventory's hosts. No host is contacted.

    Raises `UsageError` where the hosts are not a lab's and the cluster's name was not given, and for a drill that
    does not exist, that is for a lab only, or that the inventory does not enable.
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
    """Return the drill as long as was asked for."""
    if not drill.timed or order.random or order.minutes is None:
        return drill
    return replace(drill, hold=order.minutes * 60)


def left_out(order: Order, inventory: Inventory, drills: Sequence[Drill]) -> list[str]:
    """Return which of all drills are not among `drills`, though all were asked for, and why."""
    if not {EVERYTHING, RANDOM} & set(order.names):
        return []
    chosen, lab = {drill.name for drill in drills}, host_faults.of_a_lab(inventory)
    return [
        f"{drill.name} is left out: {_problem(drill, inventory, lab=lab)}"
        for drill in ALL
        if drill.name not in chosen
    ]


def _problem(drill: Drill, inventory: Inventory, *, lab: bool) -> str:
    """Return why a drill cannot be run on these hosts, "" where it can."""
    if drill.lab and not lab:
        return "only on the hosts of a lab"
    if drill.power and not lab and not (inventory.drills.power_off and inventory.drills.power_on):
        return "it switches hosts off, and the inventory does not say how (drills: power_off, power_on)"
    if drill.backups and inventory.backup is None:
        return "the inventory has no `backup:`"
    if drill.name == "repository-away" and not ports(inventory):
        return "the repository is a directory of the db hosts: there is no connection to cut"
    if drill.name == "proxy-poweroff" and len(inventory.proxies) < 2:
        return "there is one proxy only: nobody could go on"
    return ""


def sequence(order: Order, drills: Sequence[Drill]) -> Iterator[Drill]:
    """Yield the drills to run: each `times` times, or until the minutes are over as the seed decides."""
    if not order.random:
        for _ in range(order.times):
            yield from drills
        return
    ends = time.monotonic() + (RANDOM_MINUTES if order.minutes is None else order.minutes) * 60
    dice = random.Random(order.seed)  # noqa: S311 (an order that can be repeated, not a secret)
    while time.monotonic() < ends:
        yield dice.choice(drills)


# --- One drill from beginning to end ---


WARM = 3.0
"""Seconds that clients work before something breaks: what is usual has to be seen first."""
TAIL = 2.0
"""Seconds that clients work after all is well."""
BEGIN = 30.0
"""Seconds for the first success of every client."""
AGAIN = 90.0
"""Seconds for every client to go on after a fault: four times the slowest that was measured."""
INSIDE_PAUSE = 0.05
"""Seconds between two writes of the client that is connected to the old leader itself."""
INSIDE_LONGEST = 300.0
"""Seconds that it stays connected at most."""
COUNT_TIMEOUT = 120.0
"""Seconds to read all rows."""


BETWEEN = note.UndoNote("between two", "", (Undo(UndoKind.DATABASE),))
"""What is left to be taken back while nothing is broken."""


@dataclass(frozen=True)
class Event:
    """What happened when, in the drill's seconds."""

    at: float
    kind: str
    text: str


@dataclass
class Drilled:
    """A drill that was run. `problems` are why it did not pass; times in seconds.

    `set_aside` are the timelines whose rows the drill itself put aside.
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
        """Return whether nothing was lost and all is well."""
        return not self.problems

    @property
    def system_identifier(self) -> str:
        """Return that of the cluster's PostgreSQL, by the word of the node that led last; "" where none told it."""
        told = [look.node.system_identifier for look in self.looks if look.node and look.leads]
        return next((each for each in reversed(told) if each), "")


def run(ground: Ground, drill: Drill, crowd: Crowd, state: Path) -> Drilled:
    """Run one drill; `state` is where the note of it is kept. Raises `KbpgError` where it cannot even begin."""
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
    """Warm up, break, wait, mend, wait; what goes wrong on the way is a problem of the drill, and it is mended."""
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
        happened("redundant", f"{leader} leads, every other node streams, Raft is whole, both proxies serve")
        workload.go_on(clock() + TAIL, clock() + TAIL + BEGIN)
    except KbpgError as error:
        found.problems.append(error.message)


def _strike(found: Drilled, scene: Scene) -> None:
    """Break it, and wait until clients go on, or as long as it is to stay broken. Raises `KbpgError`."""
    drill, clock = found.drill, scene.clock
    drill.strike(scene.ground, found.target)
    after = clock()  # what clients did until it was broken says nothing
    drill.meanwhile(scene)
    if drill.planned:
        scene.happened("done", "kbpg is done")
    if drill.recovers:
        scene.workload.go_on(after + (drill.hold if drill.mends else 0.0), clock() + AGAIN)
    else:
        time.sleep(max(0.0, after + drill.hold - clock()))


def _mend(ground: Ground, found: Drilled, happened: Callable[[str, str], None]) -> None:
    """Take the fault back, by the acts that a killed drill is taken back by."""
    for act in found.drill.undo(ground.context, found.target):
        if act.kind is UndoKind.LARGE:
            continue  # once nobody works any more
        try:
            perform(act, ground.context, ground.links, ground.controller)
        except KbpgError as error:
            found.problems.append(error.message)
        else:
            happened("mended", act.text)


def end(ground: Ground, found: Drilled, state: Path) -> None:
    """Put away what the drill was prepared with. Raises `KbpgError`."""
    found.drill.finish(ground, found.target)
    for act in found.drill.undo(ground.context, found.target):
        if act.kind is UndoKind.LARGE:
            perform(act, ground.context, ground.links, ground.controller)
            await_whole(ground)
    note.write(state, BETWEEN)


# --- the drill's database ----------------------------------------------------------------------------------


def make_database(ground: Ground) -> None:
    """Make the drill's database, afresh, for the application's user. Raises `KbpgError`."""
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
        # Not unique on purpose: a row that came twice must be seen
        SQL("create index on {} (client, n)").format(table),
        SQL("grant select, insert on {} to {}").format(table, user),
    )
    login, leader = ground.context.superuser(DRILL_DATABASE), ground.leader()
    ground.links.ask(leader, lambda host: sql.execute(host, login, *statements))


def _inside(ground: Ground, name: str) -> AbstractContextManager[psycopg.Connection[Any]]:
    """Connect to the old leader's PostgreSQL itself, over SSH, past the proxies."""
    host = ground.links.connected.get(name)
    if host is None:
        raise Unreachable(name, "no connection")
    return sql.connect(host, ground.context.superuser(DRILL_DATABASE), seconds=INSIDE_LONGEST)


def _count(ground: Ground, found: Drilled, attempts: Iterable[Attempt]) -> None:
    """Compare what clients were told with the rows on whoever leads now."""
    query = f"select client, n, count(*) from {TABLE} group by client, n"  # noqa: S608 (a constant)
    login = ground.context.superuser(DRILL_DATABASE)
    try:
        leader = ground.leader()
        with sql.connect(ground.links.connected[leader], login, seconds=COUNT_TIMEOUT) as connection:
            rows = [StoredRow(*row) for row in connection.execute(query.encode()).fetchall()]
    except (OSError, psycopg.Error, KbpgError, KeyError) as error:
        found.problems.append(f"the rows cannot be counted: {error}")
        return
    found.tally = compare(attempts, rows, found.set_aside)
    found.problems += found.tally.problems
