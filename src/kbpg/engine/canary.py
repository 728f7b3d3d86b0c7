"""A light writer through every proxy while a run changes a cluster that serves: it notices when writes are away.

It begins with the first change. Each proxy that takes writes then, by PgBouncer's port and by the primary port, is
watched until the run ends; one that does not is left alone, so a broken cluster can be mended.

The write is a message in the WAL: it needs no table, nothing reads it, and its commit waits for the synchronous
replicas as any other. Every write has a connection of its own: what a change breaks may be the next login.
"""

from __future__ import annotations

import base64
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

from kbpg.engine.compare import Comparison
from kbpg.engine.context import Context
from kbpg.engine.facts import NotKnown
from kbpg.engine.lock import explained
from kbpg.engine.model import CLUSTER, CONTROLLER, Impact, Placed, Site, Undo
from kbpg.errors import HostError, WritesAway
from kbpg.hosts import sql
from kbpg.hosts.host import Reader
from kbpg.hosts.sql import Login
from kbpg.inventory.prediction import Fault, recovery_time
from kbpg.local import at_once, poll

LONGEST_GAP = 5.0
"""Seconds without a write, beyond what was announced, until they count as away: HAProxy may hold a connection for 3 s
before it tries another server (`timeout connect`)."""
FIRST = 2.0
"""Seconds for the first write through each way: one that takes longer is not served, and not watched."""
INTERVAL = 0.5
"""Seconds between two writes through one way."""
TRIES = 6
"""Writes through one way at a time: one that hangs must not hide that the next comes through."""
LIMIT = 20.0
"""Seconds until a write that hangs is given up."""

LOOK = 0.05
"""Seconds between two looks at what the writers saw."""

WRITE = (
    "select pg_logical_emit_message(true, 'kbpg', 'written through a proxy')"
    " where current_setting('transaction_read_only') = 'off'"
)


@dataclass
class Route:
    """A port of a proxy that leads to the leader, and the login that a write came through with.

    Times are monotonic: when the last write that was committed had begun, and had ended.
    """

    proxy: Reader
    login: Login
    pooled: bool
    begun: float = float("-inf")
    ended: float = float("-inf")
    seen: str = "no answer"
    """Why the last write that failed did."""
    _lock: threading.Lock = field(default_factory=threading.Lock)

    @property
    def name(self) -> str:
        """Return the proxy and the port."""
        return f"{self.proxy.name}:{self.login.port}"

    def write(self) -> bool:
        """Write once; return whether it was committed."""
        import psycopg

        begun = time.monotonic()
        try:
            with sql.connect(self.proxy, self.login, pooled=self.pooled, seconds=LIMIT) as connection:
                written = bool(sql.ask(connection, WRITE))
                ended = time.monotonic()  # closing takes longer than the write
                if written:
                    with self._lock:
                        self.begun, self.ended = max(self.begun, begun), max(self.ended, ended)
                else:
                    self.seen = "transactions are read-only"
        except (OSError, psycopg.Error, HostError) as error:
            self.seen = error.reason if isinstance(error, HostError) else sql.short(error)
            return False
        return written


class Canary:
    """Writes through the proxies from the first change until `end`; `error` tells when writes are away.

    What went wrong once stays wrong: whoever has taken the change back asks `again` whether writes came back.
    """

    def __init__(self, context: Context, hosts: Mapping[str, Reader]) -> None:
        self._context = context
        self._proxies = [hosts[name] for name in context.proxy_names if name in hosts]
        self._begun, self._over, self._lock = False, threading.Event(), threading.Lock()
        self._announced: dict[str, Impact] = {}
        self._excused = float("-inf")
        self.ways: tuple[Route, ...] = ()
        self.error: WritesAway | None = None

    def begin(self) -> None:
        """Find the proxies that serve, and go on writing through them; once.

        Both ports of a proxy have to: while the primary port becomes another one, PgBouncer has no way to the leader
        until step 04.
        """
        if self._begun:
            return
        self._begun = True
        found: list[Route] = []
        ends = time.monotonic() + FIRST
        for thread in [_thread(self._find, ways, found) for ways in self._possible()]:
            thread.join(max(0.0, ends - time.monotonic()))
        direct = {way.proxy.name for way in found if not way.pooled}
        pooled = {way.proxy.name for way in found if way.pooled}
        self.ways = tuple(way for way in found if way.proxy.name in direct & pooled)
        for way in self.ways:
            _thread(self._go_on, way)

    def end(self) -> None:
        """Write no more."""
        self._over.set()

    @contextmanager
    def announced(self, impacts: Mapping[str, Impact]) -> Iterator[None]:
        """Allow writes to be away for as long as changes with these impacts, by place, say that they will be."""
        self._announced = dict(impacts)
        try:
            yield
        finally:
            if CONTROLLER in impacts or max(impacts.values(), default=Impact.NONE) >= Impact.RESTART:
                self._excused = time.monotonic()
            self._announced = {}

    def check(self) -> None:
        """Raise `WritesAway` where writes that came through before are away for longer than announced."""
        with self._lock:
            self.error = self.error or self._judged(time.monotonic())
        if self.error:
            raise self.error

    def settled(self, since: float) -> bool:
        """Return whether writes go on after a change at `since` (monotonic) and the next checks of HAProxy."""
        since += self._notice
        try:
            self.check()
            while any(way.begun < since for way in self.ways):
                time.sleep(LOOK)
                self.check()
        except WritesAway:
            return False
        return True

    def harmless(self) -> float:
        """Return until when (monotonic) changes were made after which all writes went on."""
        return min((way.begun for way in self.ways), default=float("-inf")) - self._notice

    def again(self, since: float, seconds: float) -> list[Route]:
        """Return the ways through which no write begun after `since` (monotonic) comes within so many seconds."""
        for _ in poll(seconds, LOOK):
            away = [way for way in self.ways if way.begun < since]
            if not away:
                break
        return away

    @property
    def _notice(self) -> float:
        """The seconds in which HAProxy's checks notice a change."""
        haproxy = self._context.inventory.haproxy
        return (haproxy.check_interval + haproxy.check_fall * haproxy.check_fast_interval) / 1000

    def _judged(self, now: float) -> WritesAway | None:
        """Return what is wrong with the way that was silent for too long, None where none was.

        While images are built and sent, nothing is changed that a program uses, and hosts may be slow.
        """
        if CONTROLLER in self._announced:
            return None
        worst = max(self._announced.values(), default=Impact.NONE)
        for way in self.ways:
            allowed = self._allowed(way, worst)
            if now - max(way.ended, self._excused) > LONGEST_GAP + allowed:
                said = f"{allowed:.0f} s at most" if allowed else "none"
                return WritesAway(
                    f"no write came through {way.name} for {now - way.ended:.0f} s (announced: {worst}, {said})",
                    detail=[f"{way.name}: {way.seen}" for way in self.ways if now - way.ended > LONGEST_GAP],
                )
        return None

    def _allowed(self, way: Route, worst: Impact) -> float:
        """Return for how many seconds this way may be silent, as announced."""
        if worst < Impact.RESTART:
            return 0.0
        if self._announced.get(way.proxy.name, Impact.NONE) >= Impact.RESTART:
            return float("inf")  # its rollout waits for it, and says when it does not come back
        return recovery_time(self._context.inventory, Fault.SWITCHOVER).high

    def _possible(self) -> list[list[Route]]:
        """Return, for each port that leads to the leader, the ways to write through it: as the application first."""
        context, ports = self._context, self._context.inventory.ports
        user, found = context.credentials.superuser, []
        for proxy in self._proxies:
            for port, pooled in ((ports.pgbouncer, True), (ports.primary, False)):
                superuser = context.login(user, "superuser_password", "postgres", port)
                found.append([Route(proxy, each, pooled) for each in (context.application(port), superuser)])
        return found

    def _find(self, ways: Sequence[Route], found: list[Route]) -> None:
        """Put the first of these ways that serves among those `found`."""
        way = next((way for way in ways if way.write()), None)
        if way:
            found.append(way)

    def _go_on(self, way: Route) -> None:
        """Begin a write every `INTERVAL`, whatever became of the others."""
        tries: list[threading.Thread] = []
        while not self._over.wait(INTERVAL):
            tries = [each for each in tries if each.is_alive()]
            if len(tries) < TRIES:
                tries.append(_thread(way.write))


def _thread(work: Callable[..., object], *args: object) -> threading.Thread:
    thread = threading.Thread(target=work, args=args, name="canary", daemon=True)
    thread.start()
    return thread


# --- What a run has changed, so that its last change can be taken back ---
# Files come back first, those that were changed last before the others, then programs load them again. A change stays
# when its program has loaded it and writes went on. Nothing of it is on the hosts: what was there is in memory.


_READ = (
    'for path; do if [ -e "$path" ]; then stat -c "%u:%g %a" "$path"; base64 -w 0 "$path"; echo;'
    " else echo none; echo; fi; done"
)
"""Prints two lines a path: owner and mode, and the content, or `none` and nothing."""


@dataclass(frozen=True)
class Former:
    """A file as it was."""

    content: bytes
    owner: str
    mode: int


@dataclass
class Made:
    """A change at a place: `files` are those that it replaces, as they were; `at` is when it was made (monotonic)."""

    placed: Placed
    files: Mapping[str, Former | None]
    undo: Undo | None
    at: float = field(default=float("inf"))

    @property
    def name(self) -> str:
        """Return where and what."""
        return f"{self.placed.place} · {self.placed.resource.id}"

    @property
    def reversible(self) -> bool:
        """Return whether something takes it back."""
        return bool(self.undo or self.placed.resource.writes)


class Changes:
    """The changes of a run, in order. `site_of` returns where a place is changed."""

    def __init__(self, site_of: Callable[[str], Site]) -> None:
        self._site_of = site_of
        self._made: list[Made] = []

    @property
    def last(self) -> float:
        """Return when the last change was made (monotonic)."""
        return max((each.at for each in self._made if each.at < float("inf")), default=float("-inf"))

    def begin(self, site: Site, todo: Sequence[Comparison]) -> dict[Placed, Made]:
        """Keep what these changes at one place are about to replace. Raises `HostError`."""
        todo = [found for found in todo if not found.placed.resource.waits]
        files = _read(site, {path for found in todo for path in _paths(found.placed)})
        made = {}
        for found in todo:
            assert found.change is not None  # noqa: S101 (only differences are fixed)
            own = {path: files[path] for path in _paths(found.placed)}
            undo = None
            with suppress(NotKnown):
                undo = found.placed.resource.undo(site, found.change)
            made[found.placed] = Made(found.placed, own, undo)
        return made

    @contextmanager
    def making(self, made: Made | None) -> Iterator[None]:
        """Note a change (None: it is not kept) when it begins, and that it was made when the context ends well."""
        if made:
            self._made.append(made)
        yield
        if made:
            made.at = time.monotonic()

    def take_back(self, harmless: float) -> tuple[list[Made], list[str]]:
        """Take back what was not harmless, made after that moment (monotonic) or loaded by no program before it.

        Return what was taken back, and lines about what was not.
        """
        last = [each for each in self._made if not self._stays(each, harmless)]
        problems = [f"{each.name}: nothing takes it back" for each in last if not each.reversible]
        back = [each for each in last if each.reversible]
        by_place = {
            each.placed.place: [e for e in back if e.placed.place == each.placed.place] for each in back
        }
        failed = dict(zip(by_place, at_once(self._put_back, by_place.values()), strict=True))
        problems += [text for texts in failed.values() for text in texts.values()]
        return [each for each in back if each.name not in failed[each.placed.place]], problems

    def _stays(self, made: Made, harmless: float) -> bool:
        """Return whether writes went on after this change had come into force."""
        place, resource = made.placed.place, made.placed.resource
        if resource.loads or resource.marker is None:
            return made.at < harmless
        loaded = [
            each.at
            for each in self._made[self._made.index(made) :]
            if each.placed.place == place
            if each.placed.resource.loads and each.placed.resource.marker == resource.marker
        ]
        return min(loaded, default=float("inf")) < harmless

    def _put_back(self, changes: Sequence[Made]) -> dict[str, str]:
        """Take back the changes at one place; return what failed, by the change's name."""
        failed = {}
        site = self._site_of(changes[0].placed.place)
        for made in reversed(changes):
            try:
                _write(site, made.files)
            except Exception as error:  # noqa: BLE001 (the others are to be taken back all the same)
                failed[made.name] = f"{made.name}: {explained(error).message}"
        again = {made.placed.resource.id: made for made in reversed(changes) if made.undo}
        for made in reversed(again.values()):
            try:
                assert made.undo is not None  # noqa: S101 (chosen above)
                made.undo(site)
            except Exception as error:  # noqa: BLE001 (as above)
                failed[made.name] = f"{made.name}: {explained(error).message}"
                _forget_loaded(site, made)
        return failed


def _paths(placed: Placed) -> tuple[str, ...]:
    resource = placed.resource
    return (*resource.writes, *([resource.marker] if resource.marker else []))


def _read(site: Site, paths: Iterable[str]) -> dict[str, Former | None]:
    """Return the files at these paths. Raises `HostError`."""
    wanted = sorted(paths)
    if not wanted:
        return {}
    lines = site.host.run(["sh", "-c", _READ, "kbpg-keep", *wanted]).stdout.split("\n")
    found: dict[str, Former | None] = {}
    for path, stat, content in zip(wanted, lines[::2], lines[1::2], strict=False):
        owner, _, mode = stat.partition(" ")
        found[path] = Former(base64.b64decode(content), owner, int(mode, 8)) if mode else None
    if len(found) != len(wanted):
        raise HostError(site.place, "files that are about to be changed cannot be read")
    return found


def _write(site: Site, files: Mapping[str, Former | None]) -> None:
    for path, former in files.items():
        if former is None:
            site.host.run(["rm", "-f", path])
        else:
            site.host.write(path, former.content, owner=former.owner, mode=former.mode)


def _forget_loaded(site: Site, made: Made) -> None:
    """Let the next run find that a program has not loaded its files, where this cannot be said."""
    if made.placed.place not in (CLUSTER, CONTROLLER) and made.placed.resource.marker:
        site.host.run(["rm", "-f", made.placed.resource.marker], check=False)
