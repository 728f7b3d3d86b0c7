"""The disk space that restore tests and backups need, and how it has grown."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from kbpg.common.units import DAY
from kbpg.on_host.backup.catalog import SeenBackup

WEEK_DAYS = 7
KEPT_CYCLES = 5
DATA_DISK = 0
"""Stands for the data disk among the repositories' numbers."""
HEADROOM = 1.5
"""Free space that a repository needs, in full backups: the extra half is for WAL and growth."""
MIN_FREE = 32 << 20
"""Two uncompressed WAL segments."""


@dataclass(frozen=True)
class SpaceSample:
    """Bytes. `needed` must fit into `free`, which is None for a disk on another host."""

    used: int
    needed: int
    free: int | None

    @property
    def demand(self) -> int:
        """Unlike the free space, this does not depend on the size of the file system."""
        return self.used + self.needed


@dataclass(frozen=True)
class SpaceRecord:
    """The latest sample of a disk, taken at the Unix `time`, and the lowest demand of each day up to today.

    Days are counted in `seconds` of the monotonic clock. They are comparable while `basis` stays the same.
    """

    disk: int
    time: int
    sample: SpaceSample
    basis: str | None
    seconds: int
    daily_demand: Sequence[int]


def space_for_full_backup(backups: Sequence[SeenBackup]) -> int:
    """Estimate it from the newest database size, at the last full backup's compression."""
    full = [each for each in backups if each.kind == "full" and each.size]
    stored = backups[-1].size * full[-1].stored // full[-1].size if full else 0
    return max(int(stored * HEADROOM), MIN_FREE)


def backup_cycle_days(full_every: int) -> int:
    """Return the days in which a repository fills and expires at least once, in whole weeks."""
    return math.ceil(full_every / (WEEK_DAYS * DAY)) * WEEK_DAYS


def daily_growth(days: Sequence[int], cycle: int) -> int | None:
    """Return the median growth in bytes per day, comparing each day with the same day of the previous `cycle`.

    A single jump, such as an import or a new file system, distorts one cycle of comparisons. The result is None
    until the others outnumber them.
    """
    rises = [later - earlier for earlier, later in zip(days, days[cycle:], strict=False)]
    recent = sorted(rises[-3 * cycle :])
    if len(recent) <= 2 * cycle:
        return None
    return max(recent[(len(recent) - 1) // 2], 0) // cycle
