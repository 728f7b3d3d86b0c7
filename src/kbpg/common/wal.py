"""LSNs, WAL segment names and timeline histories. Shipped with the backup agent, so it imports nothing of kbpg."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from functools import cached_property

DEFAULT_SEGMENT_SIZE = 16 << 20
PARTIAL_RECORD = 64 << 10
"""A position at a page boundary may be inside a record, which cannot be replayed yet. This much may remain."""
_SEGMENT = re.compile(r"[0-9A-F]{24}")


def parse_lsn(text: str) -> int:
    """Return an LSN as a number: 1/2A is 0x10000002A."""
    high, low = text.split("/")
    return (int(high, 16) << 32) + int(low, 16)


def format_lsn(lsn: int) -> str:
    """Return an LSN as PostgreSQL prints it."""
    return f"{lsn >> 32:X}/{lsn & 0xFFFFFFFF:X}"


def is_segment(name: str) -> bool:
    """Return whether `name` is a WAL segment's, without a suffix such as `.partial`."""
    return _SEGMENT.fullmatch(name) is not None


def segment_name(timeline: int, number: int, size: int) -> str:
    """Return the file name of a segment. Its `number` is its first LSN divided by the segment `size`."""
    high, low = divmod(number, (1 << 32) // size)
    return f"{timeline:08X}{high:08X}{low:08X}"


def segment_number(name: str, size: int) -> int:
    """Return the number of the segment with this file name."""
    return int(name[8:16], 16) * ((1 << 32) // size) + int(name[16:24], 16)


def timeline_of(name: str) -> int:
    """Return the timeline in the name of a segment or history file."""
    return int(name[:8], 16)


def history_name(timeline: int) -> str:
    """Return the name of a timeline's history file."""
    return f"{timeline:08X}.history"


@dataclass(frozen=True)
class Fork:
    """One line of a history file: `timeline` was left at `lsn`."""

    timeline: int
    lsn: int
    reason: str = "no recovery target specified"


@dataclass(frozen=True)
class History:
    """A timeline and the lines of its history file, oldest first."""

    timeline: int
    lines: tuple[Fork, ...] = ()

    @classmethod
    def parse(cls, timeline: int, text: str) -> History:
        """Read a history file."""
        rows = (line.split(None, 2) for line in text.splitlines() if line.strip()[:1].isdigit())
        return cls(timeline, tuple(Fork(int(row[0]), parse_lsn(row[1]), "".join(row[2:])) for row in rows))

    def text(self) -> str:
        """Return the history file."""
        return "\n".join(f"{each.timeline}\t{format_lsn(each.lsn)}\t{each.reason}\n" for each in self.lines)

    @cached_property
    def forks(self) -> tuple[Fork, ...]:
        """The ancestors whose WAL leads to this timeline, with ascending LSNs.

        Recovery may stop on an ancestor of recovery_target_timeline. PostgreSQL still lists the timelines that it
        never reached, followed by a lower LSN.
        """
        found: list[Fork] = []
        for line in self.lines:
            fork = line
            while found and found[-1].lsn > line.lsn:
                fork = replace(line, timeline=found.pop().timeline)
            found.append(fork)
        return tuple(found)

    @property
    def timelines(self) -> list[int]:
        """Return this timeline and its ancestors, newest first."""
        return [self.timeline, *(fork.timeline for fork in reversed(self.forks))]

    def with_ancestors(self) -> dict[int, History]:
        """Return this history and those of all timelines that it lists: each is a prefix of it."""
        older = {line.timeline: History(line.timeline, self.lines[:at]) for at, line in enumerate(self.lines)}
        return older | {self.timeline: self}

    def contains(self, timeline: int, lsn: int) -> bool:
        """Return whether the WAL of `timeline` up to `lsn` is part of this history."""
        return timeline == self.timeline or any(f.timeline == timeline and lsn <= f.lsn for f in self.forks)

    def segment(self, number: int, size: int) -> str:
        """Return the file that holds a segment of this history. One with a fork belongs to the newer timeline."""
        timeline = next((fork.timeline for fork in self.forks if number < fork.lsn // size), self.timeline)
        return segment_name(timeline, number, size)
