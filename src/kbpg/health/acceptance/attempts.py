"""Run attempts concurrently, abandoning those that exceed a deadline."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable
from typing import Generic, TypeVar

import psycopg

from kbpg.common.errors import HostError
from kbpg.engine.transport import sql

ATTEMPT_TIMEOUT = 15.0
"""Seconds for one attempt. A working server responds in milliseconds, but a new login may wait out a 5 s timeout."""

T = TypeVar("T")
K = TypeVar("K")


class AttemptFailed(Exception):
    """An attempt failed; the message is shown to the user."""


class _AttemptThread(threading.Thread, Generic[T]):
    def __init__(self, work: Callable[[], T]) -> None:
        super().__init__(daemon=True)
        self._work = work
        self.result: list[T] = []
        self.error: BaseException | None = None

    def run(self) -> None:
        try:
            self.result.append(self._work())
        except BaseException as error:  # noqa: BLE001 - handled or re-raised when the result is collected
            self.error = error


def run_concurrently(
    keys: Iterable[K], work: Callable[[K], T], *, deadline: float = ATTEMPT_TIMEOUT
) -> tuple[dict[K, T], dict[K, str]]:
    """Run `work` for every key in parallel; return the results, and the reason for each failure.

    An attempt that exceeds `deadline` seconds keeps running in its thread until its connection closes. Host and
    database errors become reasons; any other exception is raised.
    """
    attempts = {key: _AttemptThread(lambda key=key: work(key)) for key in keys}  # type: ignore[misc]
    for attempt in attempts.values():
        attempt.start()
    ends = time.monotonic() + deadline
    results: dict[K, T] = {}
    reasons: dict[K, str] = {}
    for key, attempt in attempts.items():
        attempt.join(max(0.0, ends - time.monotonic()))
        if attempt.result:
            results[key] = attempt.result[0]
        else:
            reasons[key] = (
                describe_failure(attempt.error) if attempt.error else f"no response within {deadline:g} s"
            )
    return results, reasons


def describe_failure(error: BaseException) -> str:
    if isinstance(error, HostError):
        return error.reason
    if isinstance(error, AttemptFailed):
        return str(error)
    if isinstance(error, psycopg.Error | OSError):
        return sql.short_error_message(error)
    raise error
