"""Allow only one kbpg at a time: a lock on every reachable host that is released when its holder dies.

There are two lock files. Both are held with flock(2), so the kernel releases them when the last holder exits:

- `kbpg.lock` is held exclusively by a process whose standard input is one of our SSH channels. However the controller
  exits, the channel closes and the process exits with it.
- `kbpg.commands.lock` is held shared by each command that kbpg runs. A command outlives a killed controller, so a new
  lock holder must also briefly lock this file exclusively, to be sure that no such command is left. Most finish
  quickly, so it waits for them.
"""

from __future__ import annotations

import contextlib
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import PurePath
from typing import Protocol

from kbpg.engine.facts import NotKnown
from kbpg.errors import ConnectionLost, HostError, KbpgError, LockHeld
from kbpg.hosts.host import BackgroundProcess, Reader
from kbpg.hosts.settings import HeldLock
from kbpg.local import load_host_script, parallel_map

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
        ...


@dataclass(frozen=True)
class _HostLock:
    """The lock on one host. It is also the `guard` of the commands that run there."""

    host: Lockable
    holding: BackgroundProcess
    path: str

    @property
    def alive(self) -> bool:
        return self.holding.alive

    def release(self) -> None:
        self.host.guard = None
        self.holding.release()


class HostLocks:
    """Host locks that are held for the duration of a `with` block."""

    @staticmethod
    @contextlib.contextmanager
    def acquire(
        hosts: Iterable[Lockable],
        *,
        who: str,
        doing: str,
        directory: str = LOCK_DIRECTORY,
        patience: int = ORPHANED_COMMAND_TIMEOUT,
    ) -> Iterator[None]:
        """Lock either all `hosts` or none, in parallel, and release them when the block exits.

        `who` ("root@install-01") and `doing` ("apply-all") are reported to others. `patience` is the number of
        seconds to wait, on all hosts at once, for the last command of a killed kbpg. A lock that is lost later is
        detected before the next change to that host (`Reader.has_lost_lock`). Raises `LockHeld` with the holder, its
        start time and its command, or the `HostError` of a host on which locking could not be attempted.
        """
        since = datetime.now(UTC).isoformat(timespec="seconds")
        words = [" ".join(word.split()) for word in (directory, who, since, doing)]
        argv = ("sh", "-c", _LOCK_SCRIPT, "kbpg-lock", *words, str(patience))
        take = partial(
            _try_lock_host,
            argv=argv,
            path=f"{directory}/kbpg.commands.lock",
            timeout=ACQUIRE_TIMEOUT + patience,
        )
        taken = _lock_all_hosts(list(hosts), take)
        try:
            yield
        finally:
            parallel_map(_HostLock.release, taken)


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
    host: Lockable, argv: Sequence[str], path: str, timeout: float
) -> _HostLock | LockHeld | HostError:
    try:
        holding = host.start_background(argv, shown="take the lock", marker=_MARKER, timeout=timeout)
    except HostError as error:
        return error
    if holding.answer == "ok":
        return _HostLock(host, holding, path)
    holding.release()
    return _lock_held_error(host.name, *holding.answer.split("\t"))


def _lock_held_error(host: str, state: str, *lines: str) -> LockHeld:
    """Return the error for a host whose `state` is "held" or "running". `lines` come from its holder file."""
    holder = dict(line.split(" ", 1) for line in lines if " " in line)
    who = holder.get("who", "another user")
    doing = holder.get("doing", "unknown command")
    since = f"since {holder['since']}" if "since" in holder else "since just now"
    if state == "running":
        return LockHeld(
            f"{host}: a command started by {who} ({doing}) is still running, although that kbpg process has exited",
            detail=(f"running {since}",),
            hint="wait for it to finish; every command is terminated when its timeout expires",
        )
    pid = holder.get("pid")
    gone = f"; if that kbpg process no longer exists: ssh {host} kill {pid}" if pid else ""
    return LockHeld(f"{host}: locked by {who} ({doing}) {since}", hint=f"wait for it to finish{gone}")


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
