"""Clients of the PgBouncers wait while the leader changes or restarts, and go on, whatever happens in between.

PAUSE lets transactions end and closes the connections to the server; clients wait. Each proxy is by itself: what
goes wrong with one does not hold up the clients of another.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from concurrent.futures import TimeoutError as NotInTime
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from kbpg.engine.context import Context
from kbpg.engine.gather import site_of
from kbpg.engine.model import Site
from kbpg.errors import HostError, KbpgError, NotConverged
from kbpg.hosts.controller import LocalHost
from kbpg.hosts.host import Holding, Writer
from kbpg.local import at_once
from kbpg.services import pgbouncer
from kbpg.services.docker import PROXY_CONTAINERS, ContainersFact, runs, signalled
from kbpg.services.files import FileFact
from kbpg.services.layout import HAPROXY, PGBOUNCER, layout
from kbpg.services.sql_facts import RowsFact
from kbpg.unfinished import Opening, Unfinished

if TYPE_CHECKING:
    import psycopg

    from kbpg.engine.options import Options


# --- Transactions that have been open for a while: PAUSE would wait for them, and all other clients with it ---


QUIET_DEADLINE = 30.0
"""Seconds to wait for a moment without a long one, while clients go on."""
INTERVAL = 0.5
"""Seconds between two looks."""

# Long is what is open for a second: shorter ones end within a pause that nobody minds. The address is the proxy's
# for whoever comes through one. Never the statement: it may hold data.
_QUERY = (
    "select pid, usename, datname, state, extract(epoch from clock_timestamp() - xact_start)::int,"
    " host(client_addr) from pg_stat_activity where backend_type = 'client backend' and pid <> pg_backend_pid()"
    " and xact_start < clock_timestamp() - interval '1 s' and usename is not null order by xact_start"
)


@dataclass(frozen=True)
class Open:
    """A transaction on the leader that has been open for `seconds`; `proxy` is where it came through."""

    pid: int
    user: str
    database: str
    state: str
    seconds: int
    proxy: str

    def text(self) -> str:
        """Return it in a line."""
        return (
            f"pid {self.pid}: {self.user} on {self.database} through {self.proxy}, {self.state}, "
            f"open for {self.seconds} s"
        )


def long_open(site: Site, leader: str, proxies: Sequence[str]) -> list[Open]:
    """Return the long transactions on `leader` that came through these proxies, the oldest first."""
    fact = RowsFact(site.context.superuser(), "open transactions", _QUERY, live=True)
    rows = site.look({leader: (fact,)}).known(fact, leader) or ()
    names = {str(site.context.inventory.host(name).address): name for name in proxies}
    return [
        Open(int(pid), str(user), str(database), str(state), int(seconds), names[str(address)])
        for pid, user, database, state, seconds, address in rows
        if str(address) in names
    ]


def await_quiet(site: Site, leader: str, proxies: Sequence[str]) -> None:
    """Wait until no long transaction is open. Raises `NotConverged` with those that are, at the deadline."""
    ends, told = time.monotonic() + QUIET_DEADLINE, False
    while found := long_open(site, leader, proxies):
        if time.monotonic() > ends:
            raise NotConverged(
                f"transactions on {leader} did not end within {QUIET_DEADLINE:g} s, so nothing was done",
                detail=[each.text() for each in found],
                hint=f"wait until they have ended, or end one: select pg_terminate_backend({found[0].pid})",
            )
        if not told:
            site.say(f"waits for {len(found)} open transactions, such as {found[0].text()}")
            told = True
        time.sleep(INTERVAL)


# --- A guard on a proxy's own host: it ends PgBouncer's pause when kbpg is gone, or when it lasts too long ---
# It runs before PAUSE is given, and reads its standard input, which is an SSH channel of kbpg's: a byte every
# `BEAT` seconds says that kbpg lives. It ends the pause by PgBouncer's own signal (SIGUSR2 is RESUME; the manual's
# "Signals"), so it needs no password, and tries again where that fails. A note beside the host's other state says
# what went on, and stays when the guard had to act: the next command tells of it. See docs/adr/0010-pause-guard.md.


BEAT = 0.5
"""Seconds between two signs of life."""
SILENCE = 3
"""Seconds without one until the guard acts: a cut cable says nothing, and a busy controller may miss a few."""
LONGEST = 20
"""Seconds a pause lasts at most, whoever lives; measured: 2 s."""
ARM_TIMEOUT = 10.0
"""Seconds for the guard to start."""
PERSISTENCE = 60
"""Seconds for which the guard goes on trying to end a pause, once a second: Docker's daemon restarts within them."""
DOCKER_TIMEOUT = 5
"""Seconds for one answer of Docker's, which may hang; measured: 0.1 s."""
MARKER = "kbpg-guard:"
RESUMED = "kbpg-guard:resumed"
FAILED = "kbpg-guard:failed"

# A byte at a time by dd: head and read may take more than they are asked for. While a handover is under way it
# waits until HAProxy has the new leader: clients let go before would meet the old one as it shuts down. Nobody is
# paused in a container that does not run.
_SCRIPT = r"""
trap '' HUP PIPE
umask 077
note=$1 bound=$2 silence=$3 pooler=$4 proxy=$5 leaving=$6 persistence=$8 patience=$9
began=$(date +%s)
in_time() { [ $(($(date +%s) - began)) -lt "$bound" ]; }
asked() { timeout -k 1 "$patience" docker "$@" 2>/dev/null; }
tell() { printf '%s %s\n' "$(date -u +%Y-%m-%dT%H:%M:%SZ)" "$1" >>"$note"; }
leads() {
  asked exec "$proxy" sh -c 'echo "show stat primary -1 -1" | socat -t 2 - /run/haproxy/admin.sock' |
    awk -F, -v leaving="$leaving" '
      $1 == "primary" && $2 !~ /^(FRONTEND|BACKEND)$/ && $2 != leaving && $18 ~ /^UP/ { up = 1 }
      END { exit !up }'
}
resume() {
  asked exec "$pooler" sh -c 'kill -USR2 1' >/dev/null ||
    [ "$(asked inspect "$pooler" --format '{{.State.Running}}')" = false ]
}
let_go() {
  failed= ends=$(($(date +%s) + persistence))
  until resume; do
    [ -n "$failed" ] || tell "$why: the guard cannot let the clients of $pooler go on yet, and tries again"
    failed=yes
    [ "$(date +%s)" -lt "$ends" ] || return 1
    sleep 1
  done
}
: >"$note" && tell "$7: clients of $pooler are made to wait" || exit 1
echo kbpg-guard:armed
under_way= asked_to= why="kbpg was heard no more, it was killed or cut off"
while :; do
  in_time || { why="the pause had lasted $bound s"; break; }
  word=$(timeout "$silence" dd bs=1 count=1 2>/dev/null)
  case $word in
    .) ;;
    h) under_way=yes; tell "the handover was asked for" ;;
    r) asked_to=yes why="PgBouncer's console did not take RESUME"; break ;;
    d) rm -f "$note"; exit 0 ;;
    *) break ;;
  esac
done
if [ -n "$under_way" ] && [ -n "$leaving" ] && [ -z "$asked_to" ]; then
  while in_time && ! leads; do sleep 0.2; done
fi
if ! let_go; then
  tell "$why: the guard could not let the clients of $pooler go on"
  echo kbpg-guard:failed
  exit 1
fi
[ -n "$asked_to" ] && rm -f "$note" || tell "$why: the guard let the clients of $pooler go on"
echo kbpg-guard:resumed
"""


class PauseGuard:
    """A guard that runs on one proxy."""

    def __init__(self, holding: Holding) -> None:
        self._holding = holding

    @property
    def alive(self) -> bool:
        """Return whether it still watches, as far as is known here."""
        return self._holding.alive

    def beat(self) -> None:
        """Say that kbpg lives."""
        self._holding.send(b".")

    def under_way(self) -> bool:
        """Say that the handover is asked for; return whether the guard still watches."""
        return self._holding.send(b"h")

    def resume(self) -> str:
        """Let the guard end the pause, and forget it; return RESUMED, FAILED or, where that is not known, ""."""
        self._holding.send(b"r")
        said = self._holding.release(PERSISTENCE + 3 * DOCKER_TIMEOUT)
        return next((word for word in (RESUMED, FAILED) if word in said), "")

    def dismiss(self) -> None:
        """The pause is over: let the guard forget it."""
        self._holding.send(b"d")
        self._holding.release()


def note_path(context: Context) -> str:
    """Return where the note is on a proxy."""
    return f"{layout(context).own}/pause"


def bound(context: Context) -> int:
    """Return the seconds that a pause may last: `LONGEST`, or less where PgBouncer gives its clients up sooner."""
    patience = context.inventory.pgbouncer.query_wait_timeout
    return max(2, min(LONGEST, int(patience * 2 / 3))) if patience else LONGEST


def arm(context: Context, host: Writer, doing: str, leaving: str = "") -> PauseGuard:
    """Start a guard on the proxy `host` before PAUSE; `doing` is for the note. Raises `HostError`.

    `leaving` is who is going to be a leader no more, "" where that does not change.
    """
    seconds = (str(PERSISTENCE), str(DOCKER_TIMEOUT))
    words = (
        note_path(context),
        str(bound(context)),
        str(SILENCE),
        PGBOUNCER,
        HAPROXY,
        leaving,
        doing,
        *seconds,
    )
    # setsid: it outlives the SSH session and whatever is sent to its processes
    argv = ["setsid", "--wait", "sh", "-c", _SCRIPT, "kbpg-guard", *words]
    return PauseGuard(
        host.hold(argv, shown="guard the pause", marker=MARKER, timeout=ARM_TIMEOUT, guarded=True)
    )


@dataclass(frozen=True)
class Left:
    """What a pause that kbpg did not end left behind on one proxy: the note's lines, each with its time."""

    lines: tuple[str, ...]

    @property
    def ended(self) -> bool:
        """Return whether the guard let the clients go on."""
        return any("the guard let " in line for line in self.lines)

    def lasts(self, now: float) -> bool:
        """Return whether the pause may still be under way at `now` (Unix time): its guard is still there."""
        if any("the guard " in line for line in self.lines):
            return False
        try:
            began = datetime.fromisoformat(self.lines[0].split()[0])
        except ValueError:
            return False
        return now - began.timestamp() < LONGEST + ARM_TIMEOUT


def note_fact(context: Context) -> FileFact:
    """Return the question for the note."""
    return FileFact(note_path(context))


def read_note(text: str | None) -> Left | None:
    """Return what the note says; None where there is none."""
    lines = tuple(line for line in (text or "").splitlines() if line.strip())
    return Left(lines) if lines else None


def left_behind(notes: Mapping[str, str | None]) -> dict[str, Left]:
    """Return what pauses left behind, by host, from the notes' texts."""
    found = {name: read_note(text) for name, text in notes.items()}
    return {name: left for name, left in found.items() if left}


# --- PgBouncer's clients made to wait, on all proxies at once, and let go on ---


TRANSACTION_DEADLINE = 2.5
"""Seconds for the transactions in flight to end: all other clients wait for them."""
RESUME_TIMEOUT = 3.0
"""Seconds for RESUME, before the guard is told to do it."""

Result = TypeVar("Result")


def serving(site: Site, without: Iterable[str] = ()) -> list[str]:
    """Return the connected proxies whose PgBouncer runs, but those `without`."""
    fact: ContainersFact = PROXY_CONTAINERS
    names = [name for name in site.context.proxy_names if name in site.hosts and name not in set(without)]
    facts = site.look(dict.fromkeys(names, (fact,)))
    return [name for name in names if runs(facts.known(fact, name), PGBOUNCER)]


class Clients:
    """The clients of one PgBouncer. `problem` is why they may wait longer than needed."""

    def __init__(self, context: Context, host: Writer) -> None:
        self.name, self.problem = host.name, ""
        self._context, self._host = context, host
        self._stack = ExitStack()
        self._lock = threading.Lock()
        self._guard: PauseGuard | None = None
        self._paused: Future[None] | None = None
        self.over = False

    def get_ready(self, doing: str, leaving: str) -> None:
        """Arm the guard and open the console, once to wait in PAUSE, once for RESUME. Raises `HostError`."""
        import psycopg

        from kbpg.hosts import sql

        self._guard = arm(self._context, self._host, doing, leaving)
        seconds = bound(self._context) + 2 * RESUME_TIMEOUT
        login = pgbouncer.console(self._context)

        def opened() -> psycopg.Connection[Any]:
            return self._stack.enter_context(sql.connect(self._host, login, pooled=True, seconds=seconds))

        try:
            self._for_pause, self._for_resume = opened(), opened()
        except (OSError, psycopg.Error) as error:
            why = f"PgBouncer's console does not answer: {sql.short(error)}"
            raise HostError(self.name, why) from error

    def pause(self) -> None:
        """Give PAUSE; `is_paused` waits for it."""
        self._paused = _started(lambda: pgbouncer.give(self._host, self._for_pause, "PAUSE"))

    def is_paused(self, ends: float) -> bool:
        """Return whether all transactions ended until `ends` (monotonic). Raises `HostError` when it was refused.

        A pause that somebody else began is not ended here.
        """
        import psycopg

        from kbpg.hosts import sql

        assert self._paused is not None  # noqa: S101 (`pause` comes before)
        try:
            self._paused.result(max(0.0, ends - time.monotonic()))
        except NotInTime:
            return False
        except (OSError, psycopg.Error) as error:
            if "already suspended/paused" in str(error):  # admin_cmd_pause in PgBouncer's src/admin.c
                self._paused = None
            raise HostError(
                self.name,
                f"PgBouncer did not take PAUSE: {sql.short(error)}",
                hint="kbpg diagnose says whether somebody paused it; --repair ends that",
            ) from error
        return True

    def beat(self) -> None:
        """Tell the guard that kbpg lives."""
        if self._guard and not self.over:
            self._guard.beat()

    def under_way(self) -> bool:
        """Tell the guard that the handover is asked for; return whether it watches."""
        return bool(self._guard and self._guard.under_way())

    def go_on(self) -> None:
        """RESUME, once, by the console or by the guard; never raises.

        Returns when it was taken, or when the guard has given up: whoever comes second waits for that too.
        """
        with self._lock:
            if self.over:
                return
            self.over = True
            guard = self._guard
            if guard and self._paused is not None and not self._resumed():
                self.problem = self._by_guard(guard)
            elif guard:
                guard.dismiss()

    def _by_guard(self, guard: PauseGuard) -> str:
        """Let the guard end the pause; return the problem where it could not, or where that is not known."""
        ended = guard.resume()
        if ended == FAILED:
            return (
                "its clients still wait: neither PgBouncer's console nor its signal ended the pause, for "
                f"{PERSISTENCE} s; once Docker answers there: kbpg step 04 --limit {self.name}"
            )
        if ended != RESUMED:
            return (
                "cannot be reached any more; a guard there lets its clients go on within "
                f"{bound(self._context)} s of the pause"
            )
        return ""

    def _resumed(self) -> bool:
        """Return whether PgBouncer took RESUME, or was not paused any more."""
        import psycopg

        from kbpg.hosts import sql

        try:
            with sql.cut_after(self._for_resume, RESUME_TIMEOUT):
                pgbouncer.give(self._host, self._for_resume, "RESUME")
        except (OSError, psycopg.Error) as error:
            return "not paused" in str(error)
        except KbpgError:  # the journal cannot be written; the guard finds out whether it was taken
            return False
        return True

    def close(self) -> None:
        """End the connections to the console; never raises."""
        with suppress(Exception):
            self._stack.close()


class PoolerPause:
    """The clients of some PgBouncers: as a context, they go on at its end at the latest.

    `doing` is for the note on the proxies, `leaving` who is going to be no leader ("" where that does not change).
    With `lenient` a PgBouncer that cannot be paused is left out, and said: a rollout may be what mends it. One that
    refuses PAUSE is a problem besides, because somebody else may have paused it.
    """

    def __init__(
        self, site: Site, names: Sequence[str], doing: str, leaving: str = "", *, lenient: bool = False
    ) -> None:
        self._site, self._doing, self._leaving, self._lenient = site, doing, leaving, lenient
        self.each = {name: Clients(site.context, site.hosts[name]) for name in names}
        self._left_out: dict[str, str] = {}
        self._ended = threading.Event()
        self.since = 0.0

    def __enter__(self) -> PoolerPause:
        try:
            self._side_by_side(self._get_ready)
        except BaseException:
            self.__exit__()
            raise
        threading.Thread(target=self._beat, name="beat", daemon=True).start()
        return self

    def _get_ready(self, clients: Clients) -> None:
        try:
            clients.get_ready(self._doing, self._leaving)
        except HostError as error:
            clients.go_on()
            clients.close()
            if not self._lenient:
                raise
            self._leave_out(clients, error)

    def _leave_out(self, clients: Clients, error: HostError) -> None:
        self._site.say(f"clients of {clients.name} cannot be made to wait: {error.reason}")
        self.each.pop(clients.name)

    def _is_paused(self, clients: Clients, ends: float) -> bool:
        """Return whether its clients wait at `ends`, or are left out. Raises `HostError` where it must not be."""
        try:
            return clients.is_paused(ends)
        except HostError as error:
            if not self._lenient:
                raise
            clients.go_on()
            clients.close()
            self._left_out[clients.name] = clients.problem or f"{error.reason}; {error.hint}"
            self._leave_out(clients, error)
            return True

    def _beat(self) -> None:
        while not self._ended.wait(BEAT):
            for clients in list(self.each.values()):
                clients.beat()

    def pause(self, *, cut: bool = False) -> bool:
        """Let clients wait once their transactions have ended; return whether they do.

        Where some do not end within `TRANSACTION_DEADLINE` everybody goes on, unless they are to be `cut`. Raises
        `HostError` where PAUSE is refused, unless that is to be `lenient`, or where a guard is gone.
        """
        self.since = time.monotonic()
        ends = self.since + TRANSACTION_DEADLINE
        for clients in self.each.values():
            clients.pause()
        quiet = all(self._side_by_side(lambda clients: self._is_paused(clients, ends)).values())
        if not quiet and not cut:
            self.go_on()
            return False
        lost = [name for name, clients in self.each.items() if not clients.under_way()]
        if lost:
            raise HostError(lost[0], "the guard of the pause was lost, so nothing was done")
        return True

    def go_on(self, name: str | None = None) -> None:
        """Let the clients of one PgBouncer go on, or of all; never raises."""
        chosen = [clients for each, clients in self.each.items() if name in (None, each)]
        with suppress(Exception):
            at_once(Clients.go_on, chosen)

    @property
    def waiting(self) -> bool:
        """Return whether clients of any proxy still wait."""
        return any(not clients.over for clients in self.each.values())

    @property
    def problems(self) -> dict[str, str]:
        """Return what is known of clients that may wait longer, by proxy."""
        found = {name: clients.problem for name, clients in self.each.items() if clients.problem}
        return {**self._left_out, **found}

    def __exit__(self, *exc: object) -> None:
        self.go_on()
        self._ended.set()
        for clients in self.each.values():
            clients.close()

    def _side_by_side(self, work: Callable[[Clients], Result]) -> dict[str, Result]:
        """Do it for each and return what came of it; raises the first `KbpgError` after all have ended."""
        running = {name: _started(partial(work, clients)) for name, clients in list(self.each.items())}
        errors = [error for future in running.values() if (error := future.exception())]
        if errors:
            raise next((error for error in errors if isinstance(error, KbpgError)), errors[0])
        return {name: future.result() for name, future in running.items()}


def _started(work: Callable[[], Any]) -> Future[Any]:
    """Do it in a thread that nobody has to wait for when the program ends."""
    future: Future[Any] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:  # noqa: BLE001 (raised again by whoever asks for the result)
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


# --- A pause of all clients, begun at a moment when nobody else has to wait long for it ---


ATTEMPTS = 3
"""Times that PAUSE is given, each after a moment without long transactions."""


@dataclass(frozen=True)
class PauseOptions:
    """How clients are made to wait.

    `cut`: transactions that do not end are cut. `lenient`: a PgBouncer that cannot be paused is left out, and said.
    `without`: proxies to leave out.
    """

    cut: bool = False
    lenient: bool = False
    without: Sequence[str] = ()


LENIENT = PauseOptions(lenient=True)
"""The pause_options of a rollout, which may be what mends a PgBouncer."""


@contextmanager
def pause_clients(
    site: Site, on: str, doing: str, pause_options: PauseOptions, *, stays: bool = False
) -> Iterator[PoolerPause]:
    """Let the clients of the connected PgBouncers wait for the length of the context, whatever happens in it.

    `on` leads now, and `stays` the leader or does not; `doing` is for the note on the proxies. Raises `NotConverged`
    where transactions do not end, `HostError`; nobody waits then.
    """
    proxies = serving(site, pause_options.without)
    for _ in range(ATTEMPTS):
        if not pause_options.cut:
            await_quiet(site, on, proxies)
        with PoolerPause(site, proxies, doing, "" if stays else on, lenient=pause_options.lenient) as clients:
            if clients.pause(cut=pause_options.cut):
                yield clients
                return
    raise NotConverged(
        f"transactions did not end within {TRANSACTION_DEADLINE:g} s, {ATTEMPTS} times, so nothing was done",
        hint="run the same command again; kbpg switchover --cut-transactions does not wait for them",
    )


# --- What is left of a pause that kbpg could not end itself: found, told of, ended and forgotten ---

NOT_RUNNING = ("is not running", "No such container")
"""How Docker refuses a command in a container that does not run; a PgBouncer that starts anew is not paused."""


def forget(site: Site) -> dict[str, tuple[str, ...]]:
    """End what may still be paused on the connected proxies, and return what there is to say, by proxy.

    No guard is at work any more where the lock is held. Raises `HostError`.
    """
    fact = note_fact(site.context)
    names = [name for name in site.context.proxy_names if name in site.hosts]
    facts = site.look(dict.fromkeys(names, (fact,)))
    texts = {name: (found.text if (found := facts.known(fact, name)) else None) for name in names}
    left = left_behind(texts)
    why = {name: end(site, name, resume=not note.ended) for name, note in left.items()}
    return {name: (*note.lines, *([why[name]] if why[name] else [])) for name, note in left.items()}


def end(site: Site, name: str, *, resume: bool) -> str:
    """Forget the note on a proxy; with `resume` its PgBouncer is told to go on first.

    Return why it could not be told, "" where it was; the note stays then. Raises `HostError`.
    """
    host = site.hosts[name]
    if resume:
        told = host.run(signalled(PGBOUNCER, "USR2"), check=False)
        if not told.ok and not any(text in told.stderr for text in NOT_RUNNING):
            return f"PgBouncer cannot be told to go on: {told.stderr.strip() or f'exit status {told.status}'}"
    host.run(["rm", "-f", note_path(site.context)])
    return ""


class LeftPaused(Unfinished):
    """Pauses that a killed kbpg left on proxies; only the proxies know of them."""

    def end(self, opening: Opening) -> None:
        """End and forget every pause on the connected proxies, and say what became of it. Raises `HostError`."""
        site = site_of(opening.context, opening.hosts, LocalHost(opening.journal))
        for name, lines in forget(site).items():
            opening.say(f"{name}: an earlier kbpg did not end a pause of PgBouncer")
            for line in lines:
                opening.say(f"  {line}")


def unfinished(context: Context, options: Options) -> Unfinished:
    """Return what ends the pauses that are left, if there are any."""
    return LeftPaused()
