"""Attempts side by side: results, reasons, and the one that hangs is left behind."""

from __future__ import annotations

import threading

import pytest
from tests.worlds.clock import Clock
from tests.worlds.waiting import HANG_TIMEOUT

from kbpg.errors import Unreachable
from kbpg.health.acceptance.attempts import AttemptFailed, run_concurrently


def test_results_and_reasons_by_key() -> None:
    def work(key: str) -> int:
        if key == "host":
            raise Unreachable("db-1", "no answer")
        if key == "nothing":
            raise AttemptFailed("not there")
        if key == "refused":
            raise ConnectionRefusedError("nothing answers on db-1:5432")
        return len(key)

    found, reasons = run_concurrently(("four", "host", "nothing", "refused"), work)
    assert found == {"four": 4}
    assert reasons == {
        "host": "no answer",
        "nothing": "not there",
        "refused": "nothing answers on db-1:5432",
    }


def test_all_at_the_same_time() -> None:
    together = threading.Barrier(3, timeout=HANG_TIMEOUT)
    found, reasons = run_concurrently(range(3), lambda _: together.wait())
    assert reasons == {}
    assert sorted(found.values()) == [0, 1, 2]


def test_one_that_hangs_is_left_behind(clock: Clock) -> None:
    found, reasons = run_concurrently(
        ("quick", "hangs"), lambda k: k == "quick" or clock.block(), deadline=0.3
    )
    assert clock.now == 0.3
    assert found == {"quick": True}
    assert reasons == {"hangs": "no answer within 0.3 s"}


def test_a_mistake_of_ones_own_is_not_a_reason() -> None:
    with pytest.raises(ZeroDivisionError):
        run_concurrently((0,), lambda key: 1 // key)
