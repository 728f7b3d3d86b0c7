"""When a node last scanned each index, and for how long it could have noticed a scan. Times are seconds ago."""

import math
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import psycopg

from kbpg.capabilities.advice.services.indexes import Index

# A database's stats_reset also shows the reset of a single index, but not that all statistics were lost in a crash,
# rewind, copy or restore. The archiver's does, whether or not it is in use.
_STATISTICS_AGE_QUERY = """
select case when current_setting('track_counts')::bool
            then extract(epoch from now() - greatest(d.stats_reset, a.stats_reset))::float8 else 0 end
  from pg_stat_database d, pg_stat_archiver a
 where d.datname = current_database()
"""
_LAST_SCANS_QUERY = """
select format('%I.%I', schemaname, indexrelname),
       coalesce(extract(epoch from now() - last_idx_scan)::float8, 'infinity')
  from pg_stat_user_indexes
"""


@dataclass(frozen=True)
class NodeUsage:
    """`last_scans` is infinite for an index without a recorded scan."""

    statistics_age: float
    last_scans: Mapping[str, float]

    def has(self, index: Index) -> bool:
        return all(leaf.name in self.last_scans for leaf in index.leaves)

    def last_scan(self, index: Index) -> float:
        return min((self.last_scans.get(leaf.name, math.inf) for leaf in index.leaves), default=math.inf)


def read_usage(connection: psycopg.Connection[Any]) -> NodeUsage:
    """The age is read last, so that a reset in between shows. Raises `psycopg.Error`."""
    last_scans = dict(connection.execute(_LAST_SCANS_QUERY).fetchall())
    [(statistics_age,)] = connection.execute(_STATISTICS_AGE_QUERY)
    return NodeUsage(statistics_age, last_scans)


@dataclass(frozen=True)
class FileAges:
    """The ages of files in the data directory, because PostgreSQL does not record when an index was created.

    A rebuilt index has a new file. Without birth times, the last write counts. Both only make it seem younger.
    `prefix` runs a command where PostgreSQL runs.
    """

    prefix: Sequence[str]
    directory: str
    paths: Sequence[str]
    key: str = "index-file-ages"

    @property
    def script(self) -> str:
        stat = 'cd "$1" && date +%s && xargs stat -c "%n %W %Y"'
        command = shlex.join([*self.prefix, "sh", "-c", stat, "kbpg", self.directory])
        return f"printf '%s\\n' {shlex.join(self.paths)} | {command}"

    def parse(self, stdout: str) -> dict[str, int]:
        """Leaves out the files that could not be read."""
        now, _, listing = stdout.partition("\n")
        if not now.isdigit():
            return {}
        ages = {}
        for line in listing.splitlines():
            path, created, modified = line.split()
            ages[path] = int(now) - (int(created) or int(modified))
        return ages
