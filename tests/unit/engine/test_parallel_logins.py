"""Parallel logins: result order, prompts in the caller's thread, and Ctrl-C handling."""

import signal
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import pytest
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.common.prompts import Prompter, YesNoPrompt
from kbpg.common.secret import Secret
from kbpg.engine.transport.connect import connect_all
from kbpg.engine.transport.options import ConnectOptions

Job = Callable[[YesNoPrompt | None], object]


def log_in(
    jobs: Mapping[str, Job], *, ask: YesNoPrompt | None = None, undo: Callable[[object], None], **more: Any
) -> dict[str, object]:
    """Connect to one host per job, which replaces its SSH login. Closing a host passes the job's result to `undo`."""

    def connect(name: str, *_: object, **options: Any) -> SimpleNamespace:
        result = jobs[name](options["ask"])
        return SimpleNamespace(result=result, close=lambda: undo(result))

    inventory = Mock(hosts=[SimpleNamespace(name=name, address="127.0.0.1") for name in jobs])
    with (
        patch("kbpg.engine.transport.connect.connect", connect),
        patch("kbpg.engine.transport.connect.Trust"),
    ):
        hosts, _ = connect_all(inventory, ConnectOptions(), Mock(), ask, ExitStack(), **more)
    return {name: vars(host)["result"] for name, host in hosts.items()}


def unexpected(result: object) -> None:
    pytest.fail(f"{result} was undone")


def test_results_come_in_the_order_of_the_jobs() -> None:
    first = threading.Event()

    def second(ask: YesNoPrompt | None) -> bool:
        first.set()
        return False

    results = log_in({"a": lambda ask: first.wait(HANG_TIMEOUT), "b": second}, undo=unexpected)
    assert list(results.items()) == [("a", True), ("b", False)]


def test_the_caller_can_use_the_other_hosts_during_a_slow_login(monkeypatch) -> None:
    monkeypatch.setattr("kbpg.engine.transport.connect.SLOW_LOGIN_SECONDS", 0.0)
    called = threading.Event()
    pending = []

    def while_waiting(logins):
        pending.append(logins.pending)
        called.set()

    jobs = {"a": lambda ask: called.wait(HANG_TIMEOUT)}
    assert log_in(jobs, undo=unexpected, while_waiting=while_waiting) == {"a": True}
    assert pending == [["a"]]


def test_prompts_run_in_the_calling_thread() -> None:
    asked: list[tuple[str, threading.Thread]] = []

    def ask(question: str) -> bool:
        asked.append((question, threading.current_thread()))
        return question == "b?"

    def job(name: str) -> Job:
        return lambda ask: ask is not None and ask(f"{name}?")

    jobs = {name: job(name) for name in "abc"}
    assert log_in(jobs, ask=ask, undo=unexpected) == {"a": False, "b": True, "c": False}
    assert sorted(question for question, _ in asked) == ["a?", "b?", "c?"]
    assert {thread for _, thread in asked} == {threading.current_thread()}


def test_secret_prompts_run_in_the_calling_thread() -> None:
    asked: list[tuple[str, threading.Thread]] = []

    def secret(question: str) -> Secret | None:
        asked.append((question, threading.current_thread()))
        return Secret("told") if question == "a?" else None

    def job(name: str) -> Job:
        def work(ask: YesNoPrompt | None) -> tuple[bool, Secret | None]:
            assert isinstance(ask, Prompter)
            return ask("sure?"), ask.secret(f"{name}?")

        return work

    jobs = {name: job(name) for name in "ab"}
    results = log_in(jobs, ask=Prompter(lambda question: True, secret), undo=unexpected)
    assert results == {"a": (True, Secret("told")), "b": (True, None)}
    assert {thread for _, thread in asked} == {threading.current_thread()}


def test_job_exception_is_propagated() -> None:
    def broken(ask: YesNoPrompt | None) -> None:
        raise LookupError("no such thing")

    with pytest.raises(LookupError, match="no such thing"):
        log_in({"a": broken}, undo=unexpected)


def test_interrupted_prompt_does_not_wait_for_running_jobs() -> None:
    """At Ctrl-C one job is done, two are prompting and one is running. All results are eventually undone."""
    go_on, all_undone = threading.Event(), threading.Semaphore(0)
    undone: list[object] = []

    def ask(question: str) -> bool:
        raise KeyboardInterrupt

    def curious(ask: YesNoPrompt | None) -> object:
        assert ask
        return "yes" if ask("?") else "no"

    def undo(result: object) -> None:
        undone.append(result)
        all_undone.release()

    def slow(ask: YesNoPrompt | None) -> object:
        return go_on.wait(HANG_TIMEOUT) and "slow"

    jobs: dict[str, Job] = {"a": lambda ask: "at once", "b": curious, "c": curious, "d": slow}
    with pytest.raises(KeyboardInterrupt):
        log_in(jobs, ask=ask, undo=undo)
    assert "slow" not in undone
    go_on.set()
    for _ in jobs:
        assert all_undone.acquire(timeout=HANG_TIMEOUT)
    assert sorted(map(str, undone)) == ["at once", "no", "no", "slow"]


def test_ctrl_c_is_noticed_even_if_it_does_not_interrupt_the_wait() -> None:
    """A signal that arrives just before the caller starts to wait is recorded, but does not interrupt the wait."""
    go_on, ended = threading.Event(), threading.Event()

    def slow(ask: YesNoPrompt | None) -> None:
        time.sleep(0.3)  # by then the caller is waiting
        signal.pthread_kill(threading.get_ident(), signal.SIGINT)
        go_on.wait(HANG_TIMEOUT)
        ended.set()

    with pytest.raises(KeyboardInterrupt):
        log_in({"a": slow}, undo=lambda result: None)
    assert not ended.is_set()
    go_on.set()
