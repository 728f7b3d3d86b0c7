"""Simulated time, so that timeouts cost nothing and never expire because the machine is busy."""

import math
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from kbpg.common.parallel import Task, run_in_background


class Clock:
    """Replaces `time.monotonic`, `time.sleep` and `Thread.join` for callers in the `kbpg` package.

    Work takes no time. Time passes only when kbpg sleeps, or joins a thread that is in `block`. Tests and libraries
    keep the real functions. A sleep does not wait for running threads, so it does not suit code that polls them.
    """

    def __init__(self) -> None:
        self.now = 0.0
        self._timers: list[tuple[float, Callable[[], object]]] = []
        self._blocked: dict[threading.Thread, threading.Event] = {}
        self._parents: dict[threading.Thread, threading.Thread] = {}
        self._advancing = threading.RLock()

    def after(self, seconds: float, action: Callable[[], object]) -> None:
        """Call `action` when that much time has passed."""
        self._timers.append((self.now + seconds, action))

    def sleep(self, seconds: float) -> None:
        """Advance the time, running the timers that become due in order."""
        with self._advancing:
            end = self.now + seconds
            while self._run_next_timer(end):
                pass
            self.now = end

    def block(self, seconds: float = math.inf) -> None:
        """Block the calling background thread for that long, by default until the test is over."""
        thread, woken = threading.current_thread(), threading.Event()
        assert thread is not threading.main_thread(), "nobody would advance the time"

        def wake() -> None:
            self._blocked.pop(thread).set()
            finishing = thread
            while finishing in self._parents and finishing is not threading.current_thread():
                self.settle(finishing)
                finishing = self._parents[finishing]  # it may have waited for this worker

        self.after(seconds, wake)
        self._blocked[thread] = woken
        woken.wait()

    def run_in_background(self, *work: Any, **options: Any) -> Task[Any]:
        """Like kbpg's function, but no time passes until the work has finished or is in `block`."""
        task = run_in_background(*work, **options)
        self.settle(task.thread)
        return task

    def settle(self, thread: threading.Thread) -> None:
        """Wait until a thread has finished, or until it or one of its workers is in `block`."""
        while thread.is_alive() and not self._is_blocked(thread):
            thread.join(0.001)

    def join(self, thread: threading.Thread, timeout: float | None = None) -> None:
        """Wait for a thread; only the time that it spends in `block` counts towards `timeout`."""
        self.settle(thread)
        if thread.is_alive():
            assert timeout is not None, "a blocked thread is joined without a timeout"
            self._settle_batch_of(thread)
            end = self.now + timeout
            while thread.is_alive() and self._run_next_timer(end):
                self.settle(thread)
            if thread.is_alive():
                self.now = end

    def release(self) -> None:
        """Let all blocked threads continue."""
        for woken in list(self._blocked.values()):
            woken.set()

    def _settle_batch_of(self, thread: threading.Thread) -> None:
        """A thread that was started together with this one must not begin its work at a later time."""
        if threading.current_thread() is threading.main_thread():
            for other in list(self._parents):
                if other.name == thread.name and self._parents[other] is self._parents[thread]:
                    self.settle(other)

    def _is_blocked(self, thread: threading.Thread) -> bool:
        blocked = set(self._blocked)
        while blocked and thread not in blocked:
            blocked = {self._parents[each] for each in blocked if each in self._parents}
        return bool(blocked)

    def _run_next_timer(self, end: float) -> bool:
        timer = min(self._timers, key=lambda each: each[0], default=None)
        if timer is None or timer[0] > end:
            return False
        self._timers.remove(timer)
        self.now, action = timer
        action()
        return True


def for_kbpg(simulated: Callable[..., Any], real: Callable[..., Any]) -> Callable[..., Any]:
    """Return a replacement for `real` that calls `simulated` only from kbpg's code, in this test's threads."""
    leftovers = set(threading.enumerate()) - {threading.current_thread()}  # from earlier tests

    def dispatch(*args: Any, **kwargs: Any) -> Any:
        caller = sys._getframe(1).f_globals.get("__name__", "")
        under_test = caller.startswith("kbpg.") and threading.current_thread() not in leftovers
        return (simulated if under_test else real)(*args, **kwargs)

    return dispatch


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Iterator[Clock]:
    """Run kbpg in simulated time, starting at 0."""
    simulated, real_start = Clock(), threading.Thread.start

    def start(thread: threading.Thread) -> None:
        simulated._parents[thread] = threading.current_thread()
        real_start(thread)

    monkeypatch.setattr(threading.Thread, "start", start)
    monkeypatch.setattr(time, "monotonic", for_kbpg(lambda: simulated.now, time.monotonic))
    monkeypatch.setattr(time, "sleep", for_kbpg(simulated.sleep, time.sleep))
    monkeypatch.setattr(threading.Thread, "join", for_kbpg(simulated.join, threading.Thread.join))
    yield simulated
    simulated.release()
