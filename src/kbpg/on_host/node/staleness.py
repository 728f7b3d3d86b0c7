"""Measure the age of a replica's data, from the WAL positions that the primary publishes in the consensus store."""

from __future__ import annotations

import math
import threading
from collections import deque

from kbpg.common.wal import PARTIAL_RECORD

PAGE = 8192
MAX_POSITIONS = 10_000


def replayable(position: int) -> int:
    return position if position % PAGE else position - PARTIAL_RECORD


class Staleness:
    """All times are readings of this host's monotonic clock."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pending: deque[tuple[int, float]] = deque()
        """The positions that have not been replayed, and when each was first seen."""
        self._primary_seen = self._contact = -math.inf
        self._caught_up = False

    def primary_is_at(self, position: int, now: float) -> None:
        with self._lock:
            pending = self._pending
            self._primary_seen = now
            first_seen = now
            # After a failover or a restore, the old primary's last positions may never be reached
            while pending and pending[-1][0] >= position:
                first_seen = pending.pop()[1]
            if len(pending) >= MAX_POSITIONS:
                first_seen = pending.pop()[1]
            pending.append((position, first_seen))

    def in_contact(self, now: float) -> None:
        """Record that the consensus store or the primary has responded."""
        self._contact = now

    def replayed(self, position: int) -> int:
        """Record the replay position. Return the next position to reach, or 0."""
        with self._lock:
            while self._pending and replayable(self._pending[0][0]) <= position:
                self._pending.popleft()
                self._caught_up = True
            return replayable(self._pending[0][0]) if self._pending else 0

    @property
    def delay(self) -> float:
        """For how long it has lacked WAL that the primary has. This does not grow while there is no primary."""
        with self._lock:
            return self._primary_seen - self._pending[0][1] if self._pending else 0.0

    def without_contact(self, now: float) -> float:
        """For how long neither the consensus store nor the primary has responded; 0 before the first response."""
        return now - self._contact if math.isfinite(self._contact) else 0.0

    def unverified(self, now: float) -> float:
        """For how long a primary could have been writing without this replica's knowledge."""
        return now - self._contact if self._caught_up else math.inf


class DelayedStaleness(Staleness):
    """Expects each position of the primary `apply_delay` seconds later, so `delay` is only what exceeds that."""

    def __init__(self, apply_delay: int) -> None:
        super().__init__()
        self.apply_delay = apply_delay
        self._due = 0
        self._held: deque[tuple[int, float]] = deque()

    def primary_is_at(self, position: int, now: float) -> None:
        with self._lock:
            held = self._held
            while held and held[-1][0] > position:  # lost in a failover or a restore
                held.pop()
            if not held or now - held[-1][1] >= self.apply_delay / MAX_POSITIONS:
                held.append((position, now))
            while held and now - held[0][1] >= self.apply_delay:
                self._due = held.popleft()[0]
            self._due = min(self._due, position)
        if self._due:
            super().primary_is_at(self._due, now)
