"""Show the progress of a backup or restore, which the agent reports as a phase and a percentage."""

import time
from collections.abc import Callable

from kbpg.common.meter import estimate_seconds, format_estimate

LOG_INTERVAL = 30.0


class JobProgress:
    """Passes every update to `show`, such as a spinner, and one in `LOG_INTERVAL` to `log`."""

    def __init__(self, log: Callable[[str], None], show: Callable[[str], None] = lambda text: None) -> None:
        self._log = log
        self._show = show
        self._logged_at = time.monotonic()
        self._phase: str | None = None
        self._first_at = 0.0
        self._first_percent = 0.0
        self._percent = 0.0

    def update(self, phase: str, percent: float) -> None:
        now = time.monotonic()
        if phase != self._phase or percent < self._percent:  # each repository starts at 0 %
            self._phase = phase
            self._first_at = now
            self._first_percent = percent
        self._percent = percent
        text = f"{phase}, {percent:.0f} %"
        done = percent - self._first_percent
        seconds = estimate_seconds(done=done, elapsed=now - self._first_at, remaining=100 - percent)
        if seconds is not None:
            text += f", about {format_estimate(seconds)} remaining"
        self._show(text)
        if now - self._logged_at >= LOG_INTERVAL:
            self._logged_at = now
            self._log(text)
