"""Open a command's session: inventory, credentials, journal, host connections and the cluster lock.

The inventory and credentials are always validated before the first connection is opened, so a mistake in them
affects no host.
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


# --- Command requirements ---


class UnfinishedRotation(Enum):
    """What a command that holds the lock does if a password rotation was interrupted.

    MEND: proceed with the passwords of both files, because the command may repair what blocks the rotation.
    ROTATE: finish the rotation. REFUSE: fail, as all other commands do.
    """

    REFUSE = "refuse"
    MEND = "mend"
    ROTATE = "rotate"


@dataclass(frozen=True)
class Needs:
    """What a command requires of its session.

    `lock`: it makes changes. `partial`: it proceeds without unreachable hosts. `credentials_exist`: passwords must
    not be generated in memory. `renewing`: certificates that expire soon are reissued in memory, for commands that
    save them; other commands tolerate expired certificates. `lenient`, for read-only commands: a key on the
    controller that other users can read is not an error, and is listed in `context.pki.exposed`. `pauses`: it pauses
    clients, so an interrupted pause or Raft rebuild is dealt with first. `salvaging`: it recovers from the hosts
    those entries of a lost credentials file that only the user could otherwise supply.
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
"""Read from every host, or from those in `only`."""
SALVAGE = Needs(partial=True, salvaging=True)
"""Read from the remaining hosts, without a credentials file if necessary."""
LOOK = Needs(partial=True, credentials_exist=True)
JUDGE = replace(LOOK, lenient=True)
"""Read in order to report problems, including keys that other users can read."""
PLAN = Needs(renewing=True)
BUILD = Needs(lock=True, renewing=True)
"""A run that includes step 00, which saves passwords and certificates."""
CHANGE = Needs(lock=True, credentials_exist=True)
OPERATE = replace(CHANGE, partial=True)
"""A change that is possible while some hosts are unreachable."""
MEND = replace(OPERATE, unfinished_rotation=UnfinishedRotation.MEND)
"""A change that may be needed before an interrupted rotation can finish."""
HAND_OVER = replace(OPERATE, pauses=True)
"""A change that pauses clients."""
ROTATE = replace(CHANGE, pauses=True, unfinished_rotation=UnfinishedRotation.ROTATE)


# --- Interrupted operations ---


@dataclass(frozen=True)
class Operation:
    """An operation that can be interrupted, and how to detect that it was.

    `note` returns the path of its state file on the controller. Without one, its state is on the hosts: every command
    that takes the lock collects the facts in `asks`, and `is_noted` evaluates them. If there is no such quick check,
    only commands that pause clients check for it. `module` provides the function `unfinished`, and is imported only
    if the operation may have been interrupted.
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
    """Return the interrupted operations that matter to a command with these `needs`.

    This excludes those that are detected on the hosts right after connecting (`find_interrupted_on_hosts`).
    """

    def may_be(operation: Operation) -> bool:
        if operation.note:
            return operation.note(context, options).exists()
        return needs.pauses and not operation.is_noted

    return _ask_modules(filter(may_be, OPERATIONS), context, options)


def noted_on_hosts(
    context: Context, hosts: Mapping[str, Writer], known: Knowledge, also: ByHost
) -> list[Operation]:
    """Return the operations that have a state file on the hosts; the facts in `also` are added to `known` too."""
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
    """Import each operation's module and return the unfinished work that it reports."""
    found = {each: importlib.import_module(each.module).unfinished(context, options) for each in operations}
    return {operation: work for operation, work in found.items() if work}


def _heed(work: Unfinished, needs: Needs, tell: Callable[[str], None]) -> None:
    """Report unfinished work unless this command finishes it; raise its refusal if it blocks this command."""
    if not needs.lock:
        tell(work.text)
    elif work.refusal and needs.unfinished_rotation is UnfinishedRotation.REFUSE:
        raise work.refusal
    elif work.refusal and needs.unfinished_rotation is UnfinishedRotation.MEND:
        tell(work.text)


# --- Passwords of an interrupted rotation ---


def with_unfinished_rotation(context: Context, found: Found | None) -> Context:
    """Return the context with both the new and the previous passwords if a rotation is unfinished.

    `found` is the old credentials file. Raises `CredentialsError` if the new one is unusable or the only one left.
    """
    inventory = context.inventory
    new = rotation.left(inventory.credentials_path, Wanted.of(inventory))
    if new is None:
        return context
    if found is None:
        raise CredentialsError(
            f"{inventory.credentials_path}: no such file, but an interrupted rotation left {new.path.name}",
            hint=f"restore the old file from your backup, then run: {rotation.RESUME}",
        )
    changed = rotation.changed(found, new)
    if rotation.ALONE in changed and len(changed) > 1:
        raise CredentialsError(
            f"{new.path}:{new.lines[rotation.ALONE]}: {rotation.ALONE} and other passwords differ from "
            f"{found.path.name}, but {rotation.ALONE} must be rotated separately",
            hint=f"set the same {rotation.ALONE} in both files",
        )
    check_users(new, superuser=inventory.cluster.superuser, app_user=inventory.cluster.app_user)
    return replace(context, credentials=complete(new), former=context.credentials)


# --- Opening a session ---


@dataclass
class Session:
    """An open session. `hosts` excludes the `unreachable` ones; `found` is the credentials file, if there is one.

    `unknown` are the passwords found neither in the file nor on a host; None if the hosts were not searched. `learn`
    registers more secrets for masking in the journal, before they are used. `known` holds the facts requested by
    `first`.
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
"""Returns further problems of these hosts and the controller, as lines of text."""


class Closable(Protocol):
    """A connection that can be closed from another thread."""

    def close(self) -> None:
        """Close it, waking any thread that is waiting on it."""
        ...


class Watcher(Protocol):
    """Receives each command that ran on a host, with secrets masked."""

    def command(self, host: str, command: str, status: int | str, seconds: float) -> None:
        """Report a finished command: its exit status, or the reason why it has none, and its duration."""
        ...


def read_context(
    options: Options, *, credentials_exist: bool = False, salvaging: bool = False
) -> tuple[Context, Found | None]:
    """Read inventory and credentials; no host is contacted and nothing is written.

    If the credentials file is missing or incomplete, passwords are generated in memory, unless `credentials_exist` is
    set. For `salvaging`, see `SessionRequirements`. Expired certificates are not an error. Raises `InputError`.
    """
    context, found = _read(options, early=False, salvaging=salvaging)
    if credentials_exist:
        _demand(context, found)
    return context, found


def _read(
    options: Options, *, early: bool, lenient: bool = False, salvaging: bool = False
) -> tuple[Context, Found | None]:
    """Read the inventory, credentials and certificates; `early` reissues in memory those that expire soon.

    `lenient`: keys that other users can read are not an error. `salvaging`: without a credentials file, the backup
    credentials are not required.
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
    """Return the context and file with missing passwords filled in from the hosts. Raises `CredentialsError`."""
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
    """Callbacks for interacting with the user.

    `ask` confirms an unknown host key; without it, the key is rejected unless the options allow it. An `Asking` also
    prompts for the sudo password. `tell` receives warnings for the user, and `watcher` every command.
    """

    ask: Ask | None = None
    tell: Callable[[str], None] = lambda text: None
    watcher: Watcher | None = None


SILENT = Talk()
"""No prompts and no output."""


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
    """Open a session that meets `needs`; `doing` names the command to anyone who finds the cluster locked.

    Hosts outside `--limit` may always be unreachable. With `only`, no other host is connected. Passwords missing from
    the credentials file are read from the hosts that use them; the session's context then differs from the one passed
    to the callbacks. A command that takes the lock either finishes an interrupted operation or is refused because of
    it; other commands get a warning.

    `connected` is called for each host in the thread that connected it, before the lock is taken; it may start
    queries but must not wait for them. If required hosts are unreachable, `besides` supplies the problems of the
    others, so that all are reported together. `ahead` runs in its own thread while the hosts are being connected, to
    import and compile in advance. The facts that `first` returns are collected as soon as the hosts are locked, in
    one batch with the session's own.

    Raises `InputError` before any connection is opened, and afterwards `KbpgError` with every host's problem.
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
            if needs.credentials_exist and needs.lock:  # read-only commands can do without a password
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
    """Start and return a thread that imports psycopg and then calls `ahead`.

    No other thread may import psycopg until it finishes: Python fails if one thread imports a package while another
    starts with a module that this package imports. The connecting threads import other packages.
    """
    importlib.import_module("kbpg.hosts.ssh")  # needed before any connection can start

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
    """Close the connections on Ctrl-C, so that threads waiting for a host finish and kbpg can exit."""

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
    """A recorder that also passes each command to a watcher (`-v`)."""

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
        self._journal.record(host, command, status=status, seconds=seconds, sent=sent, received=received)
        self._watcher.command(host, self._journal.mask(shlex.join(command)), status, seconds)

    def mask(self, text: str) -> str:
        return self._journal.mask(text)
