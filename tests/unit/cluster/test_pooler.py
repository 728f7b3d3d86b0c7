"""RECONNECT drops connections that are logging in, so it runs one at a time and waits for logins to finish."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest
from tests.worlds.clock import Clock
from tests.worlds.fake_host import FakeHost
from tests.worlds.small_cluster import context
from tests.worlds.waiting import HANG_TIMEOUT

from kbpg.services import pgbouncer

LOGIN = 0.15
"""Seconds for which a connection is being opened after a RECONNECT."""


class Console:
    """A PgBouncer's console; `dropped` counts the commands that met a connection amid its login."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.opening_until = 0.0
        self.commands = self.dropped = 0
        self.lock = threading.Lock()

    @contextmanager
    def connect(self, *_: Any, **__: Any) -> Iterator[Console]:
        yield self

    def rows(self, _: Any, what: str) -> list[dict[str, Any]]:
        if what == "POOLS":
            return [{"sv_login": int(self.clock.now < self.opening_until), "cl_waiting": 0}]
        return []

    def give(self, *_: Any) -> None:
        with self.lock:
            self.commands += 1
            self.dropped += self.clock.now < self.opening_until
            self.opening_until = self.clock.now + LOGIN


@pytest.fixture
def console(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> Console:
    console = Console(clock)
    monkeypatch.setattr("kbpg.hosts.sql.connect", console.connect)
    monkeypatch.setattr(pgbouncer, "fetch_show_rows", console.rows)
    monkeypatch.setattr(pgbouncer, "execute_on_console", console.give)
    return console


def test_second_reconnect_waits_for_the_logins_of_the_first(console: Console) -> None:
    """As where both proxies' HAProxies are reloaded, and one PgBouncer has connections through either."""
    host = FakeHost("px-1")
    with ThreadPoolExecutor(2) as pool:
        for job in [pool.submit(pgbouncer.reconnect_servers, context(""), host) for _ in range(2)]:
            job.result(HANG_TIMEOUT)
    assert (console.commands, console.dropped) == (2, 0)


def test_one_pgbouncer_does_not_wait_for_another(console: Console) -> None:
    with pgbouncer._reconnect_lock("px-2"), ThreadPoolExecutor(1) as pool:
        pool.submit(pgbouncer.reconnect_servers, context(""), FakeHost("px-1")).result(HANG_TIMEOUT)
    assert console.commands == 1
