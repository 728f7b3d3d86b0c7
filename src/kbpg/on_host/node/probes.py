"""Measure whether this node's disk, postmaster, WAL writes and WAL replay make progress.

Each check runs in its own thread and has no timeout: how long it has been blocked is the measurement. None writes
WAL or uses an application's database. See docs/adr/0035-stall-detection.md.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import IO, NamedTuple

MB = 1 << 20
MAX_CLOCK_STEP = 2.0
RESERVE = ".reserve"
SSL_REQUEST = struct.pack("!ii", 8, 80877103)


class Clock:
    """Counts seconds, except while this process is suspended: a paused virtual machine has no hung disk."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._read_at = time.monotonic()
        self._seconds = 0.0

    def now(self) -> float:
        with self._lock:
            before = self._read_at
            self._read_at = time.monotonic()
            self._seconds += min(self._read_at - before, MAX_CLOCK_STEP)
            return self._seconds


class Stopwatch:
    """Measures for how long a condition has been true without interruption."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._since: float | None = None

    def observe(self, condition: object) -> None:
        if not condition:
            self._since = None
        elif self._since is None:
            self._since = self._clock.now()

    @property
    def seconds(self) -> float:
        since = self._since
        return 0.0 if since is None else self._clock.now() - since


class Disk:
    """The file system of `directory`. `denied` times the errors that say nothing about the disk, such as EACCES."""

    def __init__(self, clock: Clock, directory: Path) -> None:
        self.blocked = Stopwatch(clock)
        self.full = Stopwatch(clock)
        self.denied = Stopwatch(clock)
        self.size = self.free = 0
        self.error = ""
        self._directory = directory
        self._file: IO[bytes] | None = None

    def check(self) -> None:
        self.blocked.observe(True)
        code: int | None = 0
        try:
            self._measure()
            self._write()
        except OSError as error:
            code = error.errno
            self.error = error.strerror or ""
            self.close()
        else:
            self.error = ""
        broken = code in (errno.EIO, errno.EROFS)
        no_space = code in (errno.ENOSPC, errno.EDQUOT)
        self.blocked.observe(broken)
        self.full.observe(no_space or (self.size and self.free < MB))
        self.denied.observe(code and not broken and not no_space)

    def _measure(self) -> None:
        found = os.statvfs(self._directory)
        self.size = found.f_blocks * found.f_frsize
        self.free = 0 if found.f_files and not found.f_favail else found.f_bavail * found.f_frsize

    def _write(self) -> None:
        """Overwrite one block, as a commit does. That needs no commit of the file system's journal."""
        self._file = self._file or tempfile.TemporaryFile(dir=self._directory, buffering=0)  # noqa: SIM115
        os.pwrite(self._file.fileno(), os.urandom(4096), 0)
        os.fdatasync(self._file.fileno())

    def close(self) -> None:
        file = self._file
        self._file = None
        if file:
            with suppress(OSError):
                file.close()

    @property
    def has_space(self) -> bool:
        """Whether a failover to this node would help: a growing table fills all nodes' disks alike."""
        return self.free >= min(self.size // 20, 1024 * MB)

    def keep_reserve(self, size: int) -> None:
        """Keep a file that can be deleted when the disk is full. It returns once 15 % would remain free."""
        file = self._directory / RESERVE
        size = min(size, self.size // 10)
        with suppress(OSError):
            present = file.stat().st_size if file.exists() else 0
            if self.size and present > size:
                os.truncate(file, size)
            elif present < size and self.free - (size - present) >= 0.15 * self.size:
                with file.open("ab") as opened:
                    os.posix_fallocate(opened.fileno(), 0, size)


def ping_postmaster(path: str, blocked: Stopwatch) -> None:
    """Wait until a new backend responds. Unlike a login, that needs neither a lock nor a connection slot."""
    blocked.observe(True)
    with suppress(OSError), socket.socket(socket.AF_UNIX) as connection:  # Patroni handles a dead postmaster
        connection.connect(path)
        connection.sendall(SSL_REQUEST)
        connection.recv(1)
    blocked.observe(False)


SAMPLE_QUERY = """
select (case when pg_is_in_recovery() then coalesce(pg_last_wal_receive_lsn(), '0/0')
             else pg_current_wal_flush_lsn() end - '0/0')::bigint,
       (case when pg_is_in_recovery() then pg_last_wal_replay_lsn() end - '0/0')::bigint,
       bool_or(wait_event ~* '^wal(init)?(write|sync|insert|bufmapping)$'),
       bool_or(backend_type = 'startup'
               and (wait_event_type = 'Lock' or wait_event in ('BufferPin', 'BufferCleanup')
                    or wait_event ~ '^Recovery(Conflict|Pause|ApplyDelay)'
                    or wait_event ~ '^(CopyFile|DataFile(Sync|Flush|Truncate)|ProcSignalBarrier)')),
       (select last_msg_receipt_time::text from pg_stat_get_wal_receiver() where status = 'streaming'),
       count(*) filter (where wait_event_type = 'Lock' and wait_event not in ('advisory', 'virtualxid')
                          and backend_type = 'client backend' and query_start < now() - interval '10 s')
  from pg_stat_get_activity(null)
"""


class Sample(NamedTuple):
    """The result of `SAMPLE_QUERY`. The defaults stand for a PostgreSQL that is not running.

    `replay_held` is whether replay waits for a query, a pause or a record that takes long, such as CREATE DATABASE.
    """

    flushed: int = 0
    replayed: int | None = None
    waits_for_wal: bool = False
    replay_held: bool = False
    last_message: str | None = None
    lock_waiters: int = 0


class Wal:
    """Follows the WAL positions. Waiting for a lock or a synchronous standby is not waiting for WAL."""

    def __init__(self, clock: Clock) -> None:
        self.sample = Sample()
        self.unchanged = Stopwatch(clock)
        self.blocked = Stopwatch(clock)
        self.replay_blocked = Stopwatch(clock)
        self.receiver_blocked = Stopwatch(clock)
        self.unchanged.observe(True)

    def observe(self, now: Sample, needed: int) -> None:
        """`needed` is the oldest position of the primary that this replica has not replayed, or 0."""
        before = self.sample
        self.sample = now
        unchanged = now.flushed == before.flushed
        # A node that is being promoted flushes no WAL until it has replayed its backlog
        standing_still = unchanged and now.replayed == before.replayed
        self.unchanged.observe(standing_still or not (now.flushed and before.flushed))
        self.unchanged.observe(True)  # it must keep running if the next query hangs
        self.blocked.observe(unchanged and now.waits_for_wal)
        stuck = (
            needed and now.replayed is not None and now.replayed == before.replayed and not now.replay_held
        )
        self.replay_blocked.observe(stuck and now.flushed >= needed)
        self.receiver_blocked.observe(stuck and now.flushed < needed and unchanged and now.last_message)
