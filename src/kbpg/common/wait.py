"""Waiting for a condition. No other module sleeps in a loop. The agents on the hosts include this file."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import TypeVar

T = TypeVar("T")


@dataclass(frozen=True)
class Poll:
    """Attempts `interval` seconds apart: the first at once, the last ending after `seconds` have passed.

    `over` replaces the deadline if the end of the wait is not known in advance. `after_miss` is called after each
    attempt that did not end the wait, and raises if waiting has become pointless.

    Use `until` or `retry`, or iterate if the attempts share state.
    """

    seconds: float
    interval: float
    over: Callable[[], bool] | None = None
    after_miss: Callable[[], None] = lambda: None

    def __iter__(self) -> Iterator[None]:
        ends = time.monotonic() + self.seconds
        while True:
            yield
            self.after_miss()
            if self.over() if self.over else time.monotonic() >= ends:
                return
            time.sleep(self.interval)

    def until(self, check: Callable[[], T], *ignored: type[Exception]) -> T | None:
        """Return the first true result of `check`, or None on timeout. The `ignored` errors count as false."""
        for _ in self:
            with suppress(*ignored):
                if result := check():
                    return result
        return None

    def retry(self, action: Callable[[], T], *transient: type[Exception]) -> T:
        """Return the result of `action` once it raises no `transient` error. On timeout, raise the last one."""
        for _ in self:
            try:
                return action()
            except transient as error:
                last = error
        raise last


def periodically(period: Callable[[], float]) -> Iterator[None]:
    """Yield forever, every `period()` seconds, including the time that the caller takes."""
    while True:
        started = time.monotonic()
        yield
        time.sleep(max(0.0, started + period() - time.monotonic()))
