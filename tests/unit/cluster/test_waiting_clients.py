"""PgBouncer clients are resumed however a pause ends: the commands sent to consoles and guards, in order.

The consoles are faked here; tests/lab/failover/test_switchover.py pauses real ones.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import PROXIES, context, runtime
from tests.fakes.waiting import HANG_TIMEOUT, until

from kbpg.cluster import pooler_pause
from kbpg.cluster.client_pause import PauseOptions, pause_clients, pause_for_restore
from kbpg.cluster.pooler_pause import (
    EXPIRED,
    FAILED,
    RESUMED,
    PoolerPause,
    proxies_with_running_pgbouncer,
)
from kbpg.common.errors import HostError, KbpgError, LongTransactions
from kbpg.engine.model import Runtime
from kbpg.engine.transport import sql
from kbpg.services import pgbouncer
from kbpg.services.docker import PROXY_CONTAINERS

RUNNING = {"pgbouncer": {"State": {"Status": "running"}}}
STOPPED = {"pgbouncer": {"State": {"Status": "exited"}}}


@dataclass
class Consoles:
    """The console commands, by proxy. On `busy` proxies PAUSE never returns; `broken` ones reject a command."""

    said: dict[str, list[str]] = field(default_factory=lambda: {name: [] for name in PROXIES})
    busy: set[str] = field(default_factory=set)
    deaf: set[str] = field(default_factory=set)
    broken: dict[tuple[str, str], str] = field(default_factory=dict)
    test_over: threading.Event = field(default_factory=threading.Event)
    transaction_ended: bool = False

    @contextmanager
    def connect(self, host: FakeHost, *_: object, **__: object) -> Iterator[Console]:
        if host.name in self.deaf:
            raise psycopg.OperationalError("connection refused")
        yield Console(self, host.name)


@dataclass
class Console:
    """One connection."""

    all: Consoles
    proxy: str

    def execute(self, command: bytes) -> None:
        text = command.decode()
        self.all.said[self.proxy].append(text)
        if why := self.all.broken.get((self.proxy, text)):
            raise psycopg.OperationalError(why)
        if text == "PAUSE" and self.proxy in self.all.busy:
            self.all.test_over.wait(HANG_TIMEOUT)
            self.all.transaction_ended = True


@pytest.fixture
def consoles(monkeypatch: pytest.MonkeyPatch) -> Iterator[Consoles]:
    found = Consoles()

    @contextmanager
    def uncut(*_: object) -> Iterator[None]:
        yield

    monkeypatch.setattr(sql, "connect", found.connect)
    monkeypatch.setattr(sql, "disconnect_after", uncut)
    monkeypatch.setattr(pgbouncer, "fetch_show_rows", lambda *_: [{"sv_login": 0}])
    yield found
    found.test_over.set()


@pytest.fixture
def impatient(consoles: Consoles, monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the PAUSE timeout, for tests in which it never returns."""
    pause = pooler_pause.PgBouncerControl.pause

    def delivered(clients: Any) -> None:
        """Return once the console has the command and, unless it is busy, has answered."""
        said = consoles.said[clients.name]
        before = len(said)
        pause(clients)
        until(
            lambda: (
                len(said) > before if clients.name in consoles.busy else clients._processes[0]._reply.done()
            )
        )

    monkeypatch.setattr(pooler_pause.PgBouncerControl, "pause", delivered)
    monkeypatch.setattr(pooler_pause, "TRANSACTION_TIMEOUT", 0.2)


def there(said: list[str] | None = None, **containers: object) -> Runtime:
    shown = {name: {PROXY_CONTAINERS.key: containers.get(name[-1:], RUNNING)} for name in PROXIES}
    return runtime("cluster", {name: FakeHost(name) for name in PROXIES}, shown, said=said)


def told(scenario: Runtime, proxy: str) -> bytes:
    """Return the messages sent to a proxy's guard, without heartbeats."""
    host = scenario.hosts[proxy]
    assert isinstance(host, FakeHost)
    assert all(not watch.alive for watch in host.watches)
    return b"".join(watch.sent for watch in host.watches).replace(b".", b"")


def ends_with(scenario: Runtime, proxy: str, word: str) -> None:
    """Make a proxy's guard print this before it exits."""
    host = scenario.hosts[proxy]
    assert isinstance(host, FakeHost)
    host.watches[-1].last = f"{word}\n"


def pause_and_hold(clients: PoolerPause) -> None:
    clients.pause()
    assert clients.wait_briefly()
    clients.hold()


def test_clients_are_paused_and_resumed(consoles: Consoles) -> None:
    scenario = there()
    with PoolerPause(scenario, PROXIES, "switchover", "db-2") as clients:
        pause_and_hold(clients)
        assert clients.has_paused_clients
        clients.resume_clients("px-1")
        assert consoles.said == {"px-1": ["PAUSE", "RESUME"], "px-2": ["PAUSE"]}
        assert clients.has_paused_clients
    assert consoles.said == {name: ["PAUSE", "RESUME"] for name in PROXIES}
    assert [told(scenario, name) for name in PROXIES] == [b"hd", b"hd"]
    assert clients.problems == {}


def test_clients_resume_after_the_lock_is_lost(consoles: Consoles) -> None:
    scenario = there()
    with PoolerPause(scenario, PROXIES, "x") as clients:
        pause_and_hold(clients)
        for host in scenario.hosts.values():
            host.guard = SimpleNamespace(path="", alive=False)  # type: ignore[attr-defined]
            assert host.has_lost_lock()
    assert consoles.said == {name: ["PAUSE", "RESUME"] for name in PROXIES}


def test_exception_during_the_pause_resumes_all_clients(consoles: Consoles) -> None:
    scenario = there()
    with pytest.raises(KeyboardInterrupt), PoolerPause(scenario, PROXIES, "x") as clients:  # noqa: PT012
        pause_and_hold(clients)
        raise KeyboardInterrupt
    assert consoles.said == {name: ["PAUSE", "RESUME"] for name in PROXIES}


def test_guard_resumes_if_the_console_fails(consoles: Consoles) -> None:
    consoles.broken["px-1", "RESUME"] = "server closed the connection"
    scenario = there()
    with PoolerPause(scenario, PROXIES, "x") as clients:
        pause_and_hold(clients)
        ends_with(scenario, "px-1", RESUMED)
    assert [told(scenario, name) for name in PROXIES] == [b"hr", b"hd"]
    assert clients.problems == {}


def test_failure_of_console_and_guard_is_reported(consoles: Consoles) -> None:
    consoles.broken["px-1", "RESUME"] = "server closed the connection"
    scenario = there()
    with PoolerPause(scenario, PROXIES, "x") as clients:
        pause_and_hold(clients)
        ends_with(scenario, "px-1", FAILED)
    assert clients.problems == {
        "px-1": "clients are still paused: could not resume PgBouncer by console or signal within 60 s; once "
        "Docker responds there, run kbpg step 04 --host px-1"
    }


def test_slow_resume_is_waited_for(consoles: Consoles, monkeypatch: pytest.MonkeyPatch) -> None:
    consoles.broken["px-1", "RESUME"] = "server closed the connection"
    begun, ends = threading.Event(), threading.Event()

    def resume(guard: object) -> str:
        begun.set()
        assert ends.wait(HANG_TIMEOUT)
        return FAILED

    monkeypatch.setattr(pooler_pause.PauseGuard, "resume_pgbouncer", resume)
    with PoolerPause(there(), PROXIES, "x") as clients:
        pause_and_hold(clients)
        threading.Thread(target=clients.resume_clients, args=("px-1",)).start()
        assert begun.wait(HANG_TIMEOUT)
        threading.Timer(0.2, ends.set).start()
    assert list(clients.problems) == ["px-1"]


def test_journal_write_failure_does_not_block_the_resume(
    consoles: Consoles, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object, **__: object) -> None:
        raise KbpgError("the journal x.jsonl cannot be written: No space left on device")

    scenario = there()
    with PoolerPause(scenario, PROXIES, "x") as clients:
        pause_and_hold(clients)
        monkeypatch.setattr(FakeHost, "record_in_journal", full)
        for name in PROXIES:
            ends_with(scenario, name, RESUMED)
    assert consoles.said == {name: ["PAUSE", "RESUME"] for name in PROXIES}
    assert [told(scenario, name) for name in PROXIES] == [b"hr", b"hr"]
    assert clients.problems == {}


def test_unreachable_proxy_is_reported(consoles: Consoles) -> None:
    consoles.broken["px-1", "RESUME"] = "server closed the connection"
    scenario = there()
    with PoolerPause(scenario, PROXIES, "x") as clients:
        pause_and_hold(clients)
        scenario.hosts["px-1"].watches[0].alive = False  # type: ignore[attr-defined]
    assert list(clients.problems) == ["px-1"]
    assert "a guard script on the host resumes PgBouncer at most 35 s after" in clients.problems["px-1"]


def test_guard_is_not_dismissed_if_resume_may_have_overtaken_pause(consoles: Consoles) -> None:
    consoles.broken["px-1", "RESUME"] = "pooler is not paused/suspended"
    scenario = there()
    with PoolerPause(scenario, PROXIES, "x") as clients:
        pause_and_hold(clients)
        ends_with(scenario, "px-1", RESUMED)
    assert told(scenario, "px-1") == b"hr"
    assert not clients.problems


def expire_guard(scenario: Runtime, consoles: Consoles, proxy: str) -> None:
    """It has closed the consoles, but its channel still looks open."""
    consoles.broken |= {(proxy, command): "admin forced disconnect" for command in ("PAUSE", "RESUME")}
    scenario.hosts[proxy].watches[0].await_output = lambda *_: False
    ends_with(scenario, proxy, EXPIRED)


@pytest.mark.parametrize("lenient", [False, True])
def test_work_does_not_begin_if_a_guard_has_expired_before_pause(consoles: Consoles, lenient: bool) -> None:
    scenario = there()
    with PoolerPause(scenario, PROXIES, "x", lenient=lenient) as clients:
        expire_guard(scenario, consoles, "px-2")
        with pytest.raises(HostError, match="px-2: lost contact with the PgBouncer pause guard"):
            pause_and_hold(clients)
    assert consoles.said["px-1"] == ["PAUSE", "RESUME"]


def test_work_does_not_begin_if_a_guard_has_expired_after_pause(consoles: Consoles) -> None:
    said: list[str] = []
    scenario = there(said)
    with PoolerPause(scenario, PROXIES, "x") as clients:
        clients.pause()
        assert clients.wait_briefly()
        expire_guard(scenario, consoles, "px-2")
        with pytest.raises(HostError, match="px-2: lost contact"):
            clients.hold()
    assert not said


def test_a_guard_that_expires_during_the_work_is_reported(consoles: Consoles) -> None:
    said: list[str] = []
    scenario = there(said)
    with PoolerPause(scenario, PROXIES, "x") as clients:
        pause_and_hold(clients)
        expire_guard(scenario, consoles, "px-2")
    (warning,) = said
    assert "the guard on px-2 resumed its clients before the work had finished" in warning
    assert not clients.problems


@pytest.mark.slow
@pytest.mark.usefixtures("impatient")
def test_long_transaction_aborts_the_pause_and_resumes_all_clients(consoles: Consoles) -> None:
    consoles.busy.add("px-2")
    scenario = there()
    scenario = replace(scenario, context=context("pgbouncer: {transaction_wait: 1}\n"))
    with pytest.raises(LongTransactions), pause_clients(scenario, "db-1", "x", PauseOptions()):
        pytest.fail("the primary would be stopped")
    assert not consoles.transaction_ended
    assert consoles.said == {name: ["PAUSE", "RESUME"] for name in PROXIES}
    assert told(scenario, "px-1") == b"?d"


@pytest.mark.usefixtures("impatient")
def test_restore_pauses_despite_a_long_transaction(consoles: Consoles) -> None:
    consoles.busy.add("px-2")
    with pause_for_restore(there(), "db-1", "x") as clients:
        assert clients.has_paused_clients


def test_rejected_pause_is_an_error_of_the_proxy(consoles: Consoles) -> None:
    consoles.broken["px-2", "PAUSE"] = "already suspended/paused"
    scenario = there()
    with (
        pytest.raises(HostError, match="px-2: could not pause PgBouncer: already suspended"),
        PoolerPause(scenario, PROXIES, "x") as clients,
    ):
        pause_and_hold(clients)
    assert consoles.said == {
        "px-1": ["PAUSE", "RESUME"],
        "px-2": ["PAUSE"],
    }  # another process's pause is kept
    assert told(scenario, "px-2") == b"d"


def test_rejected_pause_does_not_stop_a_rollout(consoles: Consoles) -> None:
    consoles.broken["px-2", "PAUSE"] = "already suspended/paused"
    said: list[str] = []
    scenario = there(said)
    with PoolerPause(scenario, PROXIES, "x", lenient=True) as clients:
        pause_and_hold(clients)
        assert list(clients.each) == ["px-1"]
    assert consoles.said == {"px-1": ["PAUSE", "RESUME"], "px-2": ["PAUSE"]}
    assert [told(scenario, name) for name in PROXIES] == [b"hd", b"d"]
    why = "could not pause PgBouncer: already suspended/paused"
    assert said == [f"could not pause the clients of px-2: {why}"]
    assert clients.problems == {
        "px-2": f"{why}; kbpg diagnose shows whether it is already paused; kbpg diagnose repair resumes it"
    }


def test_pause_without_a_response_is_resumed(consoles: Consoles) -> None:
    consoles.broken["px-2", "PAUSE"] = "server closed the connection"
    with PoolerPause(there(), PROXIES, "x", lenient=True) as clients:
        pause_and_hold(clients)
        assert consoles.said == {"px-1": ["PAUSE"], "px-2": ["PAUSE", "RESUME"]}
    assert list(clients.problems) == ["px-2"]


def test_pause_is_aborted_if_a_guard_is_lost(consoles: Consoles) -> None:
    scenario = there()
    with pytest.raises(HostError, match="guard"), PoolerPause(scenario, PROXIES, "x") as clients:  # noqa: PT012
        scenario.hosts["px-2"].watches[0].alive = False  # type: ignore[attr-defined]
        pause_and_hold(clients)
    assert consoles.said == {name: ["PAUSE", "RESUME"] for name in PROXIES}


def test_unreachable_console_stops_a_switchover_but_not_a_rollout(consoles: Consoles) -> None:
    consoles.deaf.add("px-2")
    scenario = there()
    with (
        pytest.raises(HostError, match="px-2: could not connect to the PgBouncer console"),
        PoolerPause(scenario, PROXIES, "x"),
    ):
        pass
    assert consoles.said == {"px-1": [], "px-2": []}
    assert [told(scenario, name) for name in PROXIES] == [b"d", b""]
    said: list[str] = []
    with PoolerPause(there(said), PROXIES, "x", lenient=True) as clients:
        pause_and_hold(clients)
    assert consoles.said == {"px-1": ["PAUSE", "RESUME"], "px-2": []}
    assert said[0].startswith(
        "could not pause the clients of px-2: could not connect to the PgBouncer console"
    )


# --- the moment ----------------------------------------------------------------------------------------


def test_only_proxies_with_a_running_pgbouncer_are_paused() -> None:
    scenario = there(**{"2": STOPPED})
    assert proxies_with_running_pgbouncer(scenario) == ["px-1"]
    assert proxies_with_running_pgbouncer(there(), without=["px-1"]) == ["px-2"]
