"""Allow only one kbpg at a time: a lock on every reachable host that is released when its holder dies.

There are three lock files. All are held with flock(2), so the kernel releases them when the last holder exits:

- `kbpg.lock` is held exclusively by a process whose standard input is one of our SSH channels. However the controller
  exits, the channel closes and the process exits with it.
- `kbpg.commands.lock` is held shared by each command that kbpg runs. A command outlives a killed controller, so a new
  lock holder must also briefly lock this file exclusively, to be sure that no such command is left. Most finish
  quickly, so it waits for them.
- `kbpg.yielding.lock` takes its place while the holder yields: during a long wait, in which an urgent command may
  take the lock over. Such a command does not wait for this file, so a build or apt cannot delay it.
"""

import contextlib
import traceback
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import PurePath
from typing import Protocol

from kbpg.common.errors import ConnectionLost, HostError, KbpgError, LockHeld, LockLost, Refused
from kbpg.common.local import load_host_script
from kbpg.common.parallel import parallel_map
from kbpg.engine.facts import NotKnown
from kbpg.engine.transport.host import BackgroundProcess, Reader
from kbpg.engine.transport.settings import HeldLock

LOCK_DIRECTORY = "/run"
"""The directory of the lock files: writable only by root, and empty after a reboot."""

ACQUIRE_TIMEOUT = 20.0
"""Seconds to wait for a host's response. This is longer than it takes to detect a dead host."""
ORPHANED_COMMAND_TIMEOUT = 10
"""Seconds to wait for the last command of a killed kbpg to finish. This is enough for a node to restart."""

_MARKER = "kbpg-lock:"


_LOCK_SCRIPT = load_host_script("lock.sh")


class Lockable(Protocol):
    """A host that can be locked, such as `SshHost` or `FakeHost`."""

    name: str
    guard: HeldLock | None

    def start_background(
        self, argv: Sequence[str], *, shown: str, marker: str, timeout: float
    ) -> BackgroundProcess:
        """Start a process that runs until it is released, and wait for the line that begins with `marker`."""

    def has_lost_lock(self) -> bool: ...


class LockTaken(KbpgError):
    """The lock ended while its holder yielded, so the holder must not continue."""


@dataclass
class _HostLock:
    """The lock on one host. It is also the `guard` of the commands that run there."""

    host: Lockable
    holding: BackgroundProcess
    directory: str
    taken_from: str | None
    yields: bool = False

    @property
    def path(self) -> str:
        return f"{self.directory}/kbpg.{'yielding' if self.yields else 'commands'}.lock"

    @property
    def alive(self) -> bool:
        return self.holding.alive

    def set_yielding(self, *, yields: bool) -> None:
        self.yields = yields
        self.holding.send(b"yields yes\n" if yields else b"yields no\n")

    def release(self) -> None:
        self.host.guard = None
        self.holding.release()


class HostLocks:
    """Host locks that are held for the duration of a `with` block."""

    def __init__(self, locks: Sequence[_HostLock] = ()) -> None:
        self._locks = locks

    @staticmethod
    @contextlib.contextmanager
    def acquire(
        hosts: Iterable[Lockable],
        *,
        who: str,
        doing: str,
        directory: str = LOCK_DIRECTORY,
        timeout: int = ORPHANED_COMMAND_TIMEOUT,
        urgent: bool = False,
        warn: Callable[[str], None] = lambda text: None,
    ) -> Iterator[HostLocks]:
        """Lock either all `hosts` or none, in parallel, and release them when the block exits.

        `who` ("root@install-01") and `doing` ("apply-all") are reported to others. `timeout` is the number of
        seconds to wait, on all hosts at once, for the last command of a killed kbpg. A lock that is lost later is
        detected before the next change to that host (`Reader.has_lost_lock`). Raises `LockHeld` with the holder, its
        start time and its command, or the `HostError` of a host on which locking could not be attempted.

        If `urgent`, the lock is taken from a holder that is `yielding`, and `warn` reports that.
        """
        since = datetime.now(UTC).isoformat(timespec="seconds")
        words = [" ".join(word.split()) for word in (directory, who, since, doing)]
        argv = (
            "sh",
            "-c",
            _LOCK_SCRIPT,
            "kbpg-lock",
            *words,
            str(timeout),
            "urgent" if urgent else "normal",
        )
        take = partial(_try_lock_host, argv=argv, directory=directory, timeout=ACQUIRE_TIMEOUT + timeout)
        taken = _lock_all_hosts(list(hosts), take)
        try:
            for holder in {lock.taken_from for lock in taken if lock.taken_from}:
                warn(f"took the lock from {holder}; a reboot, build or package upgrade may still be running")
            yield HostLocks(taken)
        finally:
            parallel_map(_HostLock.release, taken)

    @contextlib.contextmanager
    def yielding(self, rebooting: Collection[str] = ()) -> Iterator[Callable[[], None]]:
        """Let an urgent command take the locks during the block. If one did, raise `LockTaken` afterwards.

        The block gets that check as a function, so that it can end early. A `rebooting` host loses its lock anyway.
        """

        def require_held() -> None:
            if any(lock.host.has_lost_lock() for lock in self._locks if lock.host.name not in rebooting):
                raise LockTaken("stopped, because another command has taken the lock")

        for lock in self._locks:
            lock.set_yielding(yields=True)
        try:
            yield require_held
        except LockLost, Refused:  # the other command may be the cause
            require_held()
            raise
        finally:
            for lock in self._locks:
                lock.set_yielding(yields=False)
        require_held()


def _lock_all_hosts(
    hosts: Sequence[Lockable], take: Callable[[Lockable], _HostLock | LockHeld | HostError]
) -> list[_HostLock]:
    outcomes = parallel_map(take, hosts)
    taken = [outcome for outcome in outcomes if isinstance(outcome, _HostLock)]
    errors = [outcome for outcome in outcomes if not isinstance(outcome, _HostLock)]
    if not errors:
        for lock in taken:
            lock.host.guard = lock
        return taken
    parallel_map(_HostLock.release, taken)
    busy = [error for error in errors if isinstance(error, LockHeld)]
    if not busy:
        raise errors[0]
    raise LockHeld(
        busy[0].message,
        detail=(*busy[0].detail, *(f"also {error.message}" for error in busy[1:])),
        hint=busy[0].hint,
    )


def _try_lock_host(
    host: Lockable, argv: Sequence[str], directory: str, timeout: float
) -> _HostLock | LockHeld | HostError:
    try:
        holding = host.start_background(argv, shown="take the lock", marker=_MARKER, timeout=timeout)
    except HostError as error:
        return error
    state, *lines = holding.answer.split("\t")
    holder = dict(line.split(" ", 1) for line in lines if " " in line)
    if state in ("ok", "taken"):
        return _HostLock(host, holding, directory, _describe_holder(holder) if state == "taken" else None)
    holding.release()
    return _lock_held_error(host.name, state, holder)


def _describe_holder(holder: Mapping[str, str]) -> str:
    return f"{holder.get('who', 'another user')} ({holder.get('doing', 'unknown command')})"


def _lock_held_error(host: str, state: str, holder: Mapping[str, str]) -> LockHeld:
    """Return the error for a host whose `state` is "held" or "running". `holder` comes from its holder file."""
    who = _describe_holder(holder)
    since = f"since {holder['since']}" if "since" in holder else "since just now"
    if state == "running":
        return LockHeld(
            f"{host}: a command started by {who} is still running, although that kbpg process has exited",
            detail=(f"running {since}",),
            hint="wait for it to finish; every command is terminated when its timeout expires",
        )
    pid = holder.get("pid")
    gone = f"; if that kbpg process no longer exists: ssh {host} kill {pid}" if pid else ""
    return LockHeld(f"{host}: locked by {who} {since}", hint=f"wait for it to finish{gone}")


# --- Unexpected exceptions ---


TRACEBACK_FRAMES = 3
"""Number of innermost stack frames to show."""


def to_user_error(error: Exception) -> KbpgError:
    """Convert `error` to a `KbpgError` that can be shown to the user.

    An `OSError` or `NotKnown` can have an external cause. Any other exception is reported as a bug in kbpg.
    """
    if isinstance(error, KbpgError):
        return error
    if isinstance(error, NotKnown):
        shown = KbpgError(error.reason)
    else:
        kind = type(error).__name__
        frames = traceback.extract_tb(error.__traceback__)[-TRACEBACK_FRAMES:]
        where = [f"{PurePath(frame.filename).name}:{frame.lineno} in {frame.name}" for frame in frames]
        hint = None if isinstance(error, OSError) else "this is a bug in kbpg: please report these lines"
        shown = KbpgError(f"unexpected {kind}: {error}", detail=where, hint=hint)
    shown.__cause__ = error
    return shown


def underlying_connection_error(error: Exception, hosts: Mapping[str, Reader]) -> HostError | None:
    """Return the lost SSH connection that caused `error`. None if it is still up, or if `error` already reports it.

    When the connection is lost, a service that is reached through it appears to disconnect in mid-response.
    """
    if not isinstance(error, HostError) or isinstance(error, ConnectionLost) or error.host not in hosts:
        return None
    ended = hosts[error.host].connection_error()
    if ended:
        ended.detail = (*ended.detail, error.reason)
    return ended
