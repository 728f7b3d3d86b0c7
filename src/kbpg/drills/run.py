"""Select drills and run one: start clients on a healthy cluster, inject the fault, repair it and verify the rows."""

import random
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import psycopg

from kbpg.common.errors import HostError, KbpgError, Unreachable, UsageError
from kbpg.common.phases import Progress, RecordedProgress
from kbpg.drills import database, host_faults
from kbpg.drills.catalogue import RANDOM, all_drills, find_drill_by_name
from kbpg.drills.model import Drill
from kbpg.drills.observer import DrillCluster, NodeSample, Observer, RunningDrill, wait_until_healthy
from kbpg.drills.undo import (
    UNDO_BETWEEN_DRILLS,
    DrillPhase,
    UndoKind,
    UndoPlan,
    delete_state_file,
    drill_progress,
    run_undo_step,
)
from kbpg.drills.workload import (
    TABLE,
    AccessPath,
    Attempt,
    ClientMix,
    RowVerification,
    StoredRow,
    Workload,
    compare_attempts_with_rows,
    monotonic_since,
)
from kbpg.engine.capability import Capabilities
from kbpg.engine.transport import sql
from kbpg.inventory.access_rules import application_needs_pooler
from kbpg.inventory.model import Inventory

# --- Selecting drills, before any host is contacted ---


ALL_KEYWORD = "all"
RANDOM_MINUTES = 10.0
"""Default duration of `kbpg drill random`."""


@dataclass(frozen=True)
class DrillRequest:
    """The requested drills: their names, how often to run each, and the seed of a random order.

    `minutes` is the duration of a random run, or otherwise of each drill that is `timed`.
    """

    names: tuple[str, ...]
    times: int = 1
    minutes: float | None = None
    seed: int | None = None

    @property
    def is_random(self) -> bool:
        return RANDOM in self.names


def require_lab_or_confirmation(inventory: Inventory, confirmation: str) -> bool:
    """Return whether the hosts are lab hosts. If not, raise `UsageError` unless the cluster's name was given."""
    if application_needs_pooler(inventory):
        raise UsageError(
            f"a drill logs in as {inventory.cluster.app_user} on every port, which its access rule forbids",
            hint="remove its access.networks and run kbpg apply-all; restore them after the drill",
        )
    lab = host_faults.is_lab_inventory(inventory)
    if not lab and confirmation != inventory.cluster.name:
        raise UsageError(
            f"nothing was done: a drill disrupts the cluster, and {inventory.path} is not a lab inventory",
            hint=f"confirm with --confirm {inventory.cluster.name}, or create disposable hosts with kbpg lab up",
        )
    return lab


def select_runnable_drills(
    order: DrillRequest, inventory: Inventory, confirmation: str, capabilities: Capabilities
) -> tuple[Drill, ...]:
    """Return the requested drills that can run on this inventory's hosts. No host is contacted.

    Raises `UsageError` if these are not lab hosts and the cluster's name was not given, and for a drill that does
    not exist, is lab-only, or needs something that the inventory lacks.
    """
    lab = require_lab_or_confirmation(inventory, confirmation)
    if {ALL_KEYWORD, RANDOM} & set(order.names):
        found = [
            drill
            for drill in all_drills(capabilities)
            if not _reason_drill_cannot_run(drill, inventory, lab=lab)
        ]
    else:
        found = [find_drill_by_name(name, capabilities) for name in order.names]
    for drill in found:
        if problem := _reason_drill_cannot_run(drill, inventory, lab=lab):
            raise UsageError(f"{drill.name}: {problem}")
    if order.minutes is None or order.is_random:
        return tuple(found)
    return tuple(replace(drill, hold=order.minutes * 60) if drill.timed else drill for drill in found)


def describe_skipped_drills(
    order: DrillRequest, inventory: Inventory, drills: Sequence[Drill], capabilities: Capabilities
) -> list[str]:
    if not {ALL_KEYWORD, RANDOM} & set(order.names):
        return []
    chosen = {drill.name for drill in drills}
    lab = host_faults.is_lab_inventory(inventory)
    return [
        f"skipping {drill.name}: {_reason_drill_cannot_run(drill, inventory, lab=lab)}"
        for drill in all_drills(capabilities)
        if drill.name not in chosen
    ]


def _reason_drill_cannot_run(drill: Drill, inventory: Inventory, *, lab: bool) -> str:
    if drill.lab and not lab:
        return "it runs only on lab hosts"
    if drill.power and not lab and not (inventory.drills.power_off and inventory.drills.power_on):
        return "it powers hosts off, but the inventory does not set drills.power_off and drills.power_on"
    if not inventory.has_failover:
        return "there is only one db host, so there is no failover to test"
    return drill.unavailable(inventory)


def drills_in_run_order(order: DrillRequest, drills: Sequence[Drill]) -> Iterator[Drill]:
    """Yield the drills to run: each `times` times, or in a seeded random order until the time is up."""
    if not order.is_random:
        for _ in range(order.times):
            yield from drills
        return
    ends = time.monotonic() + (RANDOM_MINUTES if order.minutes is None else order.minutes) * 60
    dice = random.Random(order.seed)  # noqa: S311 (repeatable, not secret)
    while time.monotonic() < ends:
        yield dice.choice(drills)


# --- Running one drill ---


WARM_UP_SECONDS = 3.0
"""Seconds that clients run before the fault, to establish a baseline."""
COOL_DOWN_SECONDS = 2.0
"""Seconds that clients keep running once the cluster is healthy again."""
FIRST_SUCCESS_TIMEOUT = 30.0
"""Seconds for the first success of every client."""
CLIENT_RECOVERY_TIMEOUT = 90.0
"""Seconds for every client to resume after a fault: four times the slowest that was measured."""
OLD_PRIMARY_WRITE_INTERVAL = 0.05
"""Seconds between writes of the client that is connected directly to the old primary."""
OLD_PRIMARY_SESSION_TIMEOUT = 300.0
"""Maximum seconds that this client stays connected."""
COUNT_TIMEOUT = 120.0
"""Seconds to read all rows."""


@dataclass(frozen=True)
class Event:
    """An event, `at` seconds after the drill began."""

    at: float
    kind: str
    text: str


@dataclass
class DrillResult:
    """The result of one drill. `problems` are the reasons why it failed; times are in seconds.

    `set_aside` are the timelines whose rows the drill deliberately discarded. `whole`: the cluster became healthy.
    """

    drill: Drill
    target: str
    started: datetime
    fault_at: float = 0.0
    seconds: float = 0.0
    events: list[Event] = field(default_factory=list)
    attempts: dict[AccessPath, list[Attempt]] = field(default_factory=dict)
    node_samples: list[NodeSample] = field(default_factory=list)
    tally: RowVerification | None = None
    problems: list[str] = field(default_factory=list)
    set_aside: set[int] = field(default_factory=set)
    whole: bool = False

    @property
    def passed(self) -> bool:
        return not self.problems

    @property
    def system_identifier(self) -> str:
        """Return the system identifier that the latest primary reported; "" if none did."""
        identifiers = [
            sample.node.system_identifier for sample in self.node_samples if sample.node and sample.is_primary
        ]
        return next((each for each in reversed(identifiers) if each), "")


def run_drill(
    drill_cluster: DrillCluster, drill: Drill, crowd: ClientMix, progress: RecordedProgress[UndoPlan]
) -> DrillResult:
    """Run one drill. Raises `KbpgError` if the drill cannot start."""
    wait_until_healthy(drill_cluster)
    target = drill.aim(drill_cluster)
    undo = drill.undo(drill_cluster.context, target)
    plan = UndoPlan(drill.name, target, (*undo, *UNDO_BETWEEN_DRILLS.undo))
    progress.begin(DrillPhase.PREPARE, plan)
    drill.prepare(drill_cluster, target)
    recreate_drill_table(drill_cluster)
    found = DrillResult(drill, target, datetime.now(UTC))
    clock = monotonic_since(time.monotonic())
    workload = Workload(drill_cluster.context, crowd, clock)
    with Observer(drill_cluster.context, drill_cluster.links, clock) as observer:
        workload.start()
        try:
            _run_drill_phases(drill_cluster, found, workload, observer)
        finally:
            workload.stop()
        found.seconds = clock()
    found.attempts = {access: workload.attempts(access) for access in AccessPath}
    found.node_samples = sorted(observer.node_samples, key=lambda sample: sample.at)
    _verify_stored_rows(
        drill_cluster, found, workload.attempts(AccessPath.POOLED, AccessPath.DIRECT, AccessPath.INSIDE)
    )
    return found


def _run_drill_phases(
    drill_cluster: DrillCluster, found: DrillResult, workload: Workload, observer: Observer
) -> None:
    """Warm up, inject the fault, repair it and await recovery. Errors are recorded and do not prevent the repair."""
    drill, target = found.drill, found.target
    clock = workload.clock

    def record_event(kind: str, text: str) -> None:
        found.events.append(Event(clock(), kind, text))
        drill_cluster.report(f"{clock() - found.fault_at:6.1f} s  {text}")

    running = RunningDrill(
        drill_cluster, target, workload, clock, record_event, drill.hold, found.problems, found.set_aside
    )
    workload.wait_for_clients_to_succeed(0.0, FIRST_SUCCESS_TIMEOUT)
    time.sleep(WARM_UP_SECONDS)
    if drill.inside:
        workload.start_extra_client(
            AccessPath.INSIDE,
            lambda failed: _connect_bypassing_proxies(drill_cluster, target),
            OLD_PRIMARY_WRITE_INTERVAL,
        )
        time.sleep(1.0)
    try:
        drill.approach(drill_cluster, target)
        found.fault_at = clock()
        record_event("fault", f"{target}: {drill.summary}" if target else drill.summary)
        _inject_fault_and_wait(found, running)
    except KbpgError as error:
        found.problems.append(error.message)
    if drill.needs_undo:
        _undo_fault(drill_cluster, found, record_event)
    try:
        drill.afterwards(running)
        leader = wait_until_healthy(drill_cluster, observer)
        found.whole = True
        record_event(
            "redundant", f"healthy: {leader} is the primary, replicas stream, all members and proxies are up"
        )
        workload.wait_for_clients_to_succeed(
            clock() + COOL_DOWN_SECONDS, clock() + COOL_DOWN_SECONDS + FIRST_SUCCESS_TIMEOUT
        )
    except KbpgError as error:
        found.problems.append(error.message)


def _inject_fault_and_wait(found: DrillResult, running: RunningDrill) -> None:
    """Inject the fault, then wait until clients resume or for its planned duration. Raises `KbpgError`."""
    drill = found.drill
    clock = running.clock
    progress = Progress(running.drill_cluster.report)
    progress.begin(DrillPhase.INJECT)
    drill.strike(running.drill_cluster, found.target)
    after = clock()  # successes before the fault was in place do not count
    drill.meanwhile(running)
    progress.begin(DrillPhase.FAULT_ACTIVE)
    if drill.planned:
        running.happened("done", "the operation has finished")
    if drill.recovers:
        running.workload.wait_for_clients_to_succeed(
            after + (drill.hold if drill.needs_undo else 0.0), clock() + CLIENT_RECOVERY_TIMEOUT
        )
    else:
        time.sleep(max(0.0, after + drill.hold - clock()))


def _undo_fault(
    drill_cluster: DrillCluster, found: DrillResult, happened: Callable[[str, str], None]
) -> None:
    """Undo the fault, with the same steps that clean up after a killed drill."""
    for act in found.drill.undo(drill_cluster.context, found.target):
        if act.kind == UndoKind.LARGE:
            continue  # deferred until the clients have stopped
        try:
            run_undo_step(act, drill_cluster)
        except KbpgError as error:
            found.problems.append(error.message)
        else:
            happened("mended", f"undo step done: {act.describe(drill_cluster.context.capabilities)}")


def tear_down_drill(
    drill_cluster: DrillCluster, found: DrillResult, progress: RecordedProgress[UndoPlan]
) -> None:
    """Undo the drill's preparation. Raises `KbpgError`."""
    progress.begin(DrillPhase.TEAR_DOWN)
    found.drill.finish(drill_cluster, found.target)
    for act in found.drill.undo(drill_cluster.context, found.target):
        if act.kind == UndoKind.LARGE:
            run_undo_step(act, drill_cluster)
            wait_until_healthy(drill_cluster)
    progress.record(UNDO_BETWEEN_DRILLS)


# --- The drill database ---


@contextmanager
def temporary_drill_database(
    drill_cluster: DrillCluster, state: Path
) -> Iterator[RecordedProgress[UndoPlan]]:
    """Create the drill database, and run the recorded undo steps afterwards. If one fails, the state file is kept."""
    progress = drill_progress(drill_cluster, state)
    progress.record(UNDO_BETWEEN_DRILLS)
    recreate_drill_database(drill_cluster)
    try:
        yield progress
    except KeyboardInterrupt:
        _reopen_connections(drill_cluster)
        raise
    finally:
        with suppress(OSError):
            progress.record()  # the file may have been damaged or deleted meanwhile
        complete = True
        for act in progress.state.undo:
            try:
                run_undo_step(act, drill_cluster)
            except KbpgError as error:
                complete = False
                description = act.describe(drill_cluster.context.capabilities)
                drill_cluster.report(
                    f"cleanup failed: {description}: {error.message}; the next kbpg run will retry"
                )
        if complete:
            delete_state_file(state)


def _reopen_connections(drill_cluster: DrillCluster) -> None:
    """Ctrl-C closes the session's SSH connections, but the cleanup needs the hosts."""
    for name in drill_cluster.context.host_names:
        drill_cluster.links.discard_connection(name)
        with suppress(HostError):
            drill_cluster.reconnect(name, 0)


def recreate_drill_database(drill_cluster: DrillCluster) -> None:
    """Raises `KbpgError`."""
    statements = database.recreate_database(drill_cluster.context.credentials.app_user)
    drill_cluster.execute_on_primary(drill_cluster.context.superuser_login(), *statements)


def recreate_drill_table(drill_cluster: DrillCluster) -> None:
    """Create the empty table that clients write to. Raises `KbpgError`."""
    statements = database.recreate_table(drill_cluster.context.credentials.app_user)
    drill_cluster.execute_on_primary(database.superuser_login(drill_cluster.context), *statements)


def _connect_bypassing_proxies(
    drill_cluster: DrillCluster, name: str
) -> AbstractContextManager[psycopg.Connection[Any]]:
    host = drill_cluster.links.connected_hosts.get(name)
    if host is None:
        raise Unreachable(name, "no connection")
    return sql.connect(
        host, database.superuser_login(drill_cluster.context), seconds=OLD_PRIMARY_SESSION_TIMEOUT
    )


def read_stored_rows(drill_cluster: DrillCluster) -> list[StoredRow]:
    """Return the clients' rows on the current primary. Raises `KbpgError`."""
    query = f"select client, n, count(*) from public.{TABLE} group by client, n"  # noqa: S608 (a constant)
    login = database.superuser_login(drill_cluster.context)
    try:
        leader = drill_cluster.current_primary()
        with sql.connect(
            drill_cluster.links.connected_hosts[leader], login, seconds=COUNT_TIMEOUT
        ) as connection:
            return [StoredRow(*row) for row in connection.execute(query.encode()).fetchall()]
    except (OSError, psycopg.Error, KbpgError, KeyError) as error:
        raise KbpgError(f"could not read the drill's rows to verify them: {error}") from error


def _verify_stored_rows(drill_cluster: DrillCluster, found: DrillResult, attempts: Iterable[Attempt]) -> None:
    """Compare the outcomes that clients saw with the rows on the current primary."""
    try:
        rows = read_stored_rows(drill_cluster)
    except KbpgError as error:
        found.problems.append(error.message)
        return
    found.tally = compare_attempts_with_rows(attempts, rows, found.set_aside)
    found.problems += found.tally.problems
