"""Polling at an interval until a deadline."""

from __future__ import annotations

import time

import pytest

from kbpg.local import poll


class Clock:
    """Time that passes only during a sleep."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 100.0
        monkeypatch.setattr(time, "monotonic", lambda: self.now)
        monkeypatch.setattr(time, "sleep", self.sleep)

    def sleep(self, seconds: float) -> None:
        self.now += seconds


def test_last_poll_is_after_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Clock(monkeypatch)
    assert [clock.now for _ in poll(1.0, 0.4)] == pytest.approx([100.0, 100.4, 100.8, 101.2])


@pytest.mark.parametrize("seconds", [0.0, -1.0])
def test_zero_or_negative_timeout_polls_once(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    clock = Clock(monkeypatch)
    assert [clock.now for _ in poll(seconds, 0.4)] == [100.0]


def test_callback_can_decide_when_polling_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Clock(monkeypatch)
    looks = [clock.now for _ in poll(0.0, 1.0, over=lambda: clock.now >= 102.0)]
    assert looks == [100.0, 101.0, 102.0]


def test_ctrl_c_during_a_sleep_stops_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(_: float) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(time, "sleep", interrupted)
    looks: list[None] = []
    with pytest.raises(KeyboardInterrupt):
        looks.extend(poll(60.0, 1.0))
    assert looks == [None]
