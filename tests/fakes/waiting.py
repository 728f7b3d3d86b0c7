"""Waiting for real threads and processes without depending on the speed of the machine."""

import time
from collections.abc import Callable

import pytest

HANG_TIMEOUT = 60
"""Seconds after which a wait counts as a hang. It only stops a broken test: a passing one never reaches it."""


def until(condition: Callable[[], object], what: str = "the condition") -> None:
    """Poll until `condition` is true."""
    __tracebackhide__ = True
    deadline = time.monotonic() + HANG_TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            pytest.fail(f"timed out waiting for {what}")
        time.sleep(0.01)
