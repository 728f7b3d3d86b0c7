"""No thread of Patroni's process dies silently."""

import logging
import threading
from unittest.mock import Mock

import pytest
from patroni.log import PatroniLogger

from kbpg.on_host.node import threads


@pytest.fixture(autouse=True)
def supervised(monkeypatch):
    monkeypatch.setattr(threads, "_failures", {})
    monkeypatch.setattr(threads, "RESTART_DELAY", 0)
    monkeypatch.setattr(threading, "excepthook", threads.restart_thread)


def run_to_end(thread):
    thread.start()
    thread.join(30)
    assert not thread.is_alive()


class Watcher(threading.Thread):
    def __init__(self, *outcomes):
        super().__init__(daemon=True)
        self.work = Mock(side_effect=outcomes)

    def run(self):
        self.work()


def test_a_thread_that_fails_once_is_restarted_and_logged(caplog):
    thread = Watcher(KeyError("once"), None)
    run_to_end(thread)
    assert (thread.work.call_count, threads.failing_threads()) == (2, {})
    assert "the thread Watcher failed" in caplog.text
    assert "KeyError: 'once'" in caplog.text


def test_a_thread_that_keeps_failing_is_logged_once_and_reported_while_it_does(caplog, monkeypatch):
    run_to_end(Watcher(*[KeyError("a secret")] * 3, None))
    assert (len(caplog.records), threads.failing_threads()) == (1, {"Watcher": "KeyError"})
    monkeypatch.setattr(threads, "RECENT", 0)
    assert threads.failing_threads() == {}


@pytest.mark.parametrize(
    "create", [lambda task: threading.Thread(target=task), lambda task: threading.Timer(0, task)]
)
def test_a_single_task_is_logged_and_not_repeated(create, caplog):
    task = Mock(side_effect=KeyError)
    run_to_end(create(task))
    assert (task.call_count, len(caplog.records)) == (1, 1)


def test_patroni_keeps_logging_after_a_record_that_ends_its_thread(monkeypatch, capsys):
    root = logging.getLogger()
    monkeypatch.setattr(root, "handlers", [])
    monkeypatch.setattr(root, "level", root.level)
    thread = PatroniLogger()
    thread.reload_config({"level": "INFO"})
    thread._queue_handler.queue.put(logging.makeLogRecord({"msg": None}))
    thread.start()
    thread._queue_handler.queue.put(logging.makeLogRecord({"msg": "later"}))
    thread.shutdown()
    assert "later" in capsys.readouterr().err


def test_a_periodic_check_outlives_its_failures():
    outcomes = Mock(side_effect=[OSError, OSError])
    recovered = threading.Event()

    def check():
        if outcomes.call_count == 2:
            recovered.set()
            raise SystemExit
        outcomes()

    threads.repeat(0, check)
    assert recovered.wait(30)
    assert threads.failing_threads() == {"check": "OSError"}


@pytest.mark.parametrize(("outcomes", "exits"), [([None], 0), ([OSError, None], 0), ([OSError, OSError], 1)])
def test_the_process_exits_if_essential_work_fails_twice(outcomes, exits, monkeypatch, capsys):
    monkeypatch.setattr(threads.os, "_exit", exit_process := Mock())
    threads.run_essential("Raft", work := Mock(side_effect=outcomes))
    assert (work.call_count, exit_process.call_count) == (len(outcomes), exits)
    assert capsys.readouterr().err.count("FATAL: the thread Raft failed again") == exits
