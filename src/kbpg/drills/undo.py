"""Undo a drill's fault with small idempotent steps, which a later kbpg run can repeat from a state file.

Every drill records its undo steps before it injects the fault, and runs the same steps to repair it.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

from kbpg.backup.drills.backups import bring_back
from kbpg.cluster.replicas import leader
from kbpg.drills import host_faults
from kbpg.drills.observer import links_to
from kbpg.engine.context import Context
from kbpg.engine.gather import site_of
from kbpg.engine.options import Options
from kbpg.errors import HostError, KbpgError, LockHeld
from kbpg.hosts import sql
from kbpg.hosts.controller import LocalHost
from kbpg.hosts.host import Writer
from kbpg.hosts.reconnecting import Links
from kbpg.inventory.types import DRILL_DATABASE
from kbpg.local import replace_file
from kbpg.operations.patroni_pause import CONTINUE
from kbpg.services.layout import HAPROXY, OWNER, PATRONI, PGBACKREST, PGBOUNCER, layout
from kbpg.unfinished import Opening, Unfinished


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
class Undo:
    """One undo step on `host`, which is "" if the step concerns the whole cluster."""

    kind: UndoKind
    host: str = ""

    @property
    def text(self) -> str:
        return TEXTS[self.kind].format(host=self.host)


TEXTS: Mapping[UndoKind, str] = {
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


BOOT = 90.0
"""Seconds for a host to boot and accept SSH connections."""
ANSWERS = 30.0
"""Seconds to reconnect to a host that was not powered off."""
# Recreates the Raft directory with the owner and mode that step 01 gives it
_RAFT_BACK = (
    '[ -d "$1" ] || { install -d -m 0700 "$1" && chown "$2" "$1"; }; rm -rf "$1".drill-*; docker start "$3"'
)


def perform(undo: Undo, context: Context, links: Links, controller: Writer) -> None:
    """Run one undo step. Raises `KbpgError`."""
    if undo.kind is UndoKind.POWER_ON:
        host_faults.on(context, controller, undo.host)
        links.forget(undo.host)
        links.within(undo.host, BOOT, lambda host: host.run(["true"]))
    elif undo.kind is UndoKind.DATABASE:
        _drop(context, links, controller)
    elif undo.kind is UndoKind.BEFORE:
        _reconnect(context, links)
        bring_back(site_of(context, links.connected, controller), undo.host)
    elif undo.kind is UndoKind.LARGE:
        _leave_small_disk(context, links, controller, undo.host)
    else:
        links.within(undo.host, ANSWERS, lambda host: _ON_HOST[undo.kind](context, host))


def _reconnect(context: Context, links: Links) -> None:
    """Make sure that every db host is connected. Raises `HostError`."""
    for name in context.db_names:
        links.within(name, ANSWERS, lambda host: host.run(["true"]))


def _start(context: Context, host: Writer) -> None:
    db = host.name in context.db_names
    host.run(["docker", "start", *((PATRONI,) if db else (HAPROXY, PGBOUNCER))])


def _start_repository(context: Context, host: Writer) -> None:
    host.run(["docker", "start", PGBACKREST])


def _go_on(context: Context, host: Writer) -> None:
    name = PATRONI if host.name in context.db_names else PGBOUNCER
    host.run(["docker", "exec", name, "sh", "-c", CONTINUE])


def _receive(context: Context, host: Writer) -> None:
    host_faults.receive_again(host)


def _rejoin(context: Context, host: Writer) -> None:
    host_faults.rejoin(host)


def _raft(context: Context, host: Writer) -> None:
    host.run(["sh", "-c", _RAFT_BACK, "kbpg-drill", layout(context).raft, OWNER, PATRONI])


def _room(context: Context, host: Writer) -> None:
    host_faults.make_room(context, host)


_ON_HOST: Mapping[UndoKind, Callable[[Context, Writer], None]] = {
    UndoKind.START: _start,
    UndoKind.CONTINUE: _go_on,
    UndoKind.RECEIVE: _receive,
    UndoKind.REJOIN: _rejoin,
    UndoKind.REPOSITORY: _rejoin,
    UndoKind.REPOSITORY_SERVER: _start_repository,
    UndoKind.RAFT: _raft,
    UndoKind.DISK: _room,
}


def _leave_small_disk(context: Context, links: Links, controller: Writer, host: str) -> None:
    """Return a node to its original data directory. That data is stale, so the node must be a replica."""
    if _leader(context, links, controller) == host:
        raise KbpgError(
            f"{host} is the primary and still runs on the drill's small file system",
            hint="run kbpg switchover, then try again",
        )
    links.ask(host, lambda found: host_faults.make_large(context, found))


def _leader(context: Context, links: Links, controller: Writer) -> str:
    """Return the primary's name. Raises `Refused` if there is none."""
    return leader(site_of(context, links.connected, controller))


def _drop(context: Context, links: Links, controller: Writer) -> None:
    """Drop the drill database on the primary, terminating its sessions. Raises `KbpgError`."""
    from psycopg.sql import SQL, Identifier

    leading = _leader(context, links, controller)
    drop = SQL("drop database if exists {} with (force)").format(Identifier(DRILL_DATABASE))
    try:
        links.ask(leading, lambda host: sql.execute(host, context.superuser(), drop))
    except HostError as error:
        raise KbpgError(f"could not drop database {DRILL_DATABASE}: {error}") from error


# --- The state file ---
# It is written before a fault is injected. A running drill holds a lock on it, which is released when its process
# exits for any reason.


FILE = "drill.json"
LOCK = "drill.lock"
BETWEEN_DRILLS = "between two"
"""Stored in place of a drill's name while no fault is active."""


@dataclass(frozen=True)
class UndoNote:
    """The content of the state file: the drill, its target host, and the undo steps in order."""

    drill: str
    target: str
    undo: tuple[Undo, ...]

    @property
    def text(self) -> str:
        return ", ".join(act.text for act in self.undo)

    @property
    def interruption_message(self) -> str:
        if self.drill == BETWEEN_DRILLS:
            return "kbpg drill was interrupted between two drills"
        return f"drill {self.drill} was interrupted"


def write(state: Path, note: UndoNote) -> None:
    """Write the state file in the directory `state`; call it before injecting a fault. Raises `OSError`."""
    state.mkdir(parents=True, exist_ok=True, mode=0o700)
    acts = [{"kind": act.kind.value, "host": act.host} for act in note.undo]
    document = {"drill": note.drill, "target": note.target, "undo": acts}
    replace_file(state / FILE, (json.dumps(document, indent=2) + "\n").encode(), mode=0o600)


def forget(state: Path) -> None:
    (state / FILE).unlink(missing_ok=True)


def read(state: Path) -> UndoNote | None:
    """Return the state file's content; None if it is missing, or unreadable and therefore not kbpg's."""
    try:
        document = json.loads((state / FILE).read_text())
        acts = tuple(Undo(UndoKind(act["kind"]), str(act["host"])) for act in document["undo"])
        return UndoNote(str(document["drill"]), str(document["target"]), acts)
    except (OSError, ValueError, KeyError, TypeError):
        return None


@contextlib.contextmanager
def under_way(state: Path) -> Iterator[None]:
    """Hold the lock that marks a drill of this inventory as running. Raises `LockHeld` if one already is."""
    state.mkdir(parents=True, exist_ok=True, mode=0o700)
    descriptor = os.open(state / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise LockHeld("another drill is running on this cluster", hint="wait for it to finish") from None
        yield
    finally:
        os.close(descriptor)


def left(state: Path) -> UndoNote | None:
    """Return the undo steps of an interrupted drill; None if there is no state file or the drill is still running."""
    if not (state / FILE).exists():
        return None
    try:
        with under_way(state):
            return read(state)
    except LockHeld:
        return None


# --- Cleanup after an interrupted drill ---


@dataclass(frozen=True)
class BrokenOff(Unfinished):
    """A drill that was killed before it had run all its undo steps."""

    note: UndoNote = field(kw_only=True)

    def prepare(self, opening: Opening) -> None:
        """Power on the hosts that the drill powered off. Raises `KbpgError`."""
        off = [act for act in self.note.undo if act.kind is UndoKind.POWER_ON]
        for act in off:
            opening.say(f"{self.note.interruption_message}; running undo step: {act.text}")
        if off:
            host_faults.on(opening.context, LocalHost(opening.journal), *(act.host for act in off))

    def end(self, opening: Opening) -> None:
        """Run all undo steps, and delete the state file if they succeed. Failures are reported, not raised."""
        context, complete, drill = opening.context, True, self.note.interruption_message
        with links_to(context.inventory, opening.options, opening.journal, opening.hosts) as links:
            for act in self.note.undo:
                try:
                    perform(act, context, links, LocalHost(opening.journal))
                except KbpgError as error:
                    complete = False
                    opening.say(f"{drill}; an undo step failed: {error}")
                else:
                    opening.say(f"{drill}; undo step done: {act.text}")
        if complete:
            forget(opening.options.state)


def unfinished(context: Context, options: Options) -> Unfinished | None:
    """Return the interrupted drill; None if it is still running or its state file is unreadable."""
    note = left(options.state)
    if note is None:
        return None
    text = f"{note.interruption_message}; kbpg apply-all will run its undo steps: {note.text}"
    return BrokenOff(text, note=note)
