"""All that a command needs, opened: inventory, credentials, journal, a connection to every host, the lock.

The order is a promise: inventory and credentials are checked before the first connection is opened, so a
mistake in them touches nothing.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import shlex
import signal
import socket
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import TYPE_CHECKING, Protocol

from kbpg.backup.services import restore_state
from kbpg.credentials import rotation
from kbpg.credentials.file import Found, check_users, complete, refuse_without
from kbpg.credentials.file import load as load_credentials
from kbpg.credentials.model import Wanted, all_secrets, generate
from kbpg.engine.context import Context
from kbpg.engine.facts import ByHost, Fact, Facts, Knowledge
from kbpg.engine.gather import gather
from kbpg.engine.journal import Journal, Redactor, author
from kbpg.engine.lock import lost
from kbpg.engine.model import CONTROLLER
from kbpg.errors import CredentialsError, HostError
from kbpg.hosts.connect import connect_all, refuse
from kbpg.hosts.controller import LocalHost
from kbpg.hosts.host import Writer
from kbpg.hosts.settings import Recorder
from kbpg.inventory.load import load
from kbpg.local import Ask, user
from kbpg.unfinished import Opening, Unfinished

if TYPE_CHECKING:
    from pathlib import Path

    from kbpg.engine.options import Options
    from kbpg.hosts.ssh import SshHost
    from kbpg.secret import Secret


# --- What a command needs of the cluster ---


class UnfinishedRotation(Enum):
    """What a command that holds the lock does where a rotation was broken off.

    Those that MEND what may keep the rotation from being ended go on, with the passwords of both files; the one that
    ROTATEs ends it; all others REFUSE.
    """

    REFUSE = "refuse"
    MEND = "mend"
    ROTATE = "rotate"


@dataclass(frozen=True)
class Needs:
    """What a command needs; all that commands need stands below.

    `lock`: it changes something. `partial`: it goes on without hosts that cannot be reached. `credentials_exist`: it
    wants no passwords made up in memory. `renewing`: it wants certificates that expire soon issued anew in memory,
    for who writes them down; for others, a date that has passed is no reason to stop. `lenient`, for who only looks:
    neither is a key on the controller that others may read; it is in `context.pki.exposed`. `pauses`: it makes
    clients wait, so that what is left of an earlier pause, or of a rebuild, comes first. `salvaging`: it looks on the
    hosts for what only the user could write into a credentials file that is lost.
    """

    lock: bool = False
    partial: bool = False
    credentials_exist: bool = False
    renewing: bool = False
    lenient: bool = False
    pauses: bool = False
    salvaging: bool = False
    unfinished_rotation: UnfinishedRotation = UnfinishedRotation.REFUSE


READ = Needs()
"""A look at every host, or at `only` some."""
SALVAGE = Needs(partial=True, salvaging=True)
"""A look at what is left, without a credentials file if need be."""
LOOK = Needs(partial=True, credentials_exist=True)
JUDGE = replace(LOOK, lenient=True)
"""A look that tells what is wrong, keys that others may read included."""
PLAN = Needs(renewing=True)
BUILD = Needs(lock=True, renewing=True)
"""A run with step 00, which writes passwords and certificates down."""
CHANGE = Needs(lock=True, credentials_exist=True)
OPERATE = replace(CHANGE, partial=True)
"""A change that is possible while hosts are away."""
MEND = replace(OPERATE, unfinished_rotation=UnfinishedRotation.MEND)
"""A change that may be needed before a rotation can be ended."""
HAND_OVER = replace(OPERATE, pauses=True)
"""A change for which clients are made to wait."""
ROTATE = replace(CHANGE, pauses=True, unfinished_rotation=UnfinishedRotation.ROTATE)


# --- Work that was broken off: where each operation notes what it does, before it does it ---


@dataclass(frozen=True)
class Operation:
    """An operation that may be broken off.

    `note` is where on the controller it writes what it does. Without one the hosts know: whoever changes something
    `asks` them, and learns whether it `is_noted` there, or, where they cannot be asked as quickly, who `pauses`
    clients. `module` has the function `unfinished`, and is imported only where something may be left.
    """

    module: str
    note: Callable[[Context, Options], Path] | None = None
    asks: Callable[[Context], ByHost] = lambda context: {}
    is_noted: Callable[[Context, Facts], bool] | None = None


OPERATIONS = (
    Operation(
        "kbpg.operations.password_rotation",
        lambda context, _: rotation.new_path(context.inventory.credentials_path),
    ),
    Operation("kbpg.drills.undo", lambda _, options: options.state / "drill.json"),
    Operation("kbpg.backup.operations.restore", asks=restore_state.asked, is_noted=restore_state.is_noted),
    Operation("kbpg.operations.raft"),
    Operation("kbpg.cluster.pooler_pause"),
)


def unfinished(context: Context, options: Options, needs: Needs) -> dict[Operation, Unfinished]:
    """Return what operations have left half-done, as far as it matters to who `needs` this.

    What the hosts are asked for as soon as they are connected is not among it (`noted_on_hosts`).
    """

    def may_be(operation: Operation) -> bool:
        if operation.note:
            return operation.note(context, options).exists()
        return needs.pauses and not operation.is_noted

    return _ask_modules(filter(may_be, OPERATIONS), context, options)


def noted_on_hosts(
    context: Context, hosts: Mapping[str, Writer], known: Knowledge, also: ByHost
) -> list[Operation]:
    """Ask the hosts, and return the operations of which they have a note; what else is asked becomes `known` too."""
    wanted = dict[str, list[Fact[object]]]()
    for questions in (also, *(operation.asks(context) for operation in OPERATIONS)):
        for name, facts in questions.items():
            wanted.setdefault(name, []).extend(facts)
    gather(hosts, known, wanted)
    answers = Facts(known, CONTROLLER)
    return [each for each in OPERATIONS if each.is_noted and each.is_noted(context, answers)]


def _ask_modules(
    operations: Iterable[Operation], context: Context, options: Options
) -> dict[Operation, Unfinished]:
    """Return what each operation has left, from its module."""
    found = {each: importlib.import_module(each.module).unfinished(context, options) for each in operations}
    return {operation: work for operation, work in found.items() if work}


def _heed(work: Unfinished, needs: Needs, tell: Callable[[str], None]) -> None:
    """Say what was left half-done, unless this command ends it. Raises what keeps others from changing something."""
    if not needs.lock:
        tell(work.text)
    elif work.refusal and needs.unfinished_rotation is UnfinishedRotation.REFUSE:
        raise work.refusal
    elif work.refusal and needs.unfinished_rotation is UnfinishedRotation.MEND:
        tell(work.text)


# --- The passwords of a rotation that was broken off ---


def with_unfinished_rotation(context: Context, found: Found | None) -> Context:
    """Return the context with the new passwords, and those of before, where a rotation is not ended.

    `found` is the old file. Raises `CredentialsError` where the new file cannot be used, or is all that is left.
    """
    inventory = context.inventory
    new = rotation.left(inventory.credentials_path, Wanted.of(inventory))
    if new is None:
        return context
    if found is None:
        raise CredentialsError(
            f"{inventory.credentials_path}: no such file, but {new.path.name} of a rotation that was broken off",
            hint=f"put the old file back from your copy, then: {rotation.RESUME}",
        )
    changed = rotation.changed(found, new)
    if rotation.ALONE in changed and len(changed) > 1:
        raise CredentialsError(
            f"{new.path}:{new.lines[rotation.ALONE]}: {rotation.ALONE} is not that of {found.path.name}, and neither "
            "are others: kbpg rotates it by itself",
            hint=f"give both files the same {rotation.ALONE}",
        )
    check_users(new, superuser=inventory.cluster.superuser, app_user=inventory.cluster.app_user)
    return replace(context, credentials=complete(new), former=context.credentials)


# --- Opening a session: files are read, hosts connected and locked ---


@dataclass
class Session:
    """What is open. `hosts` lacks the `unreachable` ones; `found` is the credentials file, if there is one.

    `unknown` are the passwords that neither the file nor a host told; None where nobody had to be asked. `learn`
    makes the journal know more secrets, before they are used. `known` is what the hosts were asked `first`.
    """

    context: Context
    found: Found | None
    hosts: Mapping[str, Writer]
    controller: Writer
    journal: Recorder
    unreachable: Mapping[str, HostError] = field(default_factory=dict)
    unknown: tuple[str, ...] | None = None
    learn: Callable[[Iterable[Secret]], None] = lambda secrets: None
    known: Knowledge = field(default_factory=Knowledge)


Besides = Callable[[Context, Mapping[str, Writer], Writer], Sequence[str]]
"""Returns what is wrong on these hosts and this controller, in lines."""


class Closable(Protocol):
    """What can be closed from another thread."""

    def close(self) -> None:
        """Close it, which ends whatever waits for it."""
        ...


class Watcher(Protocol):
    """Who is told of each command that ran on a host, already masked."""

    def command(self, host: str, command: str, status: int | str, seconds: float) -> None:
        """A command ended: its exit status, or the reason why there is none, and its seconds."""
        ...


def read_context(
    options: Options, *, credentials_exist: bool = False, salvaging: bool = False
) -> tuple[Context, Found | None]:
    """Read inventory and credentials; no host is contacted and nothing is written.

    Where there is no credentials file, or an incomplete one, passwords are generated in memory, unless
    `credentials_exist` says that this would be no use. `salvaging` is that of `Needs`. Certificates that have expired
    do not matter. Raises `InputError`.
    """
    context, found = _read(options, early=False, salvaging=salvaging)
    if credentials_exist:
        _demand(context, found)
    return context, found


def _read(
    options: Options, *, early: bool, lenient: bool = False, salvaging: bool = False
) -> tuple[Context, Found | None]:
    """Read both files and the certificates; `early`: certificates that expire soon are issued anew in memory.

    `lenient`: keys that others may read are no reason to stop. `salvaging`: without a file, nothing is known of what
    backups need.
    """
    from kbpg.credentials.certificates import pki_of  # imports cryptography

    inventory = load(options.inventory)
    for name in sorted(options.limit):
        inventory.host(name)
    cluster = inventory.cluster
    wanted = Wanted.of(inventory)
    found = load_credentials(inventory.credentials_path, wanted)
    if found:
        check_users(found, superuser=cluster.superuser, app_user=cluster.app_user)
    elif salvaging:
        wanted = replace(wanted, backup=())
    else:
        refuse_without(inventory.credentials_path, wanted)
    if found and not found.begun:
        credentials = complete(found)
    else:
        given = found.values if found else {}
        credentials = generate(cluster.superuser, cluster.app_user, wanted, given)
    pki = pki_of(inventory, early=early, renew=options.renew_tls, lenient=lenient)
    context = Context(
        inventory,
        credentials,
        adopting=options.adopt,
        initial_data=options.initial_data,
        limit=options.limit,
        pki=pki,
    )
    return with_unfinished_rotation(context, found), found


def _demand(context: Context, found: Found | None) -> None:
    if found is None or found.missing:
        what = f"{', '.join(found.missing)} missing" if found else "no such file"
        raise CredentialsError(f"{context.inventory.credentials_path}: {what}", hint="run kbpg step 00 first")


def _from_hosts(
    context: Context, found: Found, hosts: Mapping[str, Writer], redactor: Redactor, *, strict: bool
) -> tuple[Context, Found]:
    """Return both with the passwords that the file lacks and the hosts use. Raises `CredentialsError`."""
    from kbpg.operations.password_adoption import (
        completed,
        take_over,  # seldom needed
    )

    taken = take_over(context.inventory, hosts)
    redactor.add(taken.seen)
    whole = completed(found, taken, strict=strict)
    credentials = complete(whole)
    redactor.add(all_secrets(credentials))
    return replace(context, credentials=credentials), whole


@dataclass(frozen=True)
class Talk:
    """Who is asked and told.

    `ask` is asked whether an unknown host key is to be trusted; without it, it is not, unless the options say so. An
    `Asking` is also asked for the password that sudo may want. `tell` gets what a person has to know, `watcher` each
    command.
    """

    ask: Ask | None = None
    tell: Callable[[str], None] = lambda text: None
    watcher: Watcher | None = None


SILENT = Talk()
"""Nobody is asked, and nobody told."""


@contextlib.contextmanager
def open_session(
    options: Options,
    doing: str,
    needs: Needs,
    talk: Talk = SILENT,
    *,
    only: Collection[str] = (),
    connected: Callable[[Context, Writer], object] = lambda context, host: None,
    besides: Besides = lambda context, hosts, controller: (),
    ahead: Callable[[Context], object] = lambda context: None,
    first: Callable[[Context], ByHost] = lambda context: {},
) -> Iterator[Session]:
    """Open what a command `needs` for `doing` (the command, as others are told who holds the lock).

    A host that `--limit` does not name may always be away. With `only`, no other host is connected. Passwords that
    the credentials file lacks are read from the hosts that use them. What a killed operation left half-done is ended
    by who holds the lock, or refuses it; others are told. `connected` is called with the context and each connected
    host, in the thread that connected it, before the lock is taken: it begins to ask, and waits for nothing. Where
    needed hosts are missing, `besides` is asked what else is wrong on the others, so that all is told at once. While
    hosts are being connected, `ahead` is called in a thread of its own, for what it imports and compiles. As soon as
    the hosts are locked they are asked what `first` returns, in one go with what this asks them itself. The session's
    context is another one if a host had to tell a password. Raises `InputError` before any connection is opened, then
    `KbpgError` with every host's problem.
    """
    context, found = _read(options, early=needs.renewing, lenient=needs.lenient, salvaging=needs.salvaging)
    for note in context.pki.notes:
        talk.tell(note)
    left = unfinished(context, options, needs)
    for work in left.values():
        _heed(work, needs, talk.tell)
    if needs.credentials_exist and (found is None or found.begun):
        _demand(context, found)
    with ExitStack() as stack:
        redactor = Redactor.of(context)
        about = author(options.words, options.inventory)
        journal = stack.enter_context(Journal(options.journal, doing, redactor, about))
        options.mask = journal.mask
        options.passwords.learnt_by(redactor.add)
        options.journals.append(journal)
        recorder = _Watched(journal, talk.watcher) if talk.watcher else journal
        opening = Opening(context, options, recorder, talk.tell)
        for work in left.values() if needs.lock else ():
            work.prepare(opening)
        getting_ready = _get_ready(functools.partial(ahead, context))
        hosts, unreachable = connect_all(
            context.inventory,
            options,
            recorder,
            talk.ask,
            stack,
            only,
            functools.partial(connected, context),
        )
        stack.enter_context(interruptible(list(hosts.values())))
        if unreachable and not needs.partial:
            getting_ready.join()
            others = functools.partial(besides, context, hosts, LocalHost(recorder))
            refuse(unreachable, options.limit, others)
        noted, known = list[Operation](), Knowledge()
        if needs.lock:
            stack.enter_context(_locked(hosts.values(), doing))
            noted = noted_on_hosts(context, hosts, known, first(context))
        getting_ready.join()
        if needs.lock:
            left |= _ask_modules(noted, context, options)
            for operation in OPERATIONS:
                if operation in left:
                    left[operation].end(replace(opening, hosts=hosts))
        unknown = None
        if found and found.missing and not found.begun:
            context, whole = _from_hosts(context, found, hosts, redactor, strict=needs.lock)
            unknown = whole.missing
            if needs.credentials_exist and needs.lock:  # a look does without what nobody tells
                _demand(context, whole)
        controller = LocalHost(recorder)
        try:
            yield Session(
                context, found, hosts, controller, recorder, unreachable, unknown, redactor.add, known
            )
        except HostError as error:
            ended = lost(error, hosts)
            if ended is None:
                raise
            raise ended from error


def _get_ready(ahead: Callable[[], object]) -> threading.Thread:
    """Start to import psycopg, then to do what is `ahead`, and return the thread.

    Nobody else may import psycopg before it ends: Python fails where one thread imports a package and another one
    begins with a module that the package imports itself. The threads that connect import other packages.
    """
    importlib.import_module("kbpg.hosts.ssh")  # no host can be waited for without it

    def load() -> None:
        with contextlib.suppress(Exception):  # raised again where it is needed
            importlib.import_module("psycopg")
            ahead()

    thread = threading.Thread(target=load, name="get ready", daemon=True)
    thread.start()
    return thread


def _locked(hosts: Iterable[SshHost], doing: str) -> AbstractContextManager[None]:
    from kbpg.engine.lock import Locks

    return Locks.acquire(hosts, who=f"{user()}@{socket.gethostname()}", doing=doing)


@contextlib.contextmanager
def interruptible(hosts: Sequence[Closable]) -> Iterator[None]:
    """Close the connections on Ctrl-C, so that threads that wait for a host end and the program can."""

    def close() -> None:
        for host in hosts:
            host.close()

    def interrupt(signum: int, frame: object) -> None:
        # In a thread: the interrupted one may hold a lock that closing needs
        threading.Thread(target=close, daemon=True).start()
        signal.signal(signal.SIGINT, signal.default_int_handler)
        raise KeyboardInterrupt

    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(signal.SIGINT, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


class _Watched:
    """A recorder that also tells somebody who watches (`-v`)."""

    def __init__(self, journal: Recorder, watcher: Watcher) -> None:
        self._journal = journal
        self._watcher = watcher

    def record(
        self,
        host: str,
        command: Sequence[str],
        *,
        status: int | str,
        seconds: float,
        sent: int = 0,
        received: int = 0,
    ) -> None:
        """Write down and show one command."""
        self._journal.record(host, command, status=status, seconds=seconds, sent=sent, received=received)
        self._watcher.command(host, self._journal.mask(shlex.join(command)), status, seconds)

    def mask(self, text: str) -> str:
        """Return `text` with every known secret masked."""
        return self._journal.mask(text)
