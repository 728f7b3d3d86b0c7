"""Measure the size of one host's query history at full retention, and the time to read it.

    script/bench history_size [--statements 5000]

Every statement runs in every minute on both nodes that the host records, and 200 of them are seen waiting.
Time whose minutes would have expired is added ten minutes or an hour at once, with correspondingly larger counters.
This needs no lab, and 1 GB in the temporary directory.
"""

import argparse
import json
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any, cast

from kbpg.capabilities.history.reader import History
from kbpg.common.units import DAY, HOUR, MB, MINUTE
from kbpg.inventory.query_history import QueryHistory
from kbpg.on_host.codec import to_json
from kbpg.on_host.history.commands import build_handlers
from kbpg.on_host.history.messages import ListContents, StatementFilter
from kbpg.on_host.history.minute import Counters, Minute, Wait
from kbpg.on_host.history.model import Statement, TimeRange
from kbpg.on_host.history.retention import MAX_AGE
from kbpg.on_host.history.store import Store
from kbpg.on_host.protocol import Reply, Request

NODES = ["db-1", "db-2"]
END = 20_000 * DAY + 12 * HOUR
TEXT = "x" * 500
WAITING = 200


class LocalCollector:
    """Answers in this process, with the same conversions to and from JSON."""

    def __init__(self, path: Path) -> None:
        self._handlers = build_handlers(path)

    def call(self, request: Request[Reply]) -> Reply:
        reply = self._handlers[request.command].function(request)
        return request.parse_reply(json.loads(json.dumps(to_json(reply))))


def random_counters(random: Random, seconds: int) -> Counters:
    """From 1 to 1,000 calls per minute, of 0.1 to 100 ms each."""
    calls = int(10 ** random.uniform(0, 3)) * seconds // MINUTE
    return Counters(calls, calls * int(10 ** random.uniform(2, 5)), 10 * calls, 100 * calls, calls, 0)


def generate_minutes(count: int, keep: int) -> Iterator[Minute]:
    random = Random(1)  # noqa: S311
    statements = [Statement("app", "shop", random.getrandbits(63), None) for _ in range(count)]
    start = END - keep
    for length, end in (
        (HOUR, END - MAX_AGE[10 * MINUTE]),
        (10 * MINUTE, END - MAX_AGE[MINUTE]),
        (MINUTE, END),
    ):
        usage = {statement: random_counters(random, length) for statement in statements}
        waits = Counter({Wait(statement, "IO", "DataFileRead"): length for statement in statements[:WAITING]})
        for at in range(start, end, length):
            yield from (Minute(node, at, length, usage, waits) for node in NODES)
        start = end


def report_reads(collector: LocalCollector, seconds: int) -> None:
    time_range = TimeRange(END - seconds + MINUTE, END - MINUTE)
    times = [time.process_time()]
    history = History(NODES, {NODES[0]: cast("Any", collector)})
    totals = history.statements(time_range)
    times.append(time.process_time())
    history.load(time_range)
    times.append(time.process_time())
    history.series(time_range, StatementFilter(totals[0].statement.queryid))
    times.append(time.process_time())
    statements, load, series = (after - before for before, after in pairwise(times))
    print(
        f"{seconds // HOUR} h, CPU s: {len(totals)} totals {statements:.2f}, load {load:.2f}, series {series:.2f}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--statements", type=int, default=5000)
    options = parser.parse_args()
    limits = QueryHistory()
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "history.db")
        store = Store(path, limits.keep, limits.max_size)
        largest = 0
        for minute in generate_minutes(options.statements, limits.keep):
            if without_text := store.add(minute):
                store.set_texts(replace(statement, text=TEXT) for statement in without_text)
            largest = max(largest, sum(file.stat().st_size for file in path.parent.iterdir()))
        print(f"at most {largest / MB:.0f} MB, written in {time.process_time():.0f} CPU seconds")
        collector = LocalCollector(path)
        lengths = Counter(period.length for period in collector.call(ListContents()).periods)
        print(f"periods by length: {dict(lengths)}")
        for seconds in (HOUR, DAY, limits.keep):
            report_reads(collector, seconds)
        store.close()


if __name__ == "__main__":
    main()
