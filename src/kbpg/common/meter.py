"""Follow work whose duration depends on the size of the database. The agents on the hosts include this file."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

REPORT_INTERVAL = 5.0
RATE_WINDOW = 60.0
"""The time remaining is estimated from the progress in this many seconds."""


class StallTimer:
    """A timeout that starts again whenever the work advances. Pass `expired` to `Poll` as `over`."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._position: object = None
        self._advanced_at = time.monotonic()

    def observe(self, position: object) -> None:
        """Count any change of `position`, such as an LSN, as progress. None means that it could not be read."""
        if position is not None and position != self._position:
            self._position = position
            self._advanced_at = time.monotonic()

    def expired(self) -> bool:
        return time.monotonic() - self._advanced_at >= self.seconds


def estimate_seconds(*, done: float, elapsed: float, remaining: float) -> float | None:
    """Return the time for the remaining work at the rate so far; None without progress."""
    return elapsed * remaining / done if done > 0 else None


@dataclass(frozen=True)
class _Sample:
    taken_at: float
    remaining: int


class Meter:
    """Reports the bytes and the time remaining, every `REPORT_INTERVAL`. Quicker work prints nothing."""

    def __init__(self, activity: str, report: Callable[[str], None]) -> None:
        self._activity = activity
        self._report = report
        self._reported_at = time.monotonic()
        self._samples: deque[_Sample] = deque()

    def update(self, remaining: int) -> None:
        now = time.monotonic()
        remaining = max(remaining, 0)
        self._samples.append(_Sample(now, remaining))
        while len(self._samples) > 2 and now - self._samples[0].taken_at > RATE_WINDOW:
            self._samples.popleft()
        if now - self._reported_at < REPORT_INTERVAL:
            return
        self._reported_at = now
        seconds = self.seconds_remaining()
        estimate = "" if seconds is None else f", about {format_estimate(seconds)}"
        self._report(f"{self._activity}: {format_bytes(remaining)} remaining{estimate}")

    def seconds_remaining(self) -> float | None:
        """Return None unless the remainder is shrinking."""
        if not self._samples:
            return None
        first, last = self._samples[0], self._samples[-1]
        done = first.remaining - last.remaining
        return estimate_seconds(done=done, elapsed=last.taken_at - first.taken_at, remaining=last.remaining)


def format_bytes(count: int) -> str:
    """Return a size in a unit that needs at most four integer digits: 20.0 MB."""
    size = float(count)
    for unit in ("B", "kB", "MB", "GB"):
        if size < 1024:
            return f"{size:.0f} B" if unit == "B" else f"{size:.1f} {unit}"
        size /= 1024
    return f"{size:.1f} TB"


def format_estimate(seconds: float) -> str:
    if seconds < 120:
        return f"{max(seconds, 1):.0f} s"
    if seconds < 2 * 3600:
        return f"{seconds / 60:.0f} min"
    return f"{seconds / 3600:.1f} h"


def format_duration(seconds: float) -> str:
    """Format a measured time, from that of an index lookup to that of a forgotten transaction."""
    if seconds < 0.001:
        return f"{seconds * 1000:.3f} ms"
    if seconds < 1:
        return f"{seconds * 1000:.1f} ms"
    return f"{seconds:.1f} s" if seconds < 120 else format_estimate(seconds)
