"""When Raft's keys expire, by this member's own clock. See docs/adr/0039-durable-raft.md."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

Write = tuple[str, int]
"""A key, and the index of its last write."""


class Leases:
    """A key expires its `ttl` after this member has applied the last write."""

    def __init__(self) -> None:
        self._deadlines: dict[Write, float] = {}
        self._expiring: set[Write] = set()

    def observe(self, entries: Mapping[str, Mapping[str, Any]], now: float) -> None:
        deadlines = {}
        for key, entry in entries.items():
            if "expire" in entry:
                write = key, entry["index"]
                ttl = entry["expire"] - entry["updated"]
                deadlines[write] = self._deadlines.get(write, now + ttl)
        self._deadlines = deadlines
        self._expiring &= deadlines.keys()

    def take_expired(self, now: float, retry_after: float) -> list[str]:
        """Return the expired keys. One that still exists after `retry_after` seconds is returned again."""
        expired = [write for write, deadline in self._deadlines.items() if deadline <= now]
        self._deadlines.update(dict.fromkeys(expired, now + retry_after))
        self._expiring.update(expired)
        return [key for key, _ in expired]

    def extend(self, write: Write, deadline: float) -> bool:
        """Return false if this member has already asked for the key's removal."""
        if write in self._expiring:
            return False
        self._deadlines[write] = max(deadline, self._deadlines.get(write, deadline))
        return True
