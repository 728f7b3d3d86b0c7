"""Reconnecting lost hosts: immediately when a host is needed, in the background when all hosts are polled."""

import threading
from typing import Any

import pytest
from tests.fakes.waiting import HANG_TIMEOUT, until

from kbpg.common.errors import CommandFailed, ConnectionLost, HostError, Unreachable
from kbpg.engine.transport import reconnecting as module
from kbpg.engine.transport.controller import LocalHost
from kbpg.engine.transport.reconnecting import ReconnectingHosts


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


def test_connected_hosts_are_not_reconnected() -> None:
    hosts = {"a": Host("a"), "b": Host("b")}
    with ReconnectingHosts(never, hosts) as links:
        for _ in range(3):
            assert links.connected_and_lost_hosts() == (hosts, {})
        assert links.call_on_host("a", lambda host: host.name) == "a"
    assert hosts["a"].alive, "whoever opened it closes it"


def test_lost_host_is_reconnected() -> None:
    first, second = Host("a"), Host("a")
    again: Any = {"a": second}.__getitem__
    with ReconnectingHosts(again, {"a": first}) as links:
        first.alive = False
        found, lost = links.connected_and_lost_hosts()
        assert found == {}
        assert "connection was lost" in lost["a"].reason
        until(lambda: links.connected_and_lost_hosts() == ({"a": second}, {}))
    assert not second.alive


def test_unreachable_host_is_retried_and_reports_the_latest_error() -> None:
    tried: list[str] = []

    def connect(name: str) -> Any:
        tried.append(name)
        raise Unreachable(name, f"attempt {len(tried)}")

    with ReconnectingHosts(connect, {}, off("a")) as links:
        until(lambda: "attempt 3" in links.connected_and_lost_hosts()[1]["a"].reason)
    assert set(tried) == {"a"}


def test_background_reconnect_runs_one_attempt_at_a_time_without_blocking() -> None:
    release, tried = threading.Event(), threading.Semaphore(0)
    finished = threading.Event()

    def connect(name: str) -> Any:
        tried.release()
        release.wait(HANG_TIMEOUT)
        finished.set()
        return Host(name)

    with ReconnectingHosts(connect, {}, off("a")) as links:
        for _ in range(3):
            assert set(links.connected_and_lost_hosts()[1]) == {"a"}
        assert not finished.is_set()
        assert tried.acquire(timeout=HANG_TIMEOUT)
        assert not tried.acquire(blocking=False)
        release.set()
        until(lambda: set(links.connected_and_lost_hosts()[0]) == {"a"})


def test_connection_established_after_exit_is_closed() -> None:
    release, late = threading.Event(), Host("a")

    def connect(name: str) -> Any:
        assert release.wait(HANG_TIMEOUT)
        return late

    with ReconnectingHosts(connect, {}, off("a")) as links:
        links.connected_and_lost_hosts()
    release.set()
    until(lambda: not late.alive)


def test_call_with_retries_waits_for_the_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "RECONNECT_INTERVAL", 0.001)
    attempts: list[Any] = [Unreachable("a", "off"), Unreachable("a", "off"), Host("a")]

    def connect(name: str) -> Any:
        found = attempts.pop(0)
        if isinstance(found, HostError):
            raise found
        return found

    with ReconnectingHosts(connect, {}) as links:
        assert links.call_with_retries("a", HANG_TIMEOUT, lambda host: host.name) == "a"
        assert not attempts


def test_host_is_reconnected_after_a_failed_call() -> None:
    connected: list[str] = []

    def connect(name: str) -> Any:
        connected.append(name)
        return Host(name)

    def fail(host: object) -> None:
        raise CommandFailed("a", "false", 1, "")

    with ReconnectingHosts(connect, {"a": Host("a")}) as links:
        with pytest.raises(CommandFailed):
            links.call_on_host("a", fail)
        assert links.call_on_host("a", lambda host: host.name) == "a"
        assert links.call_on_host("a", lambda host: host.name) == "a"
    assert connected == ["a"]
