"""Parallel work on the controller. No other module starts a thread.

Work is either awaited or may be abandoned:

- `parallel_map` and `awaited_pool` wait for all of it, even after an error, and so does the exit of the process. Use
  them for changes, which must finish before the hosts' locks are released.
- `run_in_background` and `call_later` delay neither the caller nor the exit. Use them where a host may hang.
"""

import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from types import FrameType
from typing import Any


def awaited_pool(workers: int) -> Executor:
    """Return an executor for a `with` block, for a caller that has work of its own to do meanwhile."""
    return ThreadPoolExecutor(max(1, workers))


def parallel_map[Item, T](
    work: Callable[[Item], T], items: Iterable[Item], *, limit: int | None = None
) -> list[T]:
    """Run `work` for all items, at most `limit` at a time, and return the results in order.

    Waits for all of them, then raises the exception of the first item that failed, if any. After Ctrl-C it waits
    only for those that have begun.
    """
    given = list(items)
    with awaited_pool(limit or len(given)) as pool:
        futures = [pool.submit(work, item) for item in given]
        try:
            wait(futures)
        finally:
            for future in futures:
                future.cancel()
    return [future.result() for future in futures]


class Task[T](Future[T]):
    """The future of work that has a thread of its own."""

    thread: threading.Thread


def run_in_background[T](work: Callable[..., T], *arguments: object, unattended: bool = False) -> Task[T]:
    """Start `work`. Nobody reads the result of `unattended` work, so its exception goes to `threading.excepthook`."""
    task: Task[T] = Task()

    def run() -> None:
        try:
            task.set_result(work(*arguments))
        except BaseException as error:
            task.set_exception(error)
            if unattended:
                raise

    task.thread = threading.Thread(target=run, name=getattr(work, "__qualname__", "task"), daemon=True)
    task.thread.start()
    return task


def join_tasks(tasks: Iterable[Task[Any]], timeout: float | None = None) -> None:
    """Wait for the tasks, up to `timeout` seconds in total. Their exceptions are not raised."""
    ends = None if timeout is None else time.monotonic() + timeout
    for task in tasks:
        task.thread.join(None if ends is None else max(0.0, ends - time.monotonic()))


def call_later(seconds: float, work: Callable[..., object], *arguments: object) -> threading.Timer:
    """Run `work` in the background after `seconds`, unless the timer is cancelled first."""
    timer = threading.Timer(seconds, work, arguments)
    timer.daemon = True
    timer.start()
    return timer


@contextmanager
def signal_handler(number: int, handler: Callable[[int, FrameType | None], object]) -> Iterator[None]:
    """Handle the signal during the block. This does nothing outside the main thread, which alone may set one."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(number, handler)
    try:
        yield
    finally:
        signal.signal(number, before)
