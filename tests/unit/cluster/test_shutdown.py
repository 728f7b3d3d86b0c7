"""Checkpoints before a planned shutdown, and the pause during it. tests/lab/size has real ones."""

import re
import threading
import time
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest
from tests.fakes.small_cluster import context
from tests.fakes.waiting import HANG_TIMEOUT, until

from kbpg.cluster import shutdown
from kbpg.cluster.pooler_pause import PAUSE_EXTENSION, PoolerPause
from kbpg.common.errors import Refused
from kbpg.engine.transport.host import Output
from kbpg.operations import raft_password
from kbpg.services import checkpointer


class Primary:
    """A host whose checkpointer writes `pages` between two samples."""

    def __init__(self, pages=1, awaited="awaited"):
        self.pages = pages
        self.awaited = awaited
        self.samples = 0
        self.stopped = threading.Event()
        self.was_killed = False
        self.verbs = set()

    def read(self, facts, timeout):
        self.samples += 1
        written = self.samples * self.pages * 8192
        text = f"wchar: {written}\nState: S\nvoluntary_ctxt_switches: {self.samples}\n{self.awaited}\n"
        return {facts[0].key: Output(0, text)}

    def run(self, argv, **_):
        self.verbs.add(argv[1])
        if argv[2:] == ["--time", "0", "patroni"]:
            self.was_killed = True
            self.stopped.set()
        assert self.stopped.wait(HANG_TIMEOUT)


def runtime(primary=None, query_wait_timeout=60):
    settings = f"pgbouncer: {{query_wait_timeout: {query_wait_timeout}}}\n"
    return Mock(context=context(settings), hosts={"db-1": primary})


def paused_clients(seconds=0):
    """Return a pause without proxies that has been held for that long."""
    clients = PoolerPause(runtime(), [], "a switchover")
    clients.since = time.monotonic() - seconds
    clients.ends = clients.since + 20
    clients.extend = Mock(wraps=clients.extend)
    return clients


@pytest.fixture(autouse=True)
def _sample_quickly(monkeypatch):
    for module in (shutdown, checkpointer):
        monkeypatch.setattr(module, "SAMPLE_INTERVAL", 0.001)


@pytest.mark.parametrize("durations", [[0.1], [300, 60, 9, 1], [40, 10, 10], [3, 8, 13, 14]], ids=str)
def test_checkpoints_repeat_until_short_or_steady(monkeypatch, durations):
    timed = Mock(side_effect=durations)
    monkeypatch.setattr(shutdown, "_time_checkpoint", timed)
    assert shutdown.prepare_shutdown(runtime(), "db-1") == durations[-1]
    assert timed.call_count == len(durations)


@pytest.mark.parametrize("seconds", [16, 31, 900])
def test_a_long_wait_is_refused_until_the_hint_is_followed(monkeypatch, seconds):
    monkeypatch.setattr(shutdown, "_time_checkpoint", Mock(return_value=seconds))
    with pytest.raises(Refused, match="clients would wait about") as refusal:
        shutdown.prepare_shutdown(runtime(), "db-1")
    advised = re.search(r"query_wait_timeout to (\d+)", refusal.value.hint)[1]
    for timeout in (advised, 0):
        assert shutdown.prepare_shutdown(runtime(query_wait_timeout=timeout), "db-1") == seconds


def test_the_guards_and_the_canary_learn_the_expected_wait_in_advance():
    there = runtime(Primary(pages=0))
    clients = paused_clients()
    with shutdown.PauseDeadline(there, "db-1", clients, 31) as deadline:
        extension = clients.extend.call_count * PAUSE_EXTENSION
    assert extension >= 31
    assert deadline.ends - clients.since == pytest.approx(20 + extension)
    there.expect_downtime.assert_called_once_with(31)


@pytest.mark.parametrize(
    ("pages", "awaited", "is_extended"),
    [(1, "awaited", True), (0, "awaited", False), (1, "", False)],
    ids=["slow", "hung", "scheduled checkpoint"],
)
def test_only_progress_of_the_shutdown_extends_the_pause(pages, awaited, is_extended):
    primary = Primary(pages, awaited)
    clients = paused_clients(seconds=19)
    with shutdown.PauseDeadline(runtime(primary), "db-1", clients, 0.1):
        until(lambda: primary.samples > 3, "some samples")
    assert clients.extend.called == is_extended


@pytest.mark.parametrize(("pages", "is_killed"), [(1, False), (0, True)])
@pytest.mark.parametrize(
    ("verb", "shut_down"),
    [("stop", checkpointer.stop_patroni_container), ("restart", checkpointer.restart_patroni_container)],
)
def test_a_container_is_killed_only_if_its_shutdown_stalls(monkeypatch, verb, shut_down, pages, is_killed):
    primary = Primary(pages)

    def a_sample_every_half_minute():
        if primary.samples == 20:
            primary.stopped.set()
        return primary.samples * 30

    monkeypatch.setattr("kbpg.common.meter.time", SimpleNamespace(monotonic=a_sample_every_half_minute))
    shut_down(runtime(primary), "db-1")
    assert primary.was_killed == is_killed
    assert primary.verbs == {verb}


@pytest.mark.parametrize(("seconds", "is_extended"), [(0.1, False), (8, True)])
def test_a_raft_password_rotation_extends_the_pause(monkeypatch, seconds, is_extended):
    for name in ("_await_streaming", "_require_majority", "_restart_without_releasing_lock", "pause_clients"):
        monkeypatch.setattr(raft_password, name, MagicMock())
    resume = Mock(return_value=("db-1", "resumed"))
    monkeypatch.setattr(raft_password, "_await_primary_and_resume_clients", resume)
    monkeypatch.setattr(raft_password, "checkpoint", lambda *_: seconds)
    clients = raft_password.pause_clients().__enter__.return_value = paused_clients()
    there = runtime(Primary(pages=0))
    raft_password._restart_primary_with_new_password(there, Mock(new=()), "db-1", Mock(), there)
    assert clients.extend.called == is_extended
    assert (resume.call_args.args[-1] > clients.since + 20 + seconds) == is_extended
