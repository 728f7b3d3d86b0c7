"""Undo a drill's fault with small idempotent steps, which a later kbpg run can repeat from a state file.

Every drill records its undo steps before it injects the fault, and runs the same steps to repair it.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from pathlib import Path

from kbpg.backup.drills.backups import revert_restore_drill
from kbpg.cluster.replicas import find_primary
from kbpg.drills import host_faults
from kbpg.drills.observer import reconnecting_host_links
from kbpg.engine.context import Context
from kbpg.engine.gather import make_cluster_site
from kbpg.engine.options import Options
from kbpg.errors import HostError, KbpgError, LockHeld
from kbpg.hosts import sql
from kbpg.hosts.controller import LocalHost
from kbpg.hosts.host import Writer
from kbpg.hosts.reconnecting import ReconnectingHosts
from kbpg.inventory.types import DRILL_DATABASE
from kbpg.local import replace_file
from kbpg.operations.patroni_pause import CONTINUE
from kbpg.services.docker import main_containers
from kbpg.services.layout import OWNER, PATRONI, PGBOUNCER, host_paths, repository_server_name
from kbpg.workflow import DRILL_STATE_FILE, OpeningSession, UnfinishedWork


class UndoKind(StrEnum):
    """The type of an undo step. The values are stored in the state file."""

    POWER_ON = "power-on"
    START = "start-containers"
    CONTINUE = "continue"
    RECEIVE = "receive-again"
    REJOIN = "rejoin-network"
    REPOSITORY = "reach-repository"
    REPOSITORY_SERVER = "start-repository"
    BEFORE = "data-of-before"
    RAFT = "start-with-raft"
    DISK = "free-disk"
    LARGE = "leave-small-disk"
    DATABASE = "drop-database"


@dataclass(frozen=True)
class UndoStep:
    """One undo step on `host`, which is "" if the step concerns the whole cluster."""

    kind: UndoKind
    host: str = ""

    @property
    def description(self) -> str:
        return UNDO_STEP_DESCRIPTIONS[self.kind].format(host=self.host)


UNDO_STEP_DESCRIPTIONS: Mapping[UndoKind, str] = {
    UndoKind.POWER_ON: "power on {host}",
    UndoKind.START: "start the containers on {host}",
    UndoKind.CONTINUE: "resume the frozen processes on {host}",
    UndoKind.RECEIVE: "resume the WAL receiver on {host}",
    UndoKind.REJOIN: "end the network partition of {host}",
    UndoKind.REPOSITORY: "unblock connections from {host} to the backup repository",
    UndoKind.REPOSITORY_SERVER: "start the repository server on {host}",
    UndoKind.BEFORE: "return to the data that {host} had before the drill's restore",
    UndoKind.RAFT: "start Patroni on {host} with an empty Raft log",
    UndoKind.DISK: "free the disk space on {host}",
    UndoKind.LARGE: "move {host} back to its original data directory",
    UndoKind.DATABASE: "drop the drill database",
}


# --- Undo steps ---


BOOT_TIMEOUT = 90.0
"""Seconds for a host to boot and accept SSH connections."""
RECONNECT_TIMEOUT = 30.0
"""Seconds to reconnect to a host that was not powered off."""
# Recreates the Raft directory with the owner and mode that step 01 gives it
_START_WITHOUT_RAFT_SCRIPT = (
    '[ -d "$1" ] || { install -d -m 0700 "$1" && chown "$2" "$1"; }; rm -rf "$1".drill-*; docker start "$3"'
)


def run_undo_step(undo: UndoStep, context: Context, links: ReconnectingHosts, controller: Writer) -> None:
    """Run one undo step. Raises `KbpgError`."""
    if undo.kind is UndoKind.POWER_ON:
        host_faults.power_on_hosts(context, controller, undo.host)
        links.discard_connection(undo.host)
        links.call_with_retries(undo.host, BOOT_TIMEOUT, lambda host: host.run(["true"]))
    elif undo.kind is UndoKind.DATABASE:
        _drop_drill_database(context, links, controller)
    elif undo.kind is UndoKind.BEFORE:
        _reconnect_db_hosts(context, links)
        revert_restore_drill(make_cluster_site(context, links.connected_hosts, controller), undo.host)
    elif undo.kind is UndoKind.LARGE:
        _return_to_original_disk(context, links, controller, undo.host)
    else:
        links.call_with_retries(
            undo.host, RECONNECT_TIMEOUT, lambda host: _HOST_UNDO_ACTIONS[undo.kind](context, host)
        )


def _reconnect_db_hosts(context: Context, links: ReconnectingHosts) -> None:
    """Make sure that every db host is connected. Raises `HostError`."""
    for name in context.db_names:
        links.call_with_retries(name, RECONNECT_TIMEOUT, lambda host: host.run(["true"]))


def _start_containers(context: Context, host: Writer) -> None:
    host.run(["docker", "start", *main_containers(context.inventory, host.name).names])


def _start_repository_server(context: Context, host: Writer) -> None:
    host.run(["docker", "start", repository_server_name(context)])


def _unfreeze_processes(context: Context, host: Writer) -> None:
    name = PATRONI if host.name in context.db_names else PGBOUNCER
    host.run(["docker", "exec", name, "sh", "-c", CONTINUE])


def _resume_wal_receiver(context: Context, host: Writer) -> None:
    host_faults.resume_wal_receiver(host)


def _unblock_network(context: Context, host: Writer) -> None:
    host_faults.unblock_network(host)


def _start_with_empty_raft_log(context: Context, host: Writer) -> None:
    host.run(
        ["sh", "-c", _START_WITHOUT_RAFT_SCRIPT, "kbpg-drill", host_paths(context).raft_dir, OWNER, PATRONI]
    )


def _free_disk_space(context: Context, host: Writer) -> None:
    host_faults.free_disk_space(context, host)


_HOST_UNDO_ACTIONS: Mapping[UndoKind, Callable[[Context, Writer], None]] = {
    UndoKind.START: _start_containers,
    UndoKind.CONTINUE: _unfreeze_processes,
    UndoKind.RECEIVE: _resume_wal_receiver,
    UndoKind.REJOIN: _unblock_network,
    UndoKind.REPOSITORY: _unblock_network,
    UndoKind.REPOSITORY_SERVER: _start_repository_server,
    UndoKind.RAFT: _start_with_empty_raft_log,
    UndoKind.DISK: _free_disk_space,
}


def _return_to_original_disk(
    context: Context, links: ReconnectingHosts, controller: Writer, host: str
) -> None:
    """Return a node to its original data directory. That data is stale, so the node must be a replica."""
    if _current_primary(context, links, controller) == host:
        raise KbpgError(
            f"{host} is the primary and still runs on the drill's small file system",
            hint="run kbpg switchover, then try again",
        )
    links.call_on_host(host, lambda found: host_faults.return_to_original_disk(context, found))


def _current_primary(context: Context, links: ReconnectingHosts, controller: Writer) -> str:
    """Return the primary's name. Raises `Refused` if there is none."""
    return find_primary(make_cluster_site(context, links.connected_hosts, controller))


def _drop_drill_database(context: Context, links: ReconnectingHosts, controller: Writer) -> None:
    """Drop the drill database on the primary, terminating its sessions. Raises `KbpgError`."""
    from psycopg.sql import SQL, Identifier

    leading = _current_primary(context, links, controller)
    drop = SQL("drop database if exists {} with (force)").format(Identifier(DRILL_DATABASE))
    try:
        links.call_on_host(leading, lambda host: sql.execute(host, context.superuser_login(), drop))
    except HostError as error:
        raise KbpgError(f"could not drop database {DRILL_DATABASE}: {error}") from error


# --- The state file ---
# It is written before a fault is injected. A running drill holds a lock on it, which is released when its process
# exits for any reason.


LOCK_FILE = "drill.lock"
BETWEEN_DRILLS = "between two"
"""Stored in place of a drill's name while no fault is active."""


@dataclass(frozen=True)
class UndoPlan:
    """The content of the state file: the drill, its target host, and the undo steps in order."""

    drill: str
    target: str
    undo: tuple[UndoStep, ...]

    @property
    def steps_description(self) -> str:
        return ", ".join(act.description for act in self.undo)

    @property
    def interruption_message(self) -> str:
        if self.drill == BETWEEN_DRILLS:
            return "kbpg drill was interrupted between two drills"
        return f"drill {self.drill} was interrupted"


def write_state_file(state: Path, note: UndoPlan) -> None:
    """Write the state file in the directory `state`; call it before injecting a fault. Raises `OSError`."""
    state.mkdir(parents=True, exist_ok=True, mode=0o700)
    acts = [{"kind": act.kind.value, "host": act.host} for act in note.undo]
    document = {"drill": note.drill, "target": note.target, "undo": acts}
    replace_file(state / DRILL_STATE_FILE, (json.dumps(document, indent=2) + "\n").encode(), mode=0o600)


def delete_state_file(state: Path) -> None:
    (state / DRILL_STATE_FILE).unlink(missing_ok=True)


def read_state_file(state: Path) -> UndoPlan | None:
    """Return the state file's content; None if it is missing or unreadable."""
    try:
        document = json.loads((state / DRILL_STATE_FILE).read_text())
        acts = tuple(UndoStep(UndoKind(act["kind"]), str(act["host"])) for act in document["undo"])
        return UndoPlan(str(document["drill"]), str(document["target"]), acts)
    except (OSError, ValueError, KeyError, TypeError):
        return None


@contextlib.contextmanager
def hold_drill_lock(state: Path) -> Iterator[None]:
    """Hold the lock that marks a drill of this inventory as running. Raises `LockHeld` if one already is."""
    state.mkdir(parents=True, exist_ok=True, mode=0o700)
    descriptor = os.open(state / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise LockHeld("another drill is running on this cluster", hint="wait for it to finish") from None
        yield
    finally:
        os.close(descriptor)


def read_interrupted_drill(state: Path) -> UndoPlan | None:
    """Return the undo steps of an interrupted drill; None if there is no state file or the drill is still running.

    Raises `KbpgError` if the file is unreadable.
    """
    path = state / DRILL_STATE_FILE
    if not path.exists():
        return None
    try:
        with hold_drill_lock(state):
            plan = read_state_file(state)
            if plan is None and path.exists():
                raise KbpgError(f"could not read {path}, which lists the faults of an interrupted drill")
            return plan
    except LockHeld:
        return None


# --- Cleanup after an interrupted drill ---


def _power_on_hosts(plan: UndoPlan, opening: OpeningSession) -> None:
    """Power on the hosts that the drill powered off. Raises `KbpgError`."""
    off = [act for act in plan.undo if act.kind is UndoKind.POWER_ON]
    for act in off:
        opening.say(f"{plan.interruption_message}; running undo step: {act.description}")
    if off:
        host_faults.power_on_hosts(opening.context, LocalHost(opening.journal), *(act.host for act in off))


def _run_undo_steps(plan: UndoPlan, opening: OpeningSession) -> None:
    """Run all undo steps, and delete the state file if they succeed. Failures are reported, not raised."""
    context, complete, drill = opening.context, True, plan.interruption_message
    with reconnecting_host_links(context.inventory, opening.options, opening.journal, opening.hosts) as links:
        for act in plan.undo:
            try:
                run_undo_step(act, context, links, LocalHost(opening.journal))
            except KbpgError as error:
                complete = False
                opening.say(f"{drill}; an undo step failed: {error}")
            else:
                opening.say(f"{drill}; undo step done: {act.description}")
    if complete:
        delete_state_file(opening.options.state_directory)


def unfinished(context: Context, options: Options) -> UnfinishedWork | None:
    """Return the interrupted drill; None if it is still running.

    An unreadable state file blocks nothing, because the command may be what repairs the drill's fault.
    """
    try:
        note = read_interrupted_drill(options.state_directory)
    except KbpgError as error:
        warning = f"{error.message}; check the cluster with kbpg diagnose, then delete the file"
        return UnfinishedWork(warning, before_connecting=lambda opening: opening.say(warning))
    if note is None:
        return None
    text = f"{note.interruption_message}; kbpg apply-all will run its undo steps: {note.steps_description}"
    return UnfinishedWork(
        text, before_connecting=partial(_power_on_hosts, note), finish=partial(_run_undo_steps, note)
    )
