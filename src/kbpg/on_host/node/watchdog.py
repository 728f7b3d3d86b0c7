"""Run Patroni with a watchdog that fences a primary whose Patroni hangs.

If Patroni fails to renew the leader lock, the lock expires after `ttl` seconds and a replica is promoted. The old
primary would keep accepting writes, and the other replica would acknowledge them until it follows the new primary.
Patroni supports a hardware watchdog for this, but few hosts have one, so it is given a regular file (`watchdog` in
patroni.yml). Patroni keeps the file open while it is the leader and not paused, and writes to it after each renewal.
If no write arrives in time, the watchdog kills every process in the container, which Docker then restarts.
That depends neither on the REST API nor on the disk: only a separate thread reads the data directory.

The watchdog also wakes Patroni if the postmaster exits. Patroni alone would take up to `loop_wait` seconds to notice
a crash. And it lowers the postmaster's CPU priority, so that busy backends do not delay a renewal.

See docs/adr/0016-watchdog.md.
"""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
import os
import select
import signal
import ssl
import sys
import threading
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any, NamedTuple

from kbpg.on_host.node.log_relay import LogRelay
from kbpg.on_host.node.threads import stop_if_watchdog_dies

DEVICE = Path("/run/postgresql/watchdog")
"""The file that Patroni uses as its watchdog device: `watchdog.device` in patroni.yml."""
POLL_INTERVAL = 0.1
"""Seconds between checks of the device while Patroni has it open."""
IDLE_INTERVAL = 0.5
"""Seconds between all other checks."""
POSTGRESQL_NICENESS = 10
"""Patroni's threads get nine times the CPU share of a backend. Niceness has no effect outside the container."""
SEARCH_INTERVAL = 1.0
"""Seconds between searches for the device among Patroni's open files."""
EXIT_TIMEOUT = 1.0
"""Seconds for PostgreSQL to exit after Patroni was killed."""
STOP_TIMEOUT = 1.0
"""Seconds for Patroni to stop PostgreSQL after giving up the leader lock."""
FREEZE_THRESHOLD = 1.0
"""A longer gap between checks, in seconds, means that the host or this process was frozen, not only Patroni."""
REST_TIMEOUT = 2.0
FORWARDED_SIGNALS = (
    signal.SIGHUP,
    signal.SIGINT,
    signal.SIGQUIT,
    signal.SIGTERM,
    signal.SIGUSR1,
    signal.SIGUSR2,
)


class Timers(NamedTuple):
    """Patroni's timers in seconds, with Patroni's defaults."""

    ttl: float = 30.0
    loop_wait: float = 10.0
    retry_timeout: float = 10.0

    @property
    def limit(self) -> float:
        """Return how long the leader may go without renewing its lock.

        The lock expires `ttl` after the start of a renewal, which may take `retry_timeout`. A Patroni that cannot
        renew the lock stops PostgreSQL by itself, and must be given time to do so.
        """
        self_demotion = self.loop_wait + self.retry_timeout + STOP_TIMEOUT
        return min(max(self.ttl - self.retry_timeout - EXIT_TIMEOUT, self_demotion), self.ttl - EXIT_TIMEOUT)


class DataDirectory:
    """What was last read from the data directory. Only `refresh` can block."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._timers = Timers()
        self._standby_until = 0.0

    def refresh(self) -> None:
        started = time.monotonic()
        is_standby = os.path.exists(self._path / "standby.signal")  # noqa: PTH110 (never raises)
        self._standby_until = started + FREEZE_THRESHOLD if is_standby else 0.0
        with contextlib.suppress(OSError, ValueError, TypeError, AttributeError):
            found = json.loads((self._path / "patroni.dynamic.json").read_text(encoding="utf-8"))
            self._timers = Timers(
                **{key: float(found.get(key) or each) for key, each in Timers()._asdict().items()}
            )

    def timers(self) -> Timers:
        return self._timers

    @property
    def may_be_primary(self) -> bool:
        return time.monotonic() > self._standby_until


class Device:
    """The watchdog device, as opened by the Patroni process."""

    def __init__(self, process: int, file: Path) -> None:
        self._process = Path(f"/proc/{process}")
        self._file = file
        self._descriptor = Path()
        self._last_search = -SEARCH_INTERVAL

    def written(self) -> int | None:
        """Return how many bytes Patroni has written since opening the device, or None if it is not open."""
        if not self._is_device(self._descriptor) and not self._find():
            return None
        try:
            return int((self._process / "fdinfo" / self._descriptor.name).read_text().split()[1])
        except (OSError, ValueError, IndexError):
            return None

    def truncate(self) -> None:
        """Truncate the file to keep it small. This does not change Patroni's file offset."""
        with contextlib.suppress(OSError):
            os.truncate(self._file, 0)

    def _find(self) -> bool:
        if time.monotonic() - self._last_search < SEARCH_INTERVAL:
            return False
        self._last_search = time.monotonic()
        with contextlib.suppress(OSError):
            for descriptor in (self._process / "fd").iterdir():
                if self._is_device(descriptor):
                    self._descriptor = descriptor
                    return True
        return False

    def _is_device(self, descriptor: Path) -> bool:
        try:
            return descriptor.readlink() == self._file
        except OSError:
            return False


class RenewalMonitor:
    """Tracks the time since Patroni last renewed the leader lock."""

    def __init__(self, device: Device, cache: DataDirectory) -> None:
        self._device = device
        self._cache = cache
        self._written: int | None = None
        self._renewed = self._deadline = 0.0
        self._extended = False

    @property
    def is_armed(self) -> bool:
        return self._written is not None

    def overdue(self, pause: float) -> float:
        """Return the seconds since the last renewal if the next one is overdue, otherwise 0.

        `pause` is the time since the previous check. After the whole host was frozen, Patroni gets time to renew or
        release the lock. That happens once per renewal, so that repeated freezes cannot keep a hung primary alive.
        """
        written = self._device.written()
        now = time.monotonic()
        if written is None:
            self._written = None
            return 0.0
        if written != self._written:
            self._written = written
            self._extended = False
            self._renewed = now
            self._deadline = now + self._cache.timers().limit
            self._device.truncate()
        elif pause > FREEZE_THRESHOLD and not self._extended:
            self._extended = True
            self._deadline = max(
                self._deadline, now + self._cache.timers().retry_timeout + STOP_TIMEOUT + EXIT_TIMEOUT
            )
        return now - self._renewed if now > self._deadline else 0.0


class Postmaster:
    """PostgreSQL's postmaster, as named in the lock file of its socket, which is not on a disk."""

    def __init__(self) -> None:
        self._pid = 0

    def kill(self, timeout: float = EXIT_TIMEOUT) -> None:
        """Kill the postmaster, and wait for it to exit. Its backends still run meanwhile."""
        self._find()
        self._signal(signal.SIGKILL)
        deadline = time.monotonic() + timeout
        while self._exists() and time.monotonic() < deadline:
            time.sleep(0.001)

    def has_exited(self) -> bool:
        """Return true once for each postmaster that has exited."""
        if self._pid and not is_alive(self._pid):
            self._pid = 0
            return True
        if not self._pid:
            self._find()
        return False

    def wait(self, seconds: float) -> None:
        """Sleep for this long, or until the postmaster exits."""
        try:
            descriptor = os.pidfd_open(self._pid)
        except (OSError, AttributeError):  # no postmaster, a kernel before 5.3, or a Python built for one
            time.sleep(POLL_INTERVAL)
            return
        try:
            select.select([descriptor], [], [], seconds)
        finally:
            os.close(descriptor)

    def _signal(self, number: int) -> None:
        if self._pid:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._pid, number)

    def _find(self) -> None:
        with contextlib.suppress(OSError, ValueError, IndexError):
            for file in DEVICE.parent.glob(".s.PGSQL.*.lock"):
                pid = int(file.read_text().split()[0])
                # After a crash the file is stale, and another process may have this PID
                if Path(f"/proc/{pid}/comm").read_text() == "postgres\n" and is_alive(pid):
                    self._pid = pid
                    os.setpriority(os.PRIO_PROCESS, pid, POSTGRESQL_NICENESS)

    def _exists(self) -> bool:
        return Path(f"/proc/{self._pid}").exists()  # no process has PID 0


def is_alive(process: int) -> bool:
    """A killed process remains a zombie while one of its threads is in uninterruptible I/O."""
    try:
        return Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def watch(process: int, data: DataDirectory) -> bool:
    """Monitor the Patroni process until it exits. Return whether it hung on the primary, and was killed."""
    monitor = RenewalMonitor(Device(process, DEVICE), data)
    checked = time.monotonic()
    while is_alive(process):
        time.sleep(POLL_INTERVAL if monitor.is_armed else IDLE_INTERVAL)
        overdue = monitor.overdue(time.monotonic() - checked)
        checked = time.monotonic()
        if overdue and data.may_be_primary:
            log(
                f"Patroni has not renewed the leader lock for {overdue:.1f} s: killing it to prevent split brain"
            )
            os.kill(process, signal.SIGKILL)
            return True
    return False


def follow_disk(data: DataDirectory, directory: str) -> None:
    """Do everything that may block on a disk."""
    postmaster = Postmaster()
    logged = None
    while True:
        try:
            data.refresh()
            if postmaster.has_exited() and data.may_be_primary:
                threading.Thread(target=wake, args=(directory,), daemon=True).start()
            postmaster.wait(IDLE_INTERVAL)
        except Exception as error:  # noqa: BLE001 (without this thread, the watchdog's timers would be outdated)
            problem = f"{type(error).__name__}: {error}"
            if problem != logged:
                log(f"could not check PostgreSQL, retrying: {problem}")
            logged = problem
            time.sleep(IDLE_INTERVAL)


class TlsMismatch(OSError):
    """The REST API uses TLS where none was expected, or the reverse."""


def wake(directory: str) -> None:
    """Make Patroni run its HA loop now, by sending it an empty configuration change (patroni/api.py).

    Until Patroni has reloaded its files, their TLS setting may differ from the one in use, so both are tried.
    """
    try:
        settings = _rest_settings(directory)
        secure = "certfile" in settings
        try:
            _patch(directory, settings, secure=secure)
        except TlsMismatch:
            _patch(directory, settings, secure=not secure)
    except (OSError, ValueError, KeyError, http.client.HTTPException) as error:
        log(f"could not wake Patroni: {type(error).__name__}")


def _rest_settings(directory: str) -> dict[str, Any]:
    """Return the `restapi` section of this node's Patroni configuration."""
    import yaml

    settings: dict[str, Any] = {}
    for file in sorted(Path(directory).glob("*.yml")):
        settings |= (yaml.safe_load(file.read_text(encoding="utf-8")) or {}).get("restapi") or {}
    return settings


def _patch(directory: str, settings: dict[str, Any], *, secure: bool) -> None:
    login = settings.get("authentication") or {}
    token = base64.b64encode(f"{login.get('username')}:{login.get('password')}".encode()).decode()
    headers = {"Content-Type": "application/json", "Authorization": f"Basic {token}"}
    url = f"{'https' if secure else 'http'}://{settings['connect_address']}/config"
    request = urllib.request.Request(url, b'{"kbpg_wakes_patroni": null}', headers, method="PATCH")
    tls = None
    if secure:
        certificates = Path(directory) / "tls"
        tls = ssl.create_default_context(cafile=str(certificates / "ca.crt"))
        tls.load_cert_chain(certificates / "server.crt", certificates / "server.key")
    try:
        with urllib.request.urlopen(request, timeout=REST_TIMEOUT, context=tls) as response:
            response.read()
    except (http.client.BadStatusLine, ConnectionResetError) as error:
        raise TlsMismatch from error
    except urllib.error.URLError as error:
        mismatch = isinstance(error.reason, (ssl.SSLError, ConnectionResetError))
        if mismatch and not isinstance(error.reason, ssl.SSLCertVerificationError):
            raise TlsMismatch from error
        raise


def log(text: str) -> None:
    """Docker stops reading the pipe if the disk with its logs hangs."""
    with contextlib.suppress(OSError):
        if select.select([], [2], [], 0)[1]:
            print(f"kbpg watchdog: {text}", file=sys.stderr, flush=True)


def supervise(patroni: int) -> int:
    """Forward signals to Patroni until it exits, then kill the postmaster. Return Patroni's exit code.

    When this process exits, everything in the container is killed at once. The postmaster has the most memory to
    release and would exit last, meanwhile accepting connections that it never serves. PgBouncer counts those as
    failed logins and rejects every query until there is a new primary. So the postmaster is killed first.
    """

    def forward(number: int, _: object) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(patroni, number)

    for number in FORWARDED_SIGNALS:
        signal.signal(number, forward)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, FORWARDED_SIGNALS)
    code = os.waitstatus_to_exitcode(os.waitpid(patroni, 0)[1])
    Postmaster().kill()
    return code if code >= 0 else 128 - code


def run(command: list[str]) -> None:
    """Run Patroni's command line, and the watchdog, as children of this process."""
    try:
        DEVICE.touch(0o600)
    except OSError as error:
        log(f"could not create the device, so a hung Patroni will not be detected: {error}")
    signal.pthread_sigmask(signal.SIG_BLOCK, FORWARDED_SIGNALS)  # until Patroni's PID is known
    relay = LogRelay(sys.stderr.fileno())
    patroni = os.fork()
    if patroni == 0:
        os.dup2(relay.input, sys.stderr.fileno())
        signal.pthread_sigmask(signal.SIG_UNBLOCK, FORWARDED_SIGNALS)
        os.execvp(command[0], command)  # noqa: S606
    supervisor = os.getpid()
    if (watchdog := os.fork()) == 0:
        data = DataDirectory(Path(os.environ["PGDATA"]))
        threading.Thread(target=follow_disk, args=(data, command[-1]), daemon=True).start()
        fenced = watch(patroni, data)
        if not fenced:
            time.sleep(POLL_INTERVAL)
        # The supervisor cannot reap a Patroni that is in uninterruptible I/O, so the container would keep running
        if (fenced or Path(f"/proc/{patroni}").exists()) and os.getppid() == supervisor:
            Postmaster().kill(POLL_INTERVAL)
            os.kill(supervisor, signal.SIGKILL)
        os._exit(0)
    stop_if_watchdog_dies(watchdog, patroni)
    relay.start()
    code = supervise(patroni)
    relay.finish()
    sys.exit(code)
