"""Clients that write directly to every db host, so that no proxy can hide a second primary."""

import itertools
import threading
import time
from contextlib import contextmanager, suppress
from typing import NamedTuple

import psycopg
from tests.lab.harness import DB

INSERT = "insert into direct_rows values (%s) returning left(pg_walfile_name(pg_current_wal_lsn()), 8)"


class Write(NamedTuple):
    row: int
    timeline: str
    node: str
    started: float
    ended: float


@contextmanager
def writing_directly(cluster, nodes=DB, *, synchronous=True):
    """Yield a function that waits for more writes. At the end, require one primary at a time, and every row.

    Commits that are not `synchronous` may be lost. They reveal a primary that no replica follows.
    """
    options = {} if synchronous else {"options": "-c synchronous_commit=local"}
    writes, rows, stop = [], itertools.count(), threading.Event()
    cluster.one(
        cluster.proxies[0],
        5432,
        "select 1; drop table if exists direct_rows; create table direct_rows (n int)",
    )

    def write(node):
        while not stop.wait(0.3):
            with suppress(psycopg.OperationalError), cluster.connect(node, 5432, **options) as connection:
                while not stop.wait(0.1):
                    with suppress(psycopg.errors.ReadOnlySqlTransaction, psycopg.errors.UndefinedTable):
                        row, started = next(rows), time.monotonic()
                        (timeline,) = connection.execute(INSERT, (row,)).fetchone()
                        writes.append(Write(row, timeline, node, started, time.monotonic()))

    def await_writes():
        count = len(writes) + 5
        cluster.until(lambda: len(writes) >= count, 60, "more acknowledged writes")

    threads = [threading.Thread(target=write, args=(node,), daemon=True) for node in nodes]
    for thread in threads:
        thread.start()
    try:
        await_writes()
        yield await_writes
        await_writes()
    finally:
        stop.set()
        for thread in threads:
            thread.join(10)
        assert_one_primary_at_a_time(writes)
    if synchronous:
        stored = cluster.one(writes[-1].node, 5432, "select array_agg(n) from direct_rows")
        assert {each.row for each in writes} - set(stored) == set(), "acknowledged rows are lost"


def assert_one_primary_at_a_time(writes):
    primaries = {}
    for each in writes:
        primaries.setdefault((each.timeline, each.node), []).append(each)
    for old, new in itertools.pairwise(sorted(primaries)):
        assert old[0] != new[0], f"two primaries on one timeline: {old}, {new}"
        assert primaries[old][-1].started < primaries[new][0].ended, f"two primaries at once: {old}, {new}"
