"""Concurrent attempts: their results, their errors, and the timeout for one that hangs."""

import threading

import pytest
from tests.fakes.clock import Clock
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.common.errors import Unreachable
from kbpg.health.acceptance.attempts import AttemptFailed, attempt_each


def test_results_and_reasons_by_key() -> None:
    def work(key: str) -> int:
        if key == "host":
            raise Unreachable("db-1", "no answer")
        if key == "nothing":
            raise AttemptFailed("not there")
        if key == "refused":
            raise ConnectionRefusedError("nothing answers on db-1:5432")
        return len(key)

    found, reasons = attempt_each(("four", "host", "nothing", "refused"), work)
    assert found == {"four": 4}
    assert reasons == {
        "host": "no answer",
        "nothing": "not there",
        "refused": "nothing answers on db-1:5432",
    }


def test_attempts_run_concurrently() -> None:
    together = threading.Barrier(3, timeout=HANG_TIMEOUT)
    found, reasons = attempt_each(range(3), lambda _: together.wait())
    assert reasons == {}
    assert sorted(found.values()) == [0, 1, 2]


def test_hanging_attempt_times_out(clock: Clock) -> None:
    found, reasons = attempt_each(("quick", "hangs"), lambda k: k == "quick" or clock.block(), deadline=0.3)
    assert clock.now == 0.3
    assert found == {"quick": True}
    assert reasons == {"hangs": "no response within 0.3 s"}


def test_programming_error_is_raised() -> None:
    with pytest.raises(ZeroDivisionError):
        attempt_each((0,), lambda key: 1 // key)
