"""Record one node: sample it every second, and store each minute."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

import psycopg

from kbpg.agent.protocol import AgentError, describe_error
from kbpg.history.agent.minute import Entry, Minute, usage_between
from kbpg.history.agent.model import MINUTE, Statement
from kbpg.history.agent.settings import NodeStatus
from kbpg.history.agent.source import Sample, Source
from kbpg.history.agent.store import Store

SAMPLE_INTERVAL = 1.0
MAX_SAMPLE_DISTANCE = 30
"""Seconds. More time between two samples is a gap: the node or the collector hung, or the clock was set."""
MAX_RETRY_INTERVAL = 30.0
"""Seconds between connection attempts, each of which PostgreSQL logs."""
TEXTS_PER_QUERY = 1000

log = logging.getLogger(__name__)


class Recording:
    """An unbroken series of samples over one connection.

    Counters are compared only within it, so a restart, a crash or a restore cannot produce a false difference.
    """

    def __init__(self, node: str, source: Source, store: Store, start: int) -> None:
        self.problem: str | None = None
        self._source = source
        self._store = store
        self._sampled_at = start
        self._was_primary = False
        self._minute = Minute(node, start - start % MINUTE)
        self._entries: dict[Statement, Entry] | None = None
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
        if sample.at >= self._minute.end:
            self._count_until(self._minute.end, sample)
            self.store_minute()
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
                self._store.set_texts(self._source.read_texts(without_text[start : start + TEXTS_PER_QUERY]))

    def _count_until(self, at: int, sample: Sample) -> None:
        self._minute.add_sample(sample.groups, at - self._sampled_at)
        self._sampled_at = at

    def _read_usage(self) -> None:
        before = self._entries
        self._entries = None
        with self._noting_problem():
            self._entries = self._source.read_entries()
            if before is not None:
                self._minute.usage = usage_between(before, self._entries)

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
        self._status = NodeStatus(is_sampled=False, problem="not connected yet")
        self._reported_at = time.monotonic()

    @property
    def status(self) -> NodeStatus:
        if time.monotonic() - self._reported_at > 2 * MAX_RETRY_INTERVAL:
            return NodeStatus(is_sampled=False, problem="the node or the collector's disk is unresponsive")
        return self._status

    def run(self) -> None:
        retry_interval = SAMPLE_INTERVAL
        while not self._stopping.is_set():
            started = time.monotonic()
            try:
                with closing(self._connect()) as source:
                    self._record(source)
            except Exception as error:  # noqa: BLE001 (it is reported, and recording starts again)
                self._report(NodeStatus(is_sampled=False, problem=describe_error(error, (psycopg.Error,))))
            if time.monotonic() - started > MAX_RETRY_INTERVAL:
                retry_interval = SAMPLE_INTERVAL
            self._stopping.wait(retry_interval)
            retry_interval = min(1.5 * retry_interval, MAX_RETRY_INTERVAL)

    def _record(self, source: Source) -> None:
        recording = Recording(self.node, source, self._store, source.sample().at)
        try:
            while not self._stopping.is_set():
                recording.add(source.sample())
                self._report(NodeStatus(is_sampled=True, problem=recording.problem))
                self._stopping.wait(SAMPLE_INTERVAL)
        finally:
            recording.store_minute()

    def _report(self, status: NodeStatus) -> None:
        if status != self._status:
            level = logging.WARNING if status.problem else logging.INFO
            log.log(level, "%s: %s", self.node, status.problem or "recording")
        self._status = status
        self._reported_at = time.monotonic()
