"""PAUSE and RECONNECT abort server logins, so PAUSE is sent between logins, and RECONNECT during the pause."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress

import psycopg
import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import context
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.cluster import pooler_pause, pooler_reconnect, process_pause
from kbpg.common.errors import HostError, LockLost
from kbpg.engine.transport import sql
from kbpg.services import pgbouncer


class BusyPgBouncer:
    """Starts a login at every RESUME, and has an open transaction that keeps PAUSE from ever returning."""

    def __init__(self):
        self.commands, self.rejected = [], set()
        self.paused = False
        self.settings = []
        self.polls_until_logged_in, self.closed_logins = 3, 0
        self.disconnected = threading.Event()

    @contextmanager
    def connect(self, *_, **__):
        yield self

    def show(self, _, what):
        if what == "CONFIG":
            return self.settings
        if what == "STATE":
            return [{"key": "paused", "value": "yes" if self.paused else "no"}]
        if what == "SERVERS":
            return [{"addr": "127.0.0.1"}]
        self.polls_until_logged_in -= 1
        return [{"sv_login": int(self.logging_in)}]

    @property
    def logging_in(self):
        return not self.paused and self.polls_until_logged_in > 0

    def execute(self, command):
        text = command.decode()
        self.commands.append(text)
        if text in self.rejected:
            raise psycopg.OperationalError("connection lost")
        if text == "PAUSE":
            self.closed_logins += self.logging_in
            self.disconnected = threading.Event()
            self.paused = True
            self.disconnected.wait(HANG_TIMEOUT)
        elif text == "RESUME":
            self.paused, self.polls_until_logged_in = False, 3
        else:
            self.closed_logins += self.logging_in


@pytest.fixture
def pooler(monkeypatch):
    pooler = BusyPgBouncer()
    monkeypatch.setattr(sql, "connect", pooler.connect)
    monkeypatch.setattr(sql, "disconnect_after", lambda *_: nullcontext())
    monkeypatch.setattr(sql, "disconnect", lambda _: pooler.disconnected.set())
    monkeypatch.setattr(pgbouncer, "fetch_show_rows", pooler.show)
    monkeypatch.setattr(process_pause, "LOGIN_TIMEOUT", HANG_TIMEOUT)
    monkeypatch.setattr(pooler_reconnect, "PAUSE_DURATION", 0)
    monkeypatch.setattr(pooler_reconnect, "TRANSACTION_TIMEOUT", HANG_TIMEOUT)
    return pooler


def reconnect(through=None):
    pooler_reconnect.reconnect_servers(context(""), FakeHost("px-1"), through)


def test_concurrent_reconnects_close_no_login_and_wait_for_no_transaction(pooler):
    with ThreadPoolExecutor(2) as pool:
        for job in [pool.submit(reconnect) for _ in range(2)]:
            job.result(HANG_TIMEOUT)
    assert pooler.commands == ["PAUSE", "RECONNECT", "RESUME"] * 2
    assert pooler.closed_logins == 0
    assert pooler.disconnected.is_set()


def test_a_stuck_login_does_not_prevent_the_reconnect(pooler, monkeypatch):
    monkeypatch.setattr(process_pause, "LOGIN_TIMEOUT", 0)
    reconnect()
    assert pooler.commands == ["PAUSE", "RECONNECT", "RESUME"]


def test_no_pause_is_sent_once_the_guard_has_been_stopped(pooler):
    """Ctrl-C stops the guard while another thread may still be waiting for logins."""
    control = pooler_pause.PgBouncerControl(context(""), FakeHost("px-1"))
    control.prepare_pause("a switchover", "db-1")
    control.resume_clients()
    control.pause()
    control.close()
    assert pooler.commands == []


def test_an_existing_pause_is_left_in_place(pooler):
    pooler.paused = True
    reconnect()
    assert pooler.commands == ["RECONNECT"]


def test_nothing_is_sent_if_no_connection_uses_the_reloaded_haproxy(pooler):
    reconnect(through="192.0.2.7")
    assert pooler.commands == []


def test_clients_are_resumed_if_reconnect_fails(pooler):
    pooler.rejected = {"RECONNECT"}
    with pytest.raises(HostError, match="could not run RECONNECT"):
        reconnect()
    assert not pooler.paused


def test_pgbouncer_is_not_paused_without_a_guard(pooler, monkeypatch):
    def disk_full(*_):
        raise HostError("px-1", "No space left on device")

    monkeypatch.setattr(pooler_pause, "start_pause_guard", disk_full)
    reconnect()
    assert (pooler.commands, pooler.closed_logins) == (["RECONNECT"], 0)


def test_one_pgbouncer_does_not_wait_for_another(pooler):
    with pooler_reconnect._host_lock("px-2"), ThreadPoolExecutor(1) as pool:
        pool.submit(reconnect).result(HANG_TIMEOUT)
    assert "RECONNECT" in pooler.commands


FREEZE = "SET default_pool_size = '1'"
RESTORE = "SET default_pool_size = '50'"


@pytest.fixture
def host(pooler):
    pooler.settings = [{"key": "default_pool_size", "value": "50"}]
    return FakeHost("px-1")


def test_pools_cannot_grow_until_pause_is_in_effect(pooler, host):
    pooler_reconnect.reconnect_servers(context(""), host)
    assert pooler.commands == [FREEZE, "PAUSE", RESTORE, "RECONNECT", "RESUME"]
    assert host.watches[0].sent.replace(b".", b"") == b"fud"


def test_the_guard_restores_the_pool_size_if_the_console_cannot(pooler, host):
    pooler.rejected = {RESTORE}
    with suppress(HostError):
        pooler_reconnect.reconnect_servers(context(""), host)
    assert not pooler.paused
    assert host.watches[0].sent.replace(b".", b"") == b"fr"


def test_the_pool_size_is_restored_after_the_lock_was_lost(pooler, host, monkeypatch):
    monkeypatch.setattr(host, "has_lost_lock", lambda: FREEZE in pooler.commands)
    with pytest.raises(LockLost):
        pooler_reconnect.reconnect_servers(context(""), host)
    assert pooler.commands == [FREEZE, RESTORE, "RESUME"]
