"""Lost hosts are connected again: at once for who needs one, in the background for who watches them all."""

from __future__ import annotations

import threading
from typing import Any

import pytest
from tests.worlds.waiting import HANG_TIMEOUT, until

from kbpg.errors import CommandFailed, ConnectionLost, HostError, Unreachable
from kbpg.hosts import reconnecting as module
from kbpg.hosts.controller import LocalHost
from kbpg.hosts.reconnecting import Links


class Host(LocalHost):
    alive = True

    def __init__(self, name: str) -> None:
        super().__init__(name=name)

    def connection_error(self) -> HostError | None:
        return None if self.alive else ConnectionLost(self.name, "the SSH connection was lost")

    def close(self) -> None:
        self.alive = False


def never(name: str) -> Any:
    raise AssertionError(f"{name} was tried again")


def off(name: str) -> dict[str, HostError]:
    return {name: Unreachable(name, "off")}


def test_connected_hosts_are_left_alone() -> None:
    hosts = {"a": Host("a"), "b": Host("b")}
    with Links(never, hosts) as links:
        for _ in range(3):
            assert links.now() == (hosts, {})
        assert links.ask("a", lambda host: host.name) == "a"
    assert hosts["a"].alive, "whoever opened it closes it"


def test_a_lost_host_comes_back() -> None:
    first, second = Host("a"), Host("a")
    again: Any = {"a": second}.__getitem__
    with Links(again, {"a": first}) as links:
        first.alive = False
        found, lost = links.now()
        assert found == {}
        assert "connection was lost" in lost["a"].reason
        until(lambda: links.now() == ({"a": second}, {}))
    assert not second.alive


def test_a_host_that_stays_away_is_tried_again_and_again_and_says_why() -> None:
    tried: list[str] = []

    def connect(name: str) -> Any:
        tried.append(name)
        raise Unreachable(name, f"attempt {len(tried)}")

    with Links(connect, {}, off("a")) as links:
        until(lambda: "attempt 3" in links.now()[1]["a"].reason)
    assert set(tried) == {"a"}


def test_one_attempt_at_a_time_and_nobody_waits_for_it() -> None:
    release, tried = threading.Event(), threading.Semaphore(0)
    finished = threading.Event()

    def connect(name: str) -> Any:
        tried.release()
        release.wait(HANG_TIMEOUT)
        finished.set()
        return Host(name)

    with Links(connect, {}, off("a")) as links:
        for _ in range(3):
            assert set(links.now()[1]) == {"a"}
        assert not finished.is_set()
        assert tried.acquire(timeout=HANG_TIMEOUT)
        assert not tried.acquire(blocking=False)
        release.set()
        until(lambda: set(links.now()[0]) == {"a"})


def test_a_host_that_is_connected_too_late_is_closed() -> None:
    release, late = threading.Event(), Host("a")

    def connect(name: str) -> Any:
        assert release.wait(HANG_TIMEOUT)
        return late

    with Links(connect, {}, off("a")) as links:
        links.now()
    release.set()
    until(lambda: not late.alive)


def test_who_needs_a_host_asks_until_it_is_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "AGAIN_AFTER", 0.001)
    attempts: list[Any] = [Unreachable("a", "off"), Unreachable("a", "off"), Host("a")]

    def connect(name: str) -> Any:
        found = attempts.pop(0)
        if isinstance(found, HostError):
            raise found
        return found

    with Links(connect, {}) as links:
        assert links.within("a", HANG_TIMEOUT, lambda host: host.name) == "a"
        assert not attempts


def test_a_host_on_which_something_failed_is_connected_anew() -> None:
    connected: list[str] = []

    def connect(name: str) -> Any:
        connected.append(name)
        return Host(name)

    def fail(host: object) -> None:
        raise CommandFailed("a", "false", 1, "")

    with Links(connect, {"a": Host("a")}) as links:
        with pytest.raises(CommandFailed):
            links.ask("a", fail)
        assert links.ask("a", lambda host: host.name) == "a"
        assert links.ask("a", lambda host: host.name) == "a"
    assert connected == ["a"]
