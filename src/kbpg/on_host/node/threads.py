"""Keep a node's threads alive, and record their failures.

A failure is logged. A thread that keeps failing is reported with the node's status or, if it is essential, ends the
process.
"""

from __future__ import annotations

import logging
import math
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

RESTART_DELAY = 1.0
RECENT = 15.0
"""Seconds within which a second failure counts as a repetition; longer than the interval of any `repeat`."""

logger = logging.getLogger("kbpg")


class Failure(NamedTuple):
    error: str
    at: float
    previous_at: float


_failures: dict[str, Failure] = {}


def failing_threads() -> dict[str, str]:
    """Return the last error of each thread that has failed twice recently."""
    since = time.monotonic() - RECENT
    return {name: each.error for name, each in _failures.copy().items() if each.previous_at > since}


def _record(name: str, error: BaseException) -> None:
    """Only the log has the error's text, because anybody may read the node's status."""
    last = _failures.get(name, Failure("", -math.inf, -math.inf))
    failure = _failures[name] = Failure(type(error).__name__, time.monotonic(), last.at)
    if failure.error != last.error or failure.at - last.at > RECENT:
        logger.error("the thread %s failed", name, exc_info=error)


def _succeeds(name: str, work: Callable[[], object]) -> bool:
    try:
        work()
    except Exception as error:  # noqa: BLE001 (the thread must outlive any failure)
        _record(name, error)
        return False
    return True


def repeat(interval: float, check: Callable[[], None]) -> None:
    """Call `check` in a thread of its own, until the process exits."""

    def run() -> None:
        while True:
            _succeeds(check.__name__, check)
            time.sleep(interval)

    threading.Thread(target=run, name=check.__name__, daemon=True).start()


def run_essential(name: str, work: Callable[[], object]) -> None:
    """Call `work`, and once more if it fails. If it fails again, exit: Docker then restarts the container."""
    if _succeeds(name, work):
        return
    try:
        work()
    except Exception:  # noqa: BLE001 (whatever it is, this node must not seem to work)
        try:  # Patroni's log is written by another thread, which has no time for that
            sys.stderr.write(f"{traceback.format_exc()}FATAL: the thread {name} failed again: exiting\n")
            sys.stderr.flush()
        finally:
            os._exit(1)


def stop_if_watchdog_dies(watchdog: int, patroni: int) -> None:
    """Both are children of this process. Without the watchdog, a primary whose Patroni hangs would not be fenced."""

    def wait() -> None:
        if code := os.waitstatus_to_exitcode(os.waitpid(watchdog, 0)[1]):
            with suppress(ProcessLookupError):
                os.kill(patroni, signal.SIGTERM)
            logger.error("kbpg watchdog: exited with code %d: restarting Patroni", code)

    threading.Thread(target=wait, daemon=True).start()


def restart_thread(death: threading.ExceptHookArgs) -> None:
    """For `threading.excepthook`, which runs in the thread that is about to die.

    Each of Patroni's long-lived threads is a class whose `run` is a loop, so that is entered again. A thread with a
    plain target has one task, which is not repeated.
    """
    thread = threading.current_thread()
    if not isinstance(death.exc_value, Exception):  # SystemExit is a thread's own wish
        return
    name = type(thread).__name__
    _record(name, death.exc_value)
    if type(thread).run in (threading.Thread.run, threading.Timer.run):
        return
    time.sleep(RESTART_DELAY)
    while not _succeeds(name, thread.run):
        time.sleep(RESTART_DELAY)
