"""What takes a fault back: small acts that may be done twice, and that the next kbpg can do from a note.

Every drill writes down what takes its fault back before it makes it, and mends by the same acts.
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
    """Which act."""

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
    """An act on `host` ("" for what belongs to the cluster)."""

    kind: UndoKind
    host: str = ""

    @property
    def text(self) -> str:
        """Return it in words."""
        return TEXTS[self.kind].format(host=self.host)


TEXTS: Mapping[UndoKind, str] = {
    UndoKind.POWER_ON: "{host} is switched on",
    UndoKind.START: "the containers of {host} are started",
    UndoKind.CONTINUE: "the stopped programs on {host} go on",
    UndoKind.RECEIVE: "{host} receives what the leader writes again",
    UndoKind.REJOIN: "{host} gets its network back",
    UndoKind.REPOSITORY: "{host} reaches the repository of backups again",
    UndoKind.REPOSITORY_SERVER: "the repository server on {host} is started",
    UndoKind.BEFORE: "the data that {host} led with before the drill's restore serves",
    UndoKind.RAFT: "Patroni on {host} is started without its Raft log",
    UndoKind.DISK: "the disk of {host} has room again",
    UndoKind.LARGE: "{host} runs on its own data again",
    UndoKind.DATABASE: "the drill's database is dropped",
}


# --- The acts that take faults back, done on hosts ---


BOOT = 90.0
"""Seconds for a host to come back and answer over SSH."""
ANSWERS = 30.0
"""Seconds for a host that was not switched off to be reached."""
# As it was before: the same owner and mode as step 01 gives it
_RAFT_BACK = (
    '[ -d "$1" ] || { install -d -m 0700 "$1" && chown "$2" "$1"; }; rm -rf "$1".drill-*; docker start "$3"'
)


def perform(undo: Undo, context: Context, links: Links, controller: Writer) -> None:
    """Do it. Raises `KbpgError`."""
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
    """See that every db host is connected. Raises `HostError`."""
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
    """Let a node run on its own data again, which is behind: another one has to lead. Raises `KbpgError`."""
    if _leader(context, links, controller) == host:
        raise KbpgError(f"{host} leads on a small file system", hint="kbpg switchover, and this again")
    links.ask(host, lambda found: host_faults.make_large(context, found))


def _leader(context: Context, links: Links, controller: Writer) -> str:
    """Return who leads. Raises `Refused` without one."""
    return leader(site_of(context, links.connected, controller))


def _drop(context: Context, links: Links, controller: Writer) -> None:
    """Drop the drill's database on the leader, whoever is connected to it. Raises `KbpgError`."""
    from psycopg.sql import SQL, Identifier

    leading = _leader(context, links, controller)
    drop = SQL("drop database if exists {} with (force)").format(Identifier(DRILL_DATABASE))
    try:
        links.ask(leading, lambda host: sql.execute(host, context.superuser(), drop))
    except HostError as error:
        raise KbpgError(f"database {DRILL_DATABASE} is still there: {error}") from error


# --- A note beside the inventory of what a drill breaks, written before it does: the next kbpg takes it back ---
# While a drill is under way it holds a lock on the note, which ends with its process, however that ends.


FILE = "drill.json"
LOCK = "drill.lock"


@dataclass(frozen=True)
class UndoNote:
    """Which drill, on which host, and the acts that take it back, in order."""

    drill: str
    target: str
    undo: tuple[Undo, ...]

    @property
    def text(self) -> str:
        """Return what takes it back, in words."""
        return ", ".join(act.text for act in self.undo)


def write(state: Path, note: UndoNote) -> None:
    """Keep the note in the directory `state`, before anything is broken. Raises OSError."""
    state.mkdir(parents=True, exist_ok=True, mode=0o700)
    acts = [{"kind": act.kind.value, "host": act.host} for act in note.undo]
    document = {"drill": note.drill, "target": note.target, "undo": acts}
    replace_file(state / FILE, (json.dumps(document, indent=2) + "\n").encode(), mode=0o600)


def forget(state: Path) -> None:
    """Everything is taken back."""
    (state / FILE).unlink(missing_ok=True)


def read(state: Path) -> UndoNote | None:
    """Return the note, None where there is none, or one that nobody can read: it is then not ours."""
    try:
        said = json.loads((state / FILE).read_text())
        acts = tuple(Undo(UndoKind(act["kind"]), str(act["host"])) for act in said["undo"])
        return UndoNote(str(said["drill"]), str(said["target"]), acts)
    except (OSError, ValueError, KeyError, TypeError):
        return None


@contextlib.contextmanager
def under_way(state: Path) -> Iterator[None]:
    """Hold the lock that says that a drill of this inventory is under way. Raises `LockHeld` where one is."""
    state.mkdir(parents=True, exist_ok=True, mode=0o700)
    descriptor = os.open(state / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise LockHeld("a drill of this cluster is under way", hint="wait for its end") from None
        yield
    finally:
        os.close(descriptor)


def left(state: Path) -> UndoNote | None:
    """Return the note of a drill that was broken off; None where there is none, or its drill is under way."""
    if not (state / FILE).exists():
        return None
    try:
        with under_way(state):
            return read(state)
    except LockHeld:
        return None


# --- What a drill that was killed left broken is taken back, before anything else is done ---


@dataclass(frozen=True)
class BrokenOff(Unfinished):
    """A drill that was killed before it had taken everything back."""

    note: UndoNote = field(kw_only=True)

    def prepare(self, opening: Opening) -> None:
        """Switch on what the drill switched off. Raises `KbpgError`."""
        off = [act for act in self.note.undo if act.kind is UndoKind.POWER_ON]
        for act in off:
            opening.say(f"a drill ({self.note.drill}) was broken off: {act.text}")
        if off:
            host_faults.on(opening.context, LocalHost(opening.journal), *(act.host for act in off))

    def end(self, opening: Opening) -> None:
        """Take everything back, and forget the drill where all could be. What could not is said; never raises it."""
        context, complete, drill = opening.context, True, f"a drill ({self.note.drill}) was broken off"
        with links_to(context.inventory, opening.options, opening.journal, opening.hosts) as links:
            for act in self.note.undo:
                try:
                    perform(act, context, links, LocalHost(opening.journal))
                except KbpgError as error:
                    complete = False
                    opening.say(f"{drill}, and not all of it is taken back: {error}")
                else:
                    opening.say(f"{drill}: {act.text}")
        if complete:
            forget(opening.options.state)


def unfinished(context: Context, options: Options) -> Unfinished | None:
    """Return the drill that was broken off; None where it is under way, or nobody can read its note."""
    note = left(options.state)
    if note is None:
        return None
    text = f"a drill ({note.drill}) was broken off, kbpg apply-all takes back what it left: {note.text}"
    return BrokenOff(text, note=note)
