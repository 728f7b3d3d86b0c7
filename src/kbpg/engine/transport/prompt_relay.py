"""Relay the prompts of parallel logins to the main thread, which alone receives Ctrl-C."""

import math
import threading
import time
from collections.abc import Callable, Collection
from concurrent.futures import CancelledError, Future
from queue import Empty, SimpleQueue
from typing import Any

from kbpg.common.prompts import Prompter, YesNoPrompt

_INTERRUPT_CHECK_INTERVAL = 0.2
"""Seconds between the calling thread's checks for Ctrl-C. A signal wakes a waiting thread, but not one that is about
to wait: while it yields the GIL to the threads it just started, the signal is recorded without waking it."""


class PromptRelay:
    def __init__(self) -> None:
        self._turns: SimpleQueue[Callable[[], object] | None] = SimpleQueue()
        self._open: list[Future[Any]] = []
        self._given_up = threading.Event()

    def prompt_until_done(self, tasks: Collection[Future[Any]], timeout: float = math.inf) -> bool:
        """Show the tasks' prompts in the calling thread, one at a time. Return whether all tasks are done.

        Return early after `timeout` seconds without a prompt.
        """
        for task in tasks:
            task.add_done_callback(lambda _: self._turns.put(None))  # wakes the loop
        ends = time.monotonic() + timeout
        while not all(task.done() for task in tasks):
            try:
                turn = self._turns.get(timeout=_INTERRUPT_CHECK_INTERVAL)
            except Empty:
                turn = None
            if turn:
                turn()
                ends = time.monotonic() + timeout
            elif time.monotonic() >= ends:
                return False
        return True

    def wrap_prompt(self, ask: YesNoPrompt) -> YesNoPrompt:
        """Return a version of `ask` that can be called from any thread."""
        if isinstance(ask, Prompter):
            return Prompter(
                lambda question: bool(self._relay_prompt(ask.yes, question)),
                lambda question: self._relay_prompt(ask.secret, question),
            )
        return lambda question: bool(self._relay_prompt(ask, question))

    def _relay_prompt[T](self, ask: Callable[[str], T], question: str) -> T | None:
        """Queue a prompt and return its answer, or None if it was cancelled."""
        answer: Future[T] = Future()
        self._open.append(answer)
        # Must follow the append: `cancel_all` sets the event first, so at least one side sees the other
        if self._given_up.is_set():
            return None
        self._turns.put(lambda: answer.set_result(ask(question)))
        try:
            return answer.result()
        except CancelledError:
            return None

    def cancel_all(self) -> None:
        """Answer all pending and future prompts with no."""
        self._given_up.set()
        for answer in self._open:
            answer.cancel()
