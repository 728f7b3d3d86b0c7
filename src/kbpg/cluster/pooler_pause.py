"""Pause the PgBouncers during a switchover or a restart of the primary, and resume them whatever happens.

PAUSE lets transactions finish and closes the server connections while clients wait. The proxies are independent: a
failure on one does not delay the clients of another.
"""

import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import datetime

lazy import psycopg

from kbpg.cluster.login_burst import await_end_of_login_burst, may_have_login_bursts
from kbpg.cluster.pool_freeze import PoolFreeze
from kbpg.cluster.process_pause import RESUME_TIMEOUT, ProcessPause
from kbpg.cluster.workflow import OpeningSession, UnfinishedWork
from kbpg.common.errors import HostError, KbpgError
from kbpg.common.local import detached_script, load_host_script
from kbpg.common.parallel import parallel_map, run_in_background
from kbpg.common.phases import Begins, Phase, Progress
from kbpg.common.wait import Poll
from kbpg.engine.context import Context
from kbpg.engine.model import Runtime
from kbpg.engine.options import Options
from kbpg.engine.transport import sql
from kbpg.engine.transport.host import BackgroundProcess, Writer
from kbpg.services import pgbouncer
from kbpg.services.docker import PROXY_CONTAINERS, is_container_running, signal_container_command
from kbpg.services.layout import HAPROXY, PGBOUNCER
from kbpg.services.pgbouncer import ProcessConsole
from kbpg.services.state_file import PAUSE_STATE

# --- Pause guard ---
# A script on each proxy that resumes PgBouncer if kbpg dies or the pause lasts too long. It starts before PAUSE and
# reads a heartbeat byte every `HEARTBEAT_INTERVAL` from its standard input, an SSH channel. It resumes PgBouncer by
# signal (SIGUSR2 is RESUME; "Signals" in the manual), so it needs no password, and retries on failure. Before that it
# closes kbpg's console connections, so that a kbpg that was only suspended cannot pause PgBouncer without a guard.
# It logs to a state file, which stays if the guard had to act, for the next command to report.
# See docs/adr/0010-pause-guard.md.


HEARTBEAT_INTERVAL = 0.5
"""Seconds between heartbeats."""
HEARTBEAT_TIMEOUT = 3
"""Seconds without a heartbeat before the guard acts: a network cut is silent; a busy controller may miss a few."""
MAX_PAUSE_SECONDS = 20
"""Seconds that a pause may last after the open transactions, unless a checkpoint extends it; measured: 2 s."""
PAUSE_EXTENSION = 10
"""Seconds that each extension adds; also in pause-guard.sh."""
GUARD_START_TIMEOUT = 10.0
"""Seconds for the guard to start."""
RESUME_RETRY_SECONDS = 60
"""Seconds for which the guard retries RESUME, once a second: long enough for the Docker daemon to restart."""
DOCKER_TIMEOUT = 5
"""Seconds for one Docker command, which may hang; measured: 0.1 s."""
GUARD_EXIT_TIMEOUT = RESUME_RETRY_SECONDS + 3 * DOCKER_TIMEOUT
MARKER = "kbpg-guard:"
CONFIRMED = "kbpg-guard:confirmed"
RESUMED = "kbpg-guard:resumed"
EXPIRED = "kbpg-guard:expired"
"""The guard has resumed PgBouncer without being asked to."""
FAILED = "kbpg-guard:failed"

_GUARD_SCRIPT = load_host_script("pause-guard.sh")
_RESUME_SCRIPT = load_host_script("resume-pgbouncer.sh")


class PauseGuard:
    def __init__(self, holding: BackgroundProcess) -> None:
        self._holding = holding

    def send_heartbeat(self) -> None:
        self._holding.send(b".")

    def confirm_pause(self) -> bool:
        """Return whether the guard confirms that it has not begun to resume PgBouncer."""
        return self._request(b"?")

    def announce_switchover(self) -> bool:
        """Tell the guard that the switchover is being requested. Return whether it confirms that."""
        return self._request(b"h")

    def hold_direct_logins(self) -> bool:
        """Have HAProxy make new direct connections wait until the guard exits. Return whether it confirms that."""
        return self._request(b"l")

    def announce_freeze(self) -> bool:
        """Have the guard also reload PgBouncer if it has to resume it. Return whether it confirms that."""
        return self._request(b"f")

    def _request(self, word: bytes) -> bool:
        """An open channel means nothing: after a suspension, kbpg has not read yet that the guard has exited."""
        return self._holding.send(word) and self._holding.await_output(CONFIRMED, GUARD_START_TIMEOUT)

    def announce_end_of_freeze(self) -> None:
        self._holding.send(b"u")

    def extend(self) -> None:
        self._holding.send(b"+")

    def resume_pgbouncer(self) -> str:
        """Have the guard resume PgBouncer and remove its state file.

        Return RESUMED, EXPIRED, FAILED, or "" if unknown.
        """
        self._holding.send(b"r")
        reply = self._holding.release(GUARD_EXIT_TIMEOUT)
        return next((word for word in (RESUMED, EXPIRED, FAILED) if word in reply), "")

    def stop_guard(self) -> None:
        """Stop the guard and remove its state file, once the pause is over.

        One that has stopped reading is waited for, because its signal would end the next pause.
        """
        self._holding.send(b"d")
        self._holding.release(GUARD_EXIT_TIMEOUT)


def pause_time_limit(context: Context) -> int:
    """Return `MAX_PAUSE_SECONDS`, or less if query_wait_timeout would expire first."""
    wait_timeout = context.inventory.pgbouncer.query_wait_timeout
    return max(2, min(MAX_PAUSE_SECONDS, int(wait_timeout * 2 / 3))) if wait_timeout else MAX_PAUSE_SECONDS


def longest_pause(context: Context) -> int:
    """Return the seconds after which a guard resumes its PgBouncer in any case, unless the pause is extended."""
    return context.inventory.pgbouncer.transaction_wait_seconds + pause_time_limit(context)


def start_pause_guard(
    context: Context, host: Writer, doing: str, leaving: str, consoles: Iterable[ProcessConsole]
) -> PauseGuard:
    """Start a guard on the proxy `host`, before PAUSE. Raises `HostError` or `psycopg.Error`.

    `doing` is logged in the state file. `leaving` is the primary to be demoted, or "" if it stays the primary.
    Only the `consoles` may be used to pause or freeze PgBouncer.
    """
    port = context.inventory.ports.pgbouncer
    connections = [
        f"{console.process.socket_path(port)}={client_id}"
        for console in consoles
        for client_id in console.own_client_ids()
    ]
    limits = (longest_pause(context), HEARTBEAT_TIMEOUT)
    retries = (RESUME_RETRY_SECONDS, DOCKER_TIMEOUT)
    words = (PAUSE_STATE.path(context), *limits, PGBOUNCER, HAPROXY, leaving, doing, *retries)
    resumption = (_RESUME_SCRIPT, *connections)
    argv = detached_script(_GUARD_SCRIPT, "kbpg-guard", *words, pause_time_limit(context), *resumption)
    return PauseGuard(
        host.start_background(
            argv, shown="run the pause guard", marker=MARKER, timeout=GUARD_START_TIMEOUT, guarded=True
        )
    )


@dataclass(frozen=True)
class LeftoverPause:
    """The timestamped lines of the state file on a proxy whose pause kbpg did not end itself."""

    lines: tuple[str, ...]

    @property
    def was_resumed(self) -> bool:
        return any("the guard let " in line for line in self.lines)

    @property
    def extra_seconds(self) -> int:
        return PAUSE_EXTENSION * sum("the pause was extended" in line for line in self.lines)

    def may_still_be_active(self, context: Context, now: float) -> bool:
        """Return whether the pause and its guard may still be active at `now` (Unix time)."""
        if any("the guard " in line for line in self.lines):
            return False
        try:
            began = datetime.fromisoformat(self.lines[0].split()[0])
        except ValueError:
            return False
        return now - began.timestamp() < longest_pause(context) + self.extra_seconds + GUARD_START_TIMEOUT


def parse_pause_state_file(text: str | None) -> LeftoverPause | None:
    lines = tuple(line for line in (text or "").splitlines() if line.strip())
    return LeftoverPause(lines) if lines else None


# --- PAUSE and RESUME on all proxies ---


TRANSACTION_TIMEOUT = 2.5
"""Seconds for short transactions to finish, and for PAUSE to take effect."""
SECONDS_PER_CONNECTION = 0.01
"""Added for each server connection: PAUSE closes the idle ones at once, and their exits slow down the primary.
Measured on two cores: about 200 exits a second."""


class PausePhase(Phase):
    """The guards write the state file, and resume the clients if kbpg dies."""

    START_GUARDS = Begins()
    PAUSE_CLIENTS = Begins()
    DRAIN = Begins()
    HOLD = Begins()


def transaction_timeout(context: Context, server_connections: int) -> float:
    """Return the seconds for transactions to finish. Many connections raise it up to half of the pause's limit."""
    needed = TRANSACTION_TIMEOUT + SECONDS_PER_CONNECTION * server_connections
    return max(TRANSACTION_TIMEOUT, min(needed, pause_time_limit(context) / 2))


def proxies_with_running_pgbouncer(runtime: Runtime, without: Iterable[str] = ()) -> list[str]:
    names = [
        name for name in runtime.context.proxy_names if name in runtime.hosts and name not in set(without)
    ]
    facts = runtime.refresh_facts(dict.fromkeys(names, (PROXY_CONTAINERS,)))
    return [
        name for name in names if is_container_running(facts.get_or_none(PROXY_CONTAINERS, name), PGBOUNCER)
    ]


def _pause_was_lost(proxy: str) -> HostError:
    return HostError(
        proxy,
        "lost contact with the PgBouncer pause guard, so the work that needs the pause was not begun",
        detail=[f"it resumes the clients if kbpg is suspended or unreachable for {HEARTBEAT_TIMEOUT} s"],
        hint="run the same command again",
    )


class PgBouncerControl:
    """Pauses and resumes all processes of one PgBouncer. `problem` explains why its clients may wait longer."""

    def __init__(self, context: Context, host: Writer) -> None:
        self.name = host.name
        self.problem = ""
        self._context = context
        self._host = host
        self._stack = ExitStack()
        self._lock = threading.Lock()
        self._guard: PauseGuard | None = None
        self._processes: list[ProcessPause] = []
        self._time_limit = longest_pause(context)
        self.over = False
        self.has_expired = False
        """Whether the guard has ended the pause before kbpg did. It is known after `resume_clients`."""

    def prepare_pause(self, doing: str, leaving: str) -> None:
        """Open two connections to each process's console, and start the guard. Raises `HostError`."""
        # If the pause is extended even further, the guard sends RESUME
        extended_pause = self._time_limit + self._context.inventory.pgbouncer.query_wait_timeout
        seconds = GUARD_START_TIMEOUT + extended_pause + 2 * RESUME_TIMEOUT
        login = pgbouncer.console_login(self._context)
        try:
            for_pause = self._stack.enter_context(pgbouncer.open_console(self._host, login, seconds))
            for_resume = self._stack.enter_context(pgbouncer.open_console(self._host, login, seconds))
            self._processes = list(map(ProcessPause, for_pause.processes, for_resume.processes, strict=False))
            consoles = (*for_pause.processes, *for_resume.processes)
            with self._lock:
                if not self.over:  # after Ctrl-C, nobody would stop the guard
                    self._guard = start_pause_guard(self._context, self._host, doing, leaving, consoles)
        except (OSError, psycopg.Error) as error:
            why = f"could not connect to the PgBouncer console: {sql.short_error_message(error)}"
            raise HostError(self.name, why) from error

    def pause(self) -> None:
        """Send PAUSE between server logins, without waiting for its result; `wait_until_paused` does that."""
        freezes = [process.freeze for process in self._processes if process.freeze.is_needed]
        with self._lock:
            if freezes and not self.over and self._guard and self._guard.announce_freeze():
                parallel_map(PoolFreeze.begin, freezes)
        parallel_map(self._pause_process, self._processes)
        if freezes and self._guard and not any(freeze.is_active for freeze in freezes):
            self._guard.announce_end_of_freeze()

    def _pause_process(self, process: ProcessPause) -> None:
        # Other proxies may be paused already, so a new burst of logins gets only a part of the time limit
        burst_timeout = pause_time_limit(self._context) / 2 if may_have_login_bursts(self._context) else 0
        for _ in Poll(burst_timeout, 0):
            self.send_heartbeat()  # a reconnect has no thread for it
            if self.over or process.await_no_server_login():
                break
        with self._lock:
            if not self.over:  # after Ctrl-C, another thread may have stopped the guard
                process.send_pause()
        self.send_heartbeat()
        process.end_freeze_once_paused()

    def wait_until_paused(self, ends: float) -> bool:
        """Return whether all transactions finished by `ends` (monotonic). Raises `HostError` if PAUSE failed."""
        try:
            return all(parallel_map(lambda process: process.wait_until_paused(ends), self._processes))
        except (OSError, psycopg.Error) as error:
            raise HostError(
                self.name,
                f"could not pause PgBouncer: {sql.short_error_message(error)}",
                hint="kbpg diagnose shows whether it is already paused; kbpg diagnose repair resumes it",
            ) from error

    def send_heartbeat(self) -> None:
        if self._guard and not self.over:
            self._guard.send_heartbeat()

    def extend(self) -> None:
        if self._guard and not self.over:
            self._guard.extend()
            self._time_limit += PAUSE_EXTENSION

    def ask_guard(self, request: Callable[[PauseGuard], bool]) -> None:
        """Raises `HostError` unless the guard confirms the request."""
        with self._lock:
            if not (self._guard and request(self._guard)):
                raise _pause_was_lost(self.name)

    def resume_clients(self) -> None:
        """Resume PgBouncer once, through the console or else the guard. Never raises.

        Blocks until that succeeded or the guard gave up, also for a concurrent second caller.
        """
        with self._lock:
            if self.over:
                return
            self.over = True
            guard = self._guard
            if guard and not all(parallel_map(ProcessPause.resume, self._processes)):
                self.problem = self._resume_through_guard(guard)
            elif guard:
                guard.stop_guard()

    def _resume_through_guard(self, guard: PauseGuard) -> str:
        """Have the guard resume PgBouncer. Return the problem if that failed or the outcome is unknown."""
        ended = guard.resume_pgbouncer()
        if ended == FAILED:
            return (
                "clients are still paused: could not resume PgBouncer by console or signal within "
                f"{RESUME_RETRY_SECONDS} s; once Docker responds there, run kbpg step 04 --host {self.name}"
            )
        self.has_expired = ended == EXPIRED
        if not ended:
            return (
                "became unreachable; a guard script on the host resumes PgBouncer at most "
                f"{self._time_limit} s after the pause began"
            )
        return ""

    def close(self) -> None:
        """Close the console connections. Never raises."""
        for process in self._processes:
            process.abandon_reply()
        with suppress(Exception):
            self._stack.close()


class PoolerPause:
    """A context manager that pauses several PgBouncers and resumes them on exit at the latest.

    `doing` is logged in the state file on each proxy. `leaving` is the primary to demote, or "". With `lenient`, a
    PgBouncer that cannot be paused is reported and skipped, since a rollout may be what repairs it. One that rejects
    PAUSE is also listed in `problems`, because someone else may have paused it.
    """

    def __init__(
        self, runtime: Runtime, names: Sequence[str], doing: str, leaving: str = "", *, lenient: bool = False
    ) -> None:
        self._runtime = runtime
        self._doing = doing
        self._leaving = leaving
        self._lenient = lenient
        self.each = {name: PgBouncerControl(runtime.context, runtime.hosts[name]) for name in names}
        self._progress = Progress(runtime.report)
        self._left_out: dict[str, str] = {}
        self._ended = threading.Event()
        self.since = 0.0
        self.ends = 0.0
        """The monotonic time at which the guards resume the clients. It is known from `hold` on."""
        self.short_timeout = TRANSACTION_TIMEOUT

    def __enter__(self) -> PoolerPause:
        runtime = self._runtime
        connections = parallel_map(
            lambda name: await_end_of_login_burst(runtime.context, runtime.hosts[name]), list(self.each)
        )
        self.short_timeout = transaction_timeout(runtime.context, sum(connections))
        self._progress.begin(PausePhase.START_GUARDS)
        run_in_background(self._send_heartbeats, unattended=True)
        try:
            self._run_per_proxy_in_parallel(self._prepare_pause)
        except BaseException:
            self.__exit__()
            raise
        return self

    def _prepare_pause(self, clients: PgBouncerControl) -> None:
        try:
            clients.prepare_pause(self._doing, self._leaving)
        except HostError as error:
            clients.resume_clients()
            clients.close()
            if not self._lenient:
                raise
            self._skip_proxy(clients, error)

    def _skip_proxy(self, clients: PgBouncerControl, error: HostError) -> None:
        self._runtime.report(f"could not pause the clients of {clients.name}: {error.reason}")
        self.each.pop(clients.name)

    def _await_pause_or_skip(self, clients: PgBouncerControl, ends: float) -> bool:
        """Return whether this PgBouncer is paused by `ends`, or skipped.

        Raises `HostError` unless `lenient`, and always if the guard has ended the pause.
        """
        try:
            return clients.wait_until_paused(ends)
        except HostError as error:
            clients.resume_clients()
            if clients.has_expired:
                raise _pause_was_lost(clients.name) from error
            if not self._lenient:
                raise
            clients.close()
            self._left_out[clients.name] = clients.problem or f"{error.reason}; {error.hint}"
            self._skip_proxy(clients, error)
            return True

    def _send_heartbeats(self) -> None:
        while not self._ended.wait(HEARTBEAT_INTERVAL):
            for clients in list(self.each.values()):
                clients.send_heartbeat()

    def pause(self) -> None:
        """Send PAUSE to all PgBouncers. New transactions wait from now on, and open ones continue."""
        self._progress.begin(PausePhase.PAUSE_CLIENTS)
        self.since = time.monotonic()
        self._run_per_proxy_in_parallel(lambda clients: clients.pause())
        self._progress.begin(PausePhase.DRAIN)

    def wait_until_paused(self, ends: float) -> bool:
        """Return whether all transactions finished by `ends` (monotonic).

        Raises `HostError` if PAUSE is rejected and `lenient` is not set.
        """
        results = self._run_per_proxy_in_parallel(lambda clients: self._await_pause_or_skip(clients, ends))
        return all(results.values())

    def wait_briefly(self) -> bool:
        return self.wait_until_paused(time.monotonic() + self.short_timeout)

    def require_still_paused(self) -> None:
        """Raises `HostError` if a guard is gone."""
        self._run_per_proxy_in_parallel(lambda clients: clients.ask_guard(PauseGuard.confirm_pause))

    def hold(self) -> None:
        """Tell the guards that the work begins for which clients are paused. Raises `HostError` if one is gone."""
        announced = time.monotonic()
        self._run_per_proxy_in_parallel(lambda clients: clients.ask_guard(PauseGuard.announce_switchover))
        context = self._runtime.context
        self.ends = min(announced + pause_time_limit(context), self.since + longest_pause(context))
        self._progress.begin(PausePhase.HOLD)

    def hold_direct_logins(self) -> None:
        """Call this last before the primary stops. Raises `HostError` if a guard is gone."""
        self._run_per_proxy_in_parallel(lambda clients: clients.ask_guard(PauseGuard.hold_direct_logins))

    def extend(self) -> None:
        """Raise the guards' time limit by `PAUSE_EXTENSION`."""
        for clients in self.each.values():
            clients.extend()
        self.ends += PAUSE_EXTENSION

    def resume_clients(self, name: str | None = None) -> None:
        """Resume one PgBouncer, or all of them. Never raises."""
        chosen = [clients for each, clients in self.each.items() if name in (None, each)]
        with suppress(Exception):
            parallel_map(PgBouncerControl.resume_clients, chosen)

    @property
    def has_paused_clients(self) -> bool:
        return any(not clients.over for clients in self.each.values())

    @property
    def problems(self) -> dict[str, str]:
        """Return, by proxy, why clients may wait longer."""
        found = {name: clients.problem for name, clients in self.each.items() if clients.problem}
        return {**self._left_out, **found}

    def __exit__(self, *exc: object) -> None:
        self.resume_clients()
        self._ended.set()
        for clients in self.each.values():
            clients.close()
            if clients.has_expired and self.ends:
                self._runtime.report(
                    f"warning: the guard on {clients.name} resumed its clients before the work had finished, "
                    "so they may have seen errors"
                )

    def _run_per_proxy_in_parallel[Result](
        self, work: Callable[[PgBouncerControl], Result]
    ) -> dict[str, Result]:
        """Run `work` for each PgBouncer in parallel. Raises the first `KbpgError` after all have finished."""
        running = {name: run_in_background(work, clients) for name, clients in list(self.each.items())}
        errors = [error for future in running.values() if (error := future.exception())]
        if errors:
            raise next((error for error in errors if isinstance(error, KbpgError)), errors[0])
        return {name: future.result() for name, future in running.items()}


# --- Leftover pauses ---

NOT_RUNNING = ("is not running", "No such container")
"""Docker's errors for a command in a stopped container. A PgBouncer that starts again is not paused."""


def clear_leftover_pauses(runtime: Runtime) -> dict[str, tuple[str, ...]]:
    """End leftover pauses on the connected proxies, and return the lines to report, by proxy.

    The caller holds kbpg's lock, so the command that began them has ended. Raises `HostError`.
    """
    fact = PAUSE_STATE.fact(runtime.context)
    facts = PAUSE_STATE.read_all(runtime)
    report = {}
    for name in runtime.context.proxy_names:
        if (file := facts.get_or_none(fact, name)) and (left := parse_pause_state_file(file.text)):
            left = _await_extended_pause(runtime, name, left)
            why = clear_leftover_pause(runtime, name, resume=not left.was_resumed)
            report[name] = (*left.lines, why) if why else left.lines
    return report


def _await_extended_pause(runtime: Runtime, name: str, left: LeftoverPause) -> LeftoverPause:
    """Let a guard finish that still holds clients during a long checkpoint. Return its state file afterwards."""
    if not (left.extra_seconds and left.may_still_be_active(runtime.context, time.time())):
        return left
    runtime.report(f"{name}: waiting for an interrupted switchover or restart to finish")
    for _ in runtime.poll(longest_pause(runtime.context) + left.extra_seconds, each=[name]):
        if file := runtime.read(PAUSE_STATE.fact(runtime.context), name):
            left = parse_pause_state_file(file.text) or left
        if not left.may_still_be_active(runtime.context, time.time()):
            break
    return left


def clear_leftover_pause(runtime: Runtime, name: str, *, resume: bool) -> str:
    """Remove the state file on a proxy; with `resume`, resume its PgBouncer first.

    Return "", or why it could not be resumed, in which case the file stays. Raises `HostError`.
    """
    host = runtime.hosts[name]
    if resume:
        output = host.run(signal_container_command(PGBOUNCER, "USR2"), check=False)
        if not output.ok and not any(text in output.stderr for text in NOT_RUNNING):
            return f"could not resume PgBouncer: {output.stderr.strip() or f'exit status {output.status}'}"
    PAUSE_STATE.remove(runtime.context, host)
    return ""


def unfinished(context: Context, options: Options) -> UnfinishedWork:
    def end_leftover_pauses(opening: OpeningSession) -> None:
        for name, lines in clear_leftover_pauses(opening.make_runtime()).items():
            opening.report(f"{name}: an earlier kbpg command paused PgBouncer and did not resume it")
            for line in lines:
                opening.report(f"  {line}")

    return UnfinishedWork(finish=end_leftover_pauses)
