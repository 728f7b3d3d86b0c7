"""Decide which indexes no node has used for long enough."""

import math
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

import psycopg

from kbpg.capabilities.advice.health.model import Database, Note
from kbpg.capabilities.advice.health.observers import Observers
from kbpg.capabilities.advice.services.index_usage import NodeUsage, read_usage
from kbpg.capabilities.advice.services.indexes import Index
from kbpg.common.errors import HostError
from kbpg.common.meter import format_estimate
from kbpg.common.units import DAY
from kbpg.engine.transport.sql import is_timeout, short_error_message

MIN_SIZE = 100 * 1024
"""Bytes. The planner ignores the indexes of a tiny table, but will need them once it has grown."""
METHODS_THAT_COUNT_SCANS = ("btree", "hash", "gist", "spgist", "gin", "brin", "hnsw", "ivfflat")


class ClusterUsage:
    """The index scans of one database on all nodes. An unused index has had none for `period` seconds."""

    def __init__(self, database: Database, observers: Observers, period: float) -> None:
        self._database = database
        self._observers = observers
        self._period = period
        self._nodes: dict[str, NodeUsage] = {}
        self._unread = {**database.unread_nodes, **observers.unread}
        self._undecided: dict[str, list[Index]] = defaultdict(list)
        for node in (*database.nodes, *observers.other_nodes):
            if node not in self._unread:
                self._add_node(node)

    def last_scan(self, index: Index) -> float:
        """Return the seconds since the last recorded scan on any node."""
        return min((each.last_scan(index) for each in self._nodes.values()), default=math.inf)

    def select_unused(self, indexes: Sequence[Index]) -> list[Index]:
        idle = [
            each for each in indexes if _only_serves_queries(each) and self.last_scan(each) >= self._period
        ]
        if not idle:
            return []
        if doubt := self._doubt_about_nodes():
            self._undecided[doubt] = idle
            return []
        file_ages = self._read_file_ages(idle)
        unused = []
        for index in idle:
            if doubt := self._doubt_about_index(index, file_ages):
                self._undecided[doubt].append(index)
            else:
                unused.append(index)
        return unused

    def evidence(self, index: Index) -> Iterator[str]:
        for node, usage in self._nodes.items():
            last_scan = usage.last_scan(index)
            if math.isinf(last_scan):
                yield f"{node}: no scan in {format_period(usage.statistics_age)} of statistics"
            else:
                yield f"{node}: last scanned {format_period(last_scan)} ago"

    def notes(self) -> Iterator[Note]:
        for doubt, indexes in self._undecided.items():
            count = "1 index is" if len(indexes) == 1 else f"{len(indexes)} indexes are"
            yield Note(self._database.name, f"not known yet whether {count} unused: {doubt}")

    def _add_node(self, node: str) -> None:
        started = time.monotonic()
        try:
            self._nodes[node] = self._read_node(node)
        except (psycopg.Error, OSError, HostError) as error:
            self._unread[node] = short_error_message(error)
            if is_timeout(error, time.monotonic() - started):  # do not wait again in each further database
                self._observers.unread[node] = self._unread[node]

    def _read_node(self, node: str) -> NodeUsage:
        if node in self._database.nodes:
            return read_usage(self._database.nodes[node])
        with self._observers.other_nodes[node](self._database.name) as connection:
            return read_usage(connection)

    def _read_file_ages(self, indexes: Sequence[Index]) -> Mapping[str, int]:
        [(directory,)] = self._database.primary.execute("show data_directory")
        paths = [leaf.path for index in indexes for leaf in index.leaves if leaf.path]
        try:
            return self._observers.read_file_ages(directory, paths)
        except HostError:
            return {}

    def _doubt_about_nodes(self) -> str | None:
        if self._unread:
            return "; ".join(f"could not read {node} ({reason})" for node, reason in self._unread.items())
        node = min(self._nodes, key=lambda each: self._nodes[each].statistics_age)
        age = self._nodes[node].statistics_age
        if age < self._period:
            required = format_period(self._period)
            return f"the statistics on {node} cover {format_period(age)}, and --unused-for is {required}"
        return None

    def _doubt_about_index(self, index: Index, file_ages: Mapping[str, int]) -> str | None:
        for node, usage in self._nodes.items():
            if not usage.has(index):
                return f"not yet replicated to {node}"
        required_age = self._period + self._observers.longest_delay
        for leaf in index.leaves:
            if leaf.path is None or leaf.path not in file_ages:
                return "could not read the age of an index file on the primary"
            if file_ages[leaf.path] < required_age:
                return f"created, rebuilt or given a partition in the last {format_period(required_age)}"
        return None


def _only_serves_queries(index: Index) -> bool:
    """Return whether a lack of scans shows that the index is not needed."""
    if index.is_unique or index.is_required or any(each.serves_foreign_key for each in index.tree):
        return False
    return index.method in METHODS_THAT_COUNT_SCANS and any(each.size >= MIN_SIZE for each in index.leaves)


def format_period(seconds: float) -> str:
    return f"{seconds // DAY:.0f} days" if seconds >= 2 * DAY else format_estimate(seconds)
