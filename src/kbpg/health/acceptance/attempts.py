"""Turn the errors and timeouts of a check's attempts into reasons for the user."""

from collections.abc import Callable, Iterable

import psycopg

from kbpg.common.errors import HostError
from kbpg.common.parallel import join_tasks, run_in_background
from kbpg.engine.transport import sql

ATTEMPT_TIMEOUT = 15.0
"""Seconds for one attempt. A working server responds in milliseconds, but a new login may wait out a 5 s timeout."""


class AttemptFailed(Exception):
    """An attempt failed; the message is shown to the user."""


def attempt_each[K, T](
    keys: Iterable[K], work: Callable[[K], T], *, deadline: float = ATTEMPT_TIMEOUT
) -> tuple[dict[K, T], dict[K, str]]:
    """Run `work` for every key in parallel; return the results, and the reason for each failure.

    An attempt that exceeds `deadline` seconds keeps running in its thread until its connection closes. Host and
    database errors become reasons; any other exception is raised.
    """
    attempts = {key: run_in_background(work, key) for key in keys}
    join_tasks(attempts.values(), deadline)
    results: dict[K, T] = {}
    reasons: dict[K, str] = {}
    for key, attempt in attempts.items():
        if not attempt.done():
            reasons[key] = f"no response within {deadline:g} s"
        elif error := attempt.exception():
            reasons[key] = describe_failure(error)
        else:
            results[key] = attempt.result()
    return results, reasons


def describe_failure(error: BaseException) -> str:
    if isinstance(error, HostError):
        return error.reason
    if isinstance(error, AttemptFailed):
        return str(error)
    if isinstance(error, psycopg.Error | OSError):
        return sql.short_error_message(error)
    raise error
