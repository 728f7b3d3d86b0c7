"""Undo a drill's fault with small idempotent steps, which a later kbpg run can repeat from a state file.

Every drill records its undo steps before it injects the fault, and runs the same steps to repair it.
"""

import contextlib
import fcntl
import json
import os
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass
from enum import StrEnum
from functools import partial
from pathlib import Path

from psycopg.sql import SQL, Identifier

from kbpg.cluster.workflow import DRILL_STATE_FILE, OpeningSession, UnfinishedWork
from kbpg.common.durable import fsync
from kbpg.common.errors import HostError, KbpgError, LockHeld
from kbpg.common.local import replace_file
from kbpg.common.phases import Begins, Phase, Progress, RecordedProgress
from kbpg.drills import host_faults, stalls
from kbpg.drills.observer import DrillCluster, reconnecting_host_links
from kbpg.engine.capability import Capabilities, HookKind, Hooks
from kbpg.engine.context import Context
from kbpg.engine.options import Options
from kbpg.engine.transport.controller import LocalHost
from kbpg.engine.transport.host import Writer
from kbpg.inventory.types import DRILL_DATABASE
from kbpg.operations.patroni_pause import CONTINUE
from kbpg.services.docker import main_containers
from kbpg.services.layout import OWNER, PATRONI, PGBOUNCER, host_paths


class DrillPhase(Phase):
    """The state file lists the undo steps during all of them. A drill is never resumed, only undone."""

    PREPARE = Begins()
    INJECT = Begins()
    FAULT_ACTIVE = Begins()
    UNDO_STEP = Begins()
    TEAR_DOWN = Begins()


class UndoKind(StrEnum):
    """The core's types of undo step; capabilities add theirs. The values are stored in the state file."""

    POWER_ON = "power-on"
    START = "start-containers"
    CONTINUE = "continue"
    STALL = "stall"
    RECEIVE = "receive-again"
    REJOIN = "rejoin-network"
    RAFT = "start-with-raft"
    DISK = "free-disk"
    LARGE = "leave-small-disk"
    DATABASE = "drop-database"


@dataclass(frozen=True)
class UndoAction:
    """What a type of undo step does. `description` may contain {host}, and `run` is given that host's name."""

    description: str
    run: Callable[[DrillCluster, str], object]

    @classmethod
    def on_host(cls, description: str, action: Callable[[Context, Writer], object]) -> UndoAction:
        def run(drill_cluster: DrillCluster, name: str) -> None:
            drill_cluster.links.call_with_retries(
                name, RECONNECT_TIMEOUT, partial(action, drill_cluster.context)
            )

        return cls(description, run)


@dataclass(frozen=True)
class UndoHooks(Hooks):
    kind = HookKind.UNDO

    actions: Mapping[str, UndoAction]
    """The types of undo step that a capability's drills and soak events use, by their name in the state file."""


@dataclass(frozen=True)
class UndoStep:
    """One undo step on `host`, which is "" if the step concerns the whole cluster."""

    kind: str
    host: str = ""

    def describe(self, capabilities: Capabilities) -> str:
        return undo_actions(capabilities)[self.kind].description.format(host=self.host)


# --- Undo steps ---


BOOT_TIMEOUT = 90.0
"""Seconds for a host to boot and accept SSH connections."""
RECONNECT_TIMEOUT = 30.0
"""Seconds to reconnect to a host that was not powered off."""
# Recreates the Raft directory with the owner and mode that step 01 gives it
_START_WITHOUT_RAFT_SCRIPT = (
    '[ -d "$1" ] || { install -d -m 0700 "$1" && chown "$2" "$1"; }; rm -rf "$1".drill-*; docker start "$3"'
)


def run_undo_step(step: UndoStep, drill_cluster: DrillCluster) -> None:
    """Raises `KbpgError`."""
    Progress(drill_cluster.report).begin(DrillPhase.UNDO_STEP)
    undo_actions(drill_cluster.context.capabilities)[step.kind].run(drill_cluster, step.host)


def _power_on(drill_cluster: DrillCluster, name: str) -> None:
    try:
        host_faults.power_on_hosts(drill_cluster.context, drill_cluster.controller, name)
    except HostError as error:  # some commands fail for a host that is already on
        drill_cluster.report(f"warning: {error}; waiting for {name} anyway")
    drill_cluster.links.discard_connection(name)
    drill_cluster.reconnect(name, BOOT_TIMEOUT)


def _start_containers(context: Context, host: Writer) -> None:
    host.run(["docker", "start", *main_containers(context.inventory, host.name).names])


def _unfreeze_processes(context: Context, host: Writer) -> None:
    name = PATRONI if host.name in context.db_names else PGBOUNCER
    host.run(["docker", "exec", name, "sh", "-c", CONTINUE])


def _start_with_empty_raft_log(context: Context, host: Writer) -> None:
    directory = host_paths(context).raft_dir
    host.run(["sh", "-c", _START_WITHOUT_RAFT_SCRIPT, "kbpg-drill", directory, OWNER, PATRONI])


def _return_to_original_disk(drill_cluster: DrillCluster, name: str) -> None:
    """Return a node to its original data directory. That data is stale, so the node must be a replica."""
    if drill_cluster.current_primary() == name:
        raise KbpgError(
            f"{name} is the primary and still runs on the drill's small file system",
            hint="run kbpg switchover, then try again",
        )
    drill_cluster.links.call_on_host(
        name, partial(host_faults.return_to_original_disk, drill_cluster.context)
    )


def _drop_drill_database(drill_cluster: DrillCluster, _: str) -> None:
    """Drop the drill database on the primary, terminating its sessions."""
    drop = SQL("drop database if exists {} with (force)").format(Identifier(DRILL_DATABASE))
    try:
        drill_cluster.execute_on_primary(drill_cluster.context.superuser_login(), drop)
    except HostError as error:
        raise KbpgError(f"could not drop database {DRILL_DATABASE}: {error}") from error


def undo_actions(capabilities: Capabilities) -> Mapping[str, UndoAction]:
    on_host = UndoAction.on_host
    actions: dict[str, UndoAction] = {
        UndoKind.POWER_ON: UndoAction("power on {host}", _power_on),
        UndoKind.START: on_host("start the containers on {host}", _start_containers),
        UndoKind.CONTINUE: on_host("resume the frozen processes on {host}", _unfreeze_processes),
        UndoKind.STALL: on_host(
            "resume PostgreSQL's processes on {host}", lambda _, host: stalls.resume_processes(host)
        ),
        UndoKind.RECEIVE: on_host(
            "resume the WAL receiver on {host}", lambda _, host: host_faults.resume_wal_receiver(host)
        ),
        UndoKind.REJOIN: on_host(
            "end the network partition of {host}", lambda _, host: host_faults.unblock_network(host)
        ),
        UndoKind.RAFT: on_host("start Patroni on {host} with an empty Raft log", _start_with_empty_raft_log),
        UndoKind.DISK: on_host("free the disk space on {host}", host_faults.free_disk_space),
        UndoKind.LARGE: UndoAction(
            "move {host} back to its original data directory", _return_to_original_disk
        ),
        UndoKind.DATABASE: UndoAction("drop the drill database", _drop_drill_database),
    }
    for hooks in capabilities.hooks(UndoHooks):
        actions.update(hooks.actions)
    return actions


# --- The state file ---
# It is written before a fault is injected. A running drill holds a lock on it, which is released when its process
# exits for any reason.


LOCK_FILE = "drill.lock"
BETWEEN_DRILLS = "between two"
"""Stored in place of a drill's name while no fault is active."""


@dataclass(frozen=True)
class UndoPlan:
    drill: str
    target: str
    undo: tuple[UndoStep, ...]

    def describe_steps(self, capabilities: Capabilities) -> str:
        return ", ".join(act.describe(capabilities) for act in self.undo)

    @property
    def interruption_message(self) -> str:
        if self.drill == BETWEEN_DRILLS:
            return "kbpg drill was interrupted between two drills"
        return f"drill {self.drill} was interrupted"


UNDO_BETWEEN_DRILLS = UndoPlan(BETWEEN_DRILLS, "", (UndoStep(UndoKind.DATABASE),))
"""What remains to be undone while no fault is active."""


def write_state_file(state: Path, note: UndoPlan) -> None:
    """Write the state file in the directory `state`. Raises `OSError`."""
    state.mkdir(parents=True, exist_ok=True, mode=0o700)
    replace_file(state / DRILL_STATE_FILE, (json.dumps(asdict(note), indent=2) + "\n").encode(), mode=0o600)
    fsync(state)


def drill_progress(drill_cluster: DrillCluster, directory: Path) -> RecordedProgress[UndoPlan]:
    """Return the progress whose state file is in `directory`. Record a fault's undo steps before injecting it."""

    def save(plan: UndoPlan) -> UndoPlan:
        write_state_file(directory, plan)
        return plan

    return RecordedProgress(UNDO_BETWEEN_DRILLS, save, drill_cluster.report)


def delete_state_file(state: Path) -> None:
    (state / DRILL_STATE_FILE).unlink(missing_ok=True)


def read_state_file(state: Path, capabilities: Capabilities) -> UndoPlan | None:
    """Return the state file's content; None if it is missing or unreadable."""
    try:
        document = json.loads((state / DRILL_STATE_FILE).read_text())
        acts = tuple(UndoStep(str(act["kind"]), str(act["host"])) for act in document["undo"])
        if any(act.kind not in undo_actions(capabilities) for act in acts):
            return None
        return UndoPlan(str(document["drill"]), str(document["target"]), acts)
    except OSError, ValueError, KeyError, TypeError:
        return None


@contextlib.contextmanager
def hold_drill_lock(state: Path) -> Iterator[None]:
    """Hold the lock that marks a drill of this inventory as running. Raises `LockHeld` if one already is."""
    state.mkdir(parents=True, exist_ok=True, mode=0o700)
    with os.fdopen(os.open(state / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600), "rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise LockHeld("another drill is running on this cluster", hint="wait for it to finish") from None
        yield


def read_interrupted_drill(state: Path, capabilities: Capabilities) -> UndoPlan | None:
    """Return the undo steps of an interrupted drill; None if there is no state file or the drill is still running.

    Raises `KbpgError` if the file is unreadable.
    """
    path = state / DRILL_STATE_FILE
    if not path.exists():
        return None
    try:
        with hold_drill_lock(state):
            plan = read_state_file(state, capabilities)
            if plan is None and path.exists():
                raise KbpgError(f"could not read {path}, which lists the faults of an interrupted drill")
            return plan
    except LockHeld:
        return None


# --- Cleanup after an interrupted drill ---


def _power_on_hosts(plan: UndoPlan, opening: OpeningSession) -> None:
    """Power on the hosts that the drill powered off. A failure must not block an emergency command."""
    off = [act for act in plan.undo if act.kind == UndoKind.POWER_ON]
    for act in off:
        description = act.describe(opening.context.capabilities)
        opening.report(f"{plan.interruption_message}; running undo step: {description}")
    if off:
        with contextlib.suppress(KbpgError):  # `_run_undo_steps` tries again, and reports the error
            host_faults.power_on_hosts(
                opening.context, LocalHost(opening.journal), *(act.host for act in off)
            )


def _run_undo_steps(plan: UndoPlan, opening: OpeningSession) -> None:
    """Run all undo steps, and delete the state file if they succeed. Failures are reported, not raised."""
    context = opening.context
    complete = True
    drill = plan.interruption_message
    with reconnecting_host_links(context.inventory, opening.options, opening.journal, opening.hosts) as links:
        drill_cluster = DrillCluster(context, links, LocalHost(opening.journal), opening.report)
        for act in plan.undo:
            try:
                run_undo_step(act, drill_cluster)
            except KbpgError as error:
                complete = False
                opening.report(f"{drill}; an undo step failed: {error}")
            else:
                opening.report(f"{drill}; undo step done: {act.describe(context.capabilities)}")
    if complete:
        delete_state_file(opening.options.state_directory)


def unfinished(context: Context, options: Options) -> UnfinishedWork | None:
    """Return the interrupted drill; None if it is still running.

    An unreadable state file blocks nothing, because the command may be what repairs the drill's fault.
    """
    try:
        note = read_interrupted_drill(options.state_directory, context.capabilities)
    except KbpgError as error:
        warning = f"{error.message}; check the cluster with kbpg diagnose, then delete the file"
        return UnfinishedWork(warning, before_connecting=lambda opening: opening.report(warning))
    if note is None:
        return None
    steps = note.describe_steps(context.capabilities)
    text = f"{note.interruption_message}; kbpg apply-all will run its undo steps: {steps}"
    return UnfinishedWork(
        text, before_connecting=partial(_power_on_hosts, note), finish=partial(_run_undo_steps, note)
    )
