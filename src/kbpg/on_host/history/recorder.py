"""Record one node: sample it every second, and store each minute."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

import psycopg

from kbpg.common.units import MINUTE
from kbpg.on_host.history.minute import Minute, Reading, SlowCall, sum_counters
from kbpg.on_host.history.model import Statement
from kbpg.on_host.history.settings import RecorderStatus
from kbpg.on_host.history.shape import NAMING_COMMAND
from kbpg.on_host.history.source import Sample, Source
from kbpg.on_host.history.store import Store
from kbpg.on_host.history.variants import as_shape
from kbpg.on_host.protocol import AgentError, describe_error

SAMPLE_INTERVAL = 1.0
MAX_SAMPLE_DISTANCE = 30
"""Seconds. More time between two samples is a gap: the node or the collector hung, or the clock was set."""
MAX_RETRY_INTERVAL = 30.0
"""Seconds between connection attempts that PostgreSQL rejects, and logs."""
TEXTS_PER_QUERY = 500
"""This many of the longest texts fit into the store's `HEADROOM`."""
MERGE_BUDGET = 500_000
"""Characters of savepoint and cursor commands per minute. Sampling pauses while they are parsed."""

log = logging.getLogger(__name__)


class Recording:
    """An unbroken series of samples over one connection.

    Counters are compared only within it, so a restart, a crash or a restore cannot produce a false difference.
    """

    def __init__(self, node: str, source: Source, store: Store, start: int) -> None:
        self.problem: str | None = None
        self.verified_at: float | None = None
        self._source = source
        self._store = store
        self._sampled_at = start
        self._was_primary = False
        self._minute = Minute(node, start - start % MINUTE)
        self._entries: Reading | None = None
        self._running: dict[str, SlowCall] = {}
        self._stored_as: dict[Statement, Statement] = {}
        self._read_usage()
        with self._noting_problem():
            store.make_space()

    def add(self, sample: Sample) -> None:
        """Raises `AgentError` if the sample does not continue the series."""
        distance = sample.at - self._sampled_at
        if not 0 <= distance <= MAX_SAMPLE_DISTANCE:
            self._entries = None  # their increase belongs to the gap
            raise AgentError(f"the node's clock moved by {distance} s between two samples")
        if sample.is_primary and not self._was_primary:
            self._minute.became_primary_at = sample.at
        self._was_primary = sample.is_primary
        finished = self._running.keys() - sample.slow_calls.keys()
        self._minute.finished_calls += [self._running[execution] for execution in finished]
        self._running = sample.slow_calls
        if sample.at >= self._minute.end:
            self._count_until(self._minute.end, sample)
            minute = self._minute
            has_baseline = self._entries is not None
            self.store_minute()
            if has_baseline and self.problem is None:
                self._verify(minute)
        self._count_until(sample.at, sample)

    def store_minute(self) -> None:
        """If the connection is lost, this still stores the samples."""
        self.problem = None
        self._read_usage()
        minute = self._minute
        self._minute = Minute(minute.node, minute.end)
        if not minute.recorded_seconds:
            return
        with self._noting_problem():
            without_text = self._store.add(minute)
            for start in range(0, len(without_text), TEXTS_PER_QUERY):
                texts = list(self._source.read_texts(without_text[start : start + TEXTS_PER_QUERY]))
                self._store.set_texts(texts)

    def _verify(self, minute: Minute) -> None:
        """The collector's own samples are the marker: they take the same way as an application's statements."""
        with self._noting_problem():
            if not self._source.sees_own_statement():
                raise AgentError("statements are not visible: check track_activities and compute_query_id")
            if not self._store.has_calls(minute, self._source.role):
                raise AgentError("statements are not counted: check pg_stat_statements.track")
            self.verified_at = time.monotonic()

    def _count_until(self, at: int, sample: Sample) -> None:
        self._minute.add_sample(sample.groups, at - self._sampled_at)
        self._sampled_at = at

    def _read_usage(self) -> None:
        before = self._entries
        self._entries = None
        with self._noting_problem():
            self._entries = self._source.read_entries()
            if before is not None:
                self._minute.set_usage(before, self._entries)
                self._merge_generated_names(self._entries)

    def _merge_generated_names(self, reading: Reading) -> None:
        """Stored singly, savepoints and cursors would reach the store's limit of statements within minutes."""
        usage = self._minute.usage
        stored_as = {key: value for key, value in self._stored_as.items() if key in reading.entries}
        if unknown := usage.keys() - stored_as.keys():
            stored_as |= {statement: statement for statement in unknown}
            budget = MERGE_BUDGET
            for statement in self._source.read_texts(unknown, NAMING_COMMAND):
                stored_as[statement.key] = as_shape(statement)
                budget -= len(statement.text or "")
                if budget < 0:
                    break
        self._stored_as = stored_as
        self._minute.usage = sum_counters((stored_as[key], counters) for key, counters in usage.items())

    @contextmanager
    def _noting_problem(self) -> Iterator[None]:
        try:
            yield
        except (psycopg.Error, AgentError) as error:
            self.problem = describe_error(error, (psycopg.Error,))


class Recorder(threading.Thread):
    """Each node has its own thread, so that a hung one does not delay the other."""

    def __init__(
        self, node: str, connect: Callable[[], Source], store: Store, stopping: threading.Event
    ) -> None:
        super().__init__(daemon=True)
        self.node = node
        self._connect = connect
        self._store = store
        self._stopping = stopping
        self._has_sampled = False
        self._problem: str | None = "not connected yet"
        self._healthy_at = time.monotonic()
        self._rejections = 0
        self._failing_since: float | None = None
        self._verified_at: float | None = None

    @property
    def status(self) -> RecorderStatus:
        seconds = time.monotonic() - self._healthy_at
        if self._problem is None and seconds <= MAX_SAMPLE_DISTANCE:
            return RecorderStatus(self._has_sampled, verified_seconds=_seconds_since(self._verified_at))
        problem = self._problem or "the node or the collector's disk is unresponsive"
        return RecorderStatus(self._has_sampled, problem, seconds, _seconds_since(self._failing_since) or 0.0)

    def run(self) -> None:
        while not self._stopping.is_set():
            try:
                with closing(self._connect()) as source:
                    self._record(source)
            except Exception as error:  # noqa: BLE001 (it is reported, and recording starts again)
                self._report(describe_error(error, (psycopg.Error,)), node_is_up=_shows_node_is_up(error))
                self._rejections = 0 if _is_unreachable(error) else self._rejections + 1
            self._stopping.wait(min(SAMPLE_INTERVAL * (1 + self._rejections), MAX_RETRY_INTERVAL))

    def _record(self, source: Source) -> None:
        recording = Recording(self.node, source, self._store, source.sample().at)
        self._has_sampled = True
        try:
            while not self._stopping.is_set():
                recording.add(source.sample())
                self._rejections = 0
                self._verified_at = recording.verified_at or self._verified_at
                self._report(recording.problem, node_is_up=True)
                self._stopping.wait(SAMPLE_INTERVAL)
        finally:
            recording.store_minute()

    def _report(self, problem: str | None, *, node_is_up: bool) -> None:
        if problem != self._problem:
            log.log(logging.WARNING if problem else logging.INFO, "%s: %s", self.node, problem or "recording")
        self._problem = problem
        if problem is None or not node_is_up:
            self._failing_since = None
        elif self._failing_since is None:
            self._failing_since = time.monotonic()
        if problem is None:
            self._healthy_at = time.monotonic()


def _seconds_since(start: float | None) -> float | None:
    return None if start is None else time.monotonic() - start


def _shows_node_is_up(error: Exception) -> bool:
    """libpq has no SQLSTATE for a rejected login."""
    if not isinstance(error, psycopg.OperationalError):
        return True
    return "FATAL:" in str(error) and "the database system is" not in str(error)


def _is_unreachable(error: Exception) -> bool:
    """Such an attempt leaves nothing in PostgreSQL's log, so it may be repeated soon."""
    causes = ("Connection refused", "No route to host", "timeout expired")
    return any(cause in str(error) for cause in causes)
