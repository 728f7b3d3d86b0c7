"""Polling at an interval until a deadline."""

import ast
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest

import kbpg
from kbpg.common.wait import Poll, periodically


def test_last_poll_is_after_the_deadline(clock) -> None:
    assert [clock.now for _ in Poll(1.0, 0.4)] == pytest.approx([0, 0.4, 0.8, 1.2])


@pytest.mark.parametrize("seconds", [0.0, -1.0])
def test_zero_or_negative_timeout_polls_once(clock, seconds: float) -> None:
    assert [clock.now for _ in Poll(seconds, 0.4)] == [0]


def test_callback_can_decide_when_polling_stops(clock) -> None:
    looks = [clock.now for _ in Poll(0.0, 1.0, over=lambda: clock.now >= 2)]
    assert looks == [0, 1, 2]


def test_ctrl_c_during_a_sleep_stops_polling(clock) -> None:
    clock.after(0.5, Mock(side_effect=KeyboardInterrupt))
    looks: list[None] = []
    with pytest.raises(KeyboardInterrupt):
        looks.extend(Poll(60.0, 1.0))
    assert looks == [None]


def test_until_returns_the_first_true_result_and_ignores_only_the_given_errors(clock) -> None:
    assert Poll(9, 1).until(Mock(side_effect=["", KeyError, "db-1"]), KeyError) == "db-1"
    assert clock.now == 2
    assert Poll(9, 1).until(lambda: "") is None
    with pytest.raises(IndexError):
        Poll(9, 1).until(Mock(side_effect=IndexError), KeyError)


def test_retry_accepts_any_result_and_raises_the_last_error_on_timeout(clock) -> None:
    assert Poll(9, 1).retry(Mock(side_effect=[KeyError, 0]), KeyError) == 0
    with pytest.raises(KeyError, match="last"):
        Poll(1, 1).retry(Mock(side_effect=[KeyError("first"), KeyError("last")]), KeyError)


@pytest.mark.parametrize("method", [Poll.until, Poll.retry])
def test_error_that_ends_the_wait_is_never_ignored(clock, method) -> None:
    with pytest.raises(KeyError, match="lost"):
        method(
            Poll(9, 1, after_miss=Mock(side_effect=KeyError("lost"))), Mock(side_effect=KeyError), KeyError
        )
    assert clock.now == 0


def test_period_includes_the_work(clock) -> None:
    starts = []
    for work, _ in zip((1, 7, 1), periodically(lambda: 5), strict=False):
        starts.append(clock.now)
        clock.sleep(work)
    assert starts == [0, 5, 12]


def test_a_thread_of_an_earlier_test_does_not_advance_the_simulated_clock(request) -> None:
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()  # starts the thread
        clock = request.getfixturevalue("clock")
        pool.submit(list, Poll(0.01, 0.01)).result()
    assert clock.now == 0


def test_no_other_module_sleeps_in_a_loop() -> None:
    source = Path(kbpg.__file__).parent
    sleepers = {
        str(path.relative_to(source))
        for path in source.rglob("*.py")
        if not path.is_relative_to(source / "templates")  # in a wheel; they cannot import kbpg
        if not path.is_relative_to(source / "on_host/node")  # it is shipped without wait.py
        if "sleep(" in (text := path.read_text(encoding="utf-8"))
        for loop in ast.walk(ast.parse(text))
        if isinstance(loop, ast.For | ast.While)
        for call in ast.walk(loop)
        if isinstance(call, ast.Call) and ast.unparse(call.func).rpartition(".")[2] == "sleep"
    }
    assert sleepers == {"common/wait.py"}
