"""The test sequence that the Python driver programs share.

Each program in this directory reads the output of `kbpg uri --format …` from standard input. It writes and reads a
row, runs a prepared statement twice and cancels a query. With `--seconds N` it then writes a row every 50 ms,
reconnecting and retrying until each row is written. With `--read` as the last argument it only reads, from a
read-only database. It prints `ready` before the first row, and finally one line of JSON: the number of rows, the
errors, the longest wait for a row in seconds, and whether the query was cancelled.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

READ = sys.argv[-1] == "--read"
SECONDS = float(sys.argv[2]) if sys.argv[1:2] == ["--seconds"] else 0
PAUSE = 0.05
SLEEP = "select pg_sleep(20)"
"""The query to cancel."""

Ask = Callable[..., Sequence[Any]]
"""Runs a statement with its parameters in its own transaction, and returns the first row, if any."""


def run(table: str, ask: Ask, cancel: Callable[[], bool]) -> None:
    """Run the whole sequence. `ask` must reconnect if its connection was lost."""
    write = "select %s::int" if READ else f"insert into {table} values (%s) returning n"  # noqa: S608
    if not READ:
        ask(f"create table if not exists {table} (n int)")
    cancelled, written, errors, longest = cancel(), 0, 0, 0.0
    print("ready", flush=True)
    end = time.monotonic() + SECONDS
    while written < 2 or time.monotonic() < end:
        started = time.monotonic()
        while True:
            try:
                assert ask(write, written)[0] == written
                break
            except Exception as error:  # noqa: BLE001 (each driver has its own)
                print(type(error).__name__, error, file=sys.stderr)
                errors += 1
                time.sleep(PAUSE)
        written += 1
        longest = max(longest, time.monotonic() - started)
        time.sleep(PAUSE)
    print(
        json.dumps(
            {"written": written, "errors": errors, "longest": round(longest, 3), "cancelled": cancelled}
        )
    )
