"""Detect write outages during a run by sending small writes through every proxy, and roll back their cause.

The canary starts with the first change. Each proxy that accepts writes at that time, on both the PgBouncer port and
the primary port, is monitored until the run ends. Others are ignored, so that a broken cluster can be repaired.

The write is a WAL message: it needs no table, nothing reads it, and its commit waits for the synchronous standbys
like any other. Each write opens a new connection, because a change may break only new logins.
"""

import base64
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

lazy import psycopg

from kbpg.common.errors import HostError, WriteOutage
from kbpg.common.parallel import Task, join_tasks, parallel_map, run_in_background
from kbpg.common.wait import Poll
from kbpg.credentials.scram import is_verifier
from kbpg.engine.compare import Comparison
from kbpg.engine.context import Context
from kbpg.engine.facts import NotKnown
from kbpg.engine.lock import to_user_error
from kbpg.engine.model import CLUSTER, CONTROLLER, Impact, Placed, Runtime, Undo
from kbpg.engine.transport import sql
from kbpg.engine.transport.host import Reader
from kbpg.engine.transport.sql import Login
from kbpg.inventory.access_rules import application_needs_pooler
from kbpg.inventory.prediction import Fault, predict_recovery_time

MAX_WRITE_GAP = 5.0
"""Seconds without a write, beyond the expected downtime, that count as an outage. HAProxy may hold a connection for
3 s before it tries another server (`timeout connect`)."""
ADOPTION_DOWNTIME = 30.0
"""Seconds of additional downtime to tolerate during an adoption. The existing PgBouncer cannot be paused, and after
a switchover it may need its default server_connect_timeout and server_login_retry, 15 s each."""
FIRST_WRITE_TIMEOUT = 2.0
"""Seconds allowed for the first write on each route. A slower route is not monitored."""
WRITE_INTERVAL = 0.5
"""Seconds between writes on one route."""
MAX_CONCURRENT_WRITES = 6
"""Concurrent writes per route, so that a hung write does not hide the success of the next one."""
WRITE_TIMEOUT = 20.0
"""Seconds after which a hung write is abandoned."""

POLL_INTERVAL = 0.05
"""Seconds between checks of the writers' results."""

TEST_WRITE_SQL = (
    "select pg_logical_emit_message(true, 'kbpg', 'written through a proxy')"
    " where current_setting('transaction_read_only') = 'off'"
)


@dataclass
class Route:
    """A proxy port that routes to the primary, and the login used to write through it.

    `begun` and `ended` are the monotonic start and end times of the last committed write.
    """

    proxy: Reader
    login: Login
    pooled: bool
    begun: float = float("-inf")
    ended: float = float("-inf")
    longest_gap: float = 0.0
    """The most seconds between two commits since the last switchover began."""
    seen: str = "no response"
    """The error of the last failed write."""
    _lock: threading.Lock = field(default_factory=threading.Lock)

    @property
    def name(self) -> str:
        return f"{self.proxy.name}:{self.login.port}"

    def try_test_write(self) -> bool:
        begun = time.monotonic()
        try:
            with sql.connect(self.proxy, self.login, pooled=self.pooled, seconds=WRITE_TIMEOUT) as connection:
                written = bool(sql.fetch_rows(connection, TEST_WRITE_SQL))
                ended = time.monotonic()  # closing takes longer than the write
                if written:
                    self.record_commit(begun, ended)
                else:
                    self.seen = "transactions are read-only"
        except (OSError, psycopg.Error, HostError) as error:
            self.seen = error.reason if isinstance(error, HostError) else sql.short_error_message(error)
            return False
        return written

    def record_commit(self, begun: float, ended: float) -> None:
        with self._lock:
            self.longest_gap = max(self.longest_gap, ended - self.ended)
            self.begun = max(self.begun, begun)
            self.ended = max(self.ended, ended)


class WriteCanary:
    """Writes through the proxies from the first change until `stop`. `error` is set when it detects an outage.

    The error is never cleared. After a rollback, `wait_for_failing_routes` shows whether writes have resumed.
    """

    def __init__(self, context: Context, hosts: Mapping[str, Reader], *, adopting: bool = False) -> None:
        self._context = context
        self._adopting = adopting
        self._proxies = [hosts[name] for name in context.proxy_names if name in hosts]
        self._begun = False
        self._over = threading.Event()
        self._lock = threading.Lock()
        self._announced: dict[str, Impact] = {}
        self._excused = float("-inf")
        self._is_switching_over = False
        self._announced_wait = 0.0
        self.ways: tuple[Route, ...] = ()
        self.error: WriteOutage | None = None

    def start(self) -> None:
        """Find the proxies that accept writes, and keep writing through them. Only the first call has an effect.

        Both ports of a proxy must work: when the primary port is changed, PgBouncer cannot reach the primary until
        step 04.
        """
        if self._begun:
            return
        self._begun = True
        candidates = self._candidate_routes()
        found: list[Route] = []
        searches = [
            run_in_background(self._find_writable_route, ways, found, unattended=True) for ways in candidates
        ]
        join_tasks(searches, FIRST_WRITE_TIMEOUT)
        direct = {way.proxy.name for way in found if not way.pooled}
        pooled = {way.proxy.name for way in found if way.pooled}
        # With a password that only PgBouncer still accepts, writes end at its next reconnect, whatever is changed
        tried = (way for ways in candidates for way in ways if not way.pooled)
        rejected = {way.login.user for way in tried if sql.AUTHENTICATION_FAILED in way.seen}
        self.ways = tuple(
            way for way in found if way.proxy.name in direct & pooled and way.login.user not in rejected
        )
        for way in self.ways:
            run_in_background(self._write_periodically, way, unattended=True)

    def stop(self) -> None:
        self._over.set()

    @contextmanager
    def allow_expected_downtime(self, impacts: Mapping[str, Impact]) -> Iterator[None]:
        """Within the block, tolerate the downtime expected of changes with these impacts, by place."""
        self._announced = dict(impacts)
        try:
            yield
        finally:
            if CONTROLLER in impacts or max(impacts.values(), default=Impact.NONE) >= Impact.RESTART:
                self._excused = time.monotonic()
            self._announced = {}

    @contextmanager
    def await_switchover(self, report: Callable[[str], None]) -> Iterator[None]:
        """Tolerate a slow switchover in the block, but raise `WriteOutage` unless writes then resume.

        The switchover has its own deadlines, and a rollback could not undo it.
        """
        for way in self.ways:
            way.longest_gap = 0.0
        self._announced_wait = 0.0
        self._is_switching_over = True
        try:
            yield
        finally:
            self.expect_downtime(0.0)
            self._is_switching_over = False
        if not self.verify_writes_since(time.monotonic()):
            self.raise_on_write_outage()
        longest = max((way.longest_gap for way in self.ways), default=0.0)
        expected = self._switchover_seconds + self._announced_wait
        if longest > MAX_WRITE_GAP + expected:
            report(
                f"warning: the switchover has succeeded, but writes waited for {longest:.0f} s "
                f"instead of at most {expected:.0f} s"
            )

    def expect_downtime(self, seconds: float) -> None:
        """Count the current change's downtime only from this many seconds from now."""
        self._excused = max(self._excused, time.monotonic() + seconds)
        self._announced_wait = max(self._announced_wait, seconds)

    def raise_on_write_outage(self) -> None:
        """Raise an error if writes that worked before have been unavailable for longer than expected."""
        with self._lock:
            self.error = self.error or self._detect_write_outage(time.monotonic())
        if self.error:
            raise self.error

    def verify_writes_since(self, since: float) -> bool:
        """Wait for writes begun after `since` (monotonic) and HAProxy's next checks. Return False on an outage."""
        since += self._haproxy_detection_seconds
        try:
            for _ in Poll(math.inf, POLL_INTERVAL):
                self.raise_on_write_outage()
                if all(way.begun >= since for way in self.ways):
                    break
        except WriteOutage:
            return False
        return True

    def writes_verified_until(self) -> float:
        """Return the monotonic time up to which changes are known not to have interrupted writes."""
        return min((way.begun for way in self.ways), default=float("-inf")) - self._haproxy_detection_seconds

    def wait_for_failing_routes(self, since: float, seconds: float) -> list[Route]:
        """Wait up to `seconds` for writes begun after `since` (monotonic). Return the routes that still have none."""
        Poll(seconds, POLL_INTERVAL).until(lambda: all(way.begun >= since for way in self.ways))
        return [way for way in self.ways if way.begun < since]

    @property
    def _haproxy_detection_seconds(self) -> float:
        """The seconds that HAProxy's health checks need to detect a change."""
        haproxy = self._context.inventory.haproxy
        return (haproxy.check_interval + haproxy.check_fall * haproxy.check_fast_interval) / 1000

    @property
    def _switchover_seconds(self) -> float:
        return predict_recovery_time(self._context.inventory, Fault.SWITCHOVER).worst_case_seconds

    def _detect_write_outage(self, now: float) -> WriteOutage | None:
        """Return an error if a route has had no successful write for too long.

        No outage is reported while images are built and transferred: no service is changed, and hosts may be slow.
        """
        if CONTROLLER in self._announced or self._is_switching_over:
            return None
        worst = max(self._announced.values(), default=Impact.NONE)
        for way in self.ways:
            allowed = self._allowed_downtime(way, worst)
            if self._adopting:
                allowed += ADOPTION_DOWNTIME
            if now - max(way.ended, self._excused) > MAX_WRITE_GAP + allowed:
                downtime = f"at most {allowed:.0f} s of downtime" if allowed else "no downtime"
                return WriteOutage(
                    f"no write succeeded through {way.name} for {now - way.ended:.0f} s "
                    f"(expected impact: {worst}, {downtime})",
                    detail=[
                        f"{way.name}: {way.seen}" for way in self.ways if now - way.ended > MAX_WRITE_GAP
                    ],
                )
        return None

    def _allowed_downtime(self, way: Route, worst: Impact) -> float:
        """Return the expected downtime of this route, in seconds."""
        if worst < Impact.RESTART:
            return 0.0
        restarts_proxy = self._announced.get(way.proxy.name, Impact.NONE) >= Impact.RESTART
        if restarts_proxy or not self._context.inventory.has_failover:
            return float("inf")  # the rollout waits for this host, and fails if it does not come back
        return self._switchover_seconds

    def _candidate_routes(self) -> list[list[Route]]:
        """Return the candidate routes for each port to the primary, with the application's login first."""
        context = self._context
        ports = self._context.inventory.ports
        user = context.credentials.superuser
        found = []
        for proxy in self._proxies:
            for port, pooled in ((ports.pgbouncer, True), (ports.primary, False)):
                superuser = context.make_login(user, "superuser_password", "postgres", port)
                if is_verifier(context.credentials.app_password):
                    logins = [context.pooled_login() if pooled else superuser]
                elif not pooled and application_needs_pooler(context.inventory):  # perhaps from this run on
                    logins = [superuser]
                else:
                    logins = [context.application_login(port), superuser]
                found.append([Route(proxy, each, pooled) for each in logins])
        return found

    def _find_writable_route(self, ways: Sequence[Route], found: list[Route]) -> None:
        """Append the first of these routes that accepts a write to `found`."""
        way = next((way for way in ways if way.try_test_write()), None)
        if way:
            found.append(way)

    def _write_periodically(self, way: Route) -> None:
        """Start a write every `WRITE_INTERVAL`, without waiting for earlier ones."""
        tries: list[Task[bool]] = []
        while not self._over.wait(WRITE_INTERVAL):
            tries = [each for each in tries if not each.done()]
            if len(tries) < MAX_CONCURRENT_WRITES:
                tries.append(run_in_background(way.try_test_write, unattended=True))


# --- Rollback ---
# Files are restored first, in reverse order of their changes, and then services reload them. A change is kept if its
# service has loaded it and writes continued. The previous contents are held in memory, not on the hosts.


_READ_FILES_SCRIPT = (
    'for path; do if [ -e "$path" ]; then stat -c "%u:%g %a" "$path"; base64 -w 0 "$path"; echo;'
    " else echo none; echo; fi; done"
)
"""Prints two lines per path: owner and mode, then the content. For a missing file: `none` and an empty line."""


@dataclass(frozen=True)
class SavedFile:
    content: bytes
    owner: str
    mode: int


@dataclass
class RecordedChange:
    """A change at one place. `files` are the previous versions of its files, and `at` is its monotonic end time."""

    placed: Placed
    files: Mapping[str, SavedFile | None]
    undo: Undo | None
    at: float = field(default=float("inf"))

    @property
    def name(self) -> str:
        return f"{self.placed.place} · {self.placed.resource.id}"

    @property
    def is_reversible(self) -> bool:
        return bool(self.undo or self.placed.resource.writes)


@dataclass(frozen=True)
class RollbackResult:
    undone: Sequence[RecordedChange]
    problems: Sequence[str]


class RollbackLog:
    """The changes of a run, in order. `runtime_of` returns the runtime for a place."""

    def __init__(self, runtime_of: Callable[[str], Runtime]) -> None:
        self._runtime_of = runtime_of
        self._made: list[RecordedChange] = []

    @property
    def last_change_time(self) -> float:
        """Return the monotonic time of the last completed change."""
        return max((each.at for each in self._made if each.at < float("inf")), default=float("-inf"))

    def save_state_before_changes(
        self, runtime: Runtime, todo: Sequence[Comparison]
    ) -> dict[Placed, RecordedChange]:
        """Save the files and undo actions for these changes at one place. Raises `HostError`."""
        todo = [found for found in todo if not found.placed.resource.waits]
        files = _read_files_for_rollback(
            runtime, {path for found in todo for path in _affected_paths(found.placed)}
        )
        made = {}
        for found in todo:
            assert found.change is not None  # noqa: S101 (only differences are fixed)
            own = {path: files[path] for path in _affected_paths(found.placed)}
            undo = None
            with suppress(NotKnown):
                undo = found.placed.resource.prepare_undo(runtime, found.change)
            made[found.placed] = RecordedChange(found.placed, own, undo)
        return made

    @contextmanager
    def record_change(self, made: RecordedChange | None) -> Iterator[None]:
        """Record a change (unless None) when the block starts, and its completion time if the block succeeds."""
        if made:
            self._made.append(made)
        yield
        if made:
            made.at = time.monotonic()

    def roll_back(self, harmless: float) -> RollbackResult:
        """Roll back the changes made after `harmless` (monotonic), or that no service had loaded by then."""
        return self._roll_back([each for each in self._made if not self._is_verified_safe(each, harmless)])

    def roll_back_items(self, items: Sequence[Placed]) -> RollbackResult:
        return self._roll_back([each for each in self._made if each.placed in items])

    def _roll_back(self, last: Sequence[RecordedChange]) -> RollbackResult:
        problems = [f"{each.name}: this change cannot be undone" for each in last if not each.is_reversible]
        back = [each for each in last if each.is_reversible]
        by_place = {
            each.placed.place: [e for e in back if e.placed.place == each.placed.place] for each in back
        }
        failed = dict(zip(by_place, parallel_map(self._roll_back_place, by_place.values()), strict=True))
        problems += [text for texts in failed.values() for text in texts.values()]
        undone = [each for each in back if each.name not in failed[each.placed.place]]
        return RollbackResult(undone, problems)

    def _is_verified_safe(self, made: RecordedChange, harmless: float) -> bool:
        """Return whether writes continued after this change took effect."""
        place = made.placed.place
        resource = made.placed.resource
        if resource.loads or resource.marker is None:
            return made.at < harmless
        loaded = [
            each.at
            for each in self._made[self._made.index(made) :]
            if each.placed.place == place
            if each.placed.resource.loads and each.placed.resource.marker == resource.marker
        ]
        return min(loaded, default=float("inf")) < harmless

    def _roll_back_place(self, changes: Sequence[RecordedChange]) -> dict[str, str]:
        """Roll back the changes at one place. Return the error messages by change name."""
        failed = {}
        runtime = self._runtime_of(changes[0].placed.place)
        for made in reversed(changes):
            try:
                _restore_files(runtime, made.files)
            except Exception as error:  # noqa: BLE001 (the other changes must still be rolled back)
                failed[made.name] = f"{made.name}: {to_user_error(error).message}"
        again = {made.placed.resource.id: made for made in reversed(changes) if made.undo}
        for made in reversed(again.values()):
            try:
                assert made.undo is not None  # noqa: S101 (chosen above)
                made.undo(runtime)
            except Exception as error:  # noqa: BLE001 (as above)
                failed[made.name] = f"{made.name}: {to_user_error(error).message}"
                with suppress(HostError):  # the host may be lost, which `failed` already reports
                    _remove_loaded_marker(runtime, made)
        return failed


def _affected_paths(placed: Placed) -> tuple[str, ...]:
    resource = placed.resource
    return (*resource.writes, *([resource.marker] if resource.marker else []))


def _read_files_for_rollback(runtime: Runtime, paths: Iterable[str]) -> dict[str, SavedFile | None]:
    """Return the current state of these files, None for a missing one. Raises `HostError`."""
    requested = sorted(paths)
    if not requested:
        return {}
    lines = runtime.host.run(["sh", "-c", _READ_FILES_SCRIPT, "kbpg-keep", *requested]).stdout.split("\n")
    found: dict[str, SavedFile | None] = {}
    for path, stat, content in zip(requested, lines[::2], lines[1::2], strict=False):
        owner, _, mode = stat.partition(" ")
        found[path] = SavedFile(base64.b64decode(content), owner, int(mode, 8)) if mode else None
    if len(found) != len(requested):
        raise HostError(runtime.place, "could not read the files that are about to be changed")
    return found


def _restore_files(runtime: Runtime, files: Mapping[str, SavedFile | None]) -> None:
    for path, former in files.items():
        if former is None:
            runtime.host.run(["rm", "-f", path])
        else:
            runtime.host.write(path, former.content, owner=former.owner, mode=former.mode)


def _remove_loaded_marker(runtime: Runtime, made: RecordedChange) -> None:
    """Remove the loaded marker after a failed rollback, so that the next run makes the service reload its files."""
    if made.placed.place not in (CLUSTER, CONTROLLER) and made.placed.resource.marker:
        runtime.host.run(["rm", "-f", made.placed.resource.marker], check=False)
