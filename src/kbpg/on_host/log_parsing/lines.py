"""Log lines with Docker's timestamps."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime

Timestamp = str
"""A time as `docker logs --timestamps` prints it, such as 2026-11-23T15:00:00.000000000Z. It sorts as text, and keeps
the nanoseconds, which identify a line."""

EPOCH: Timestamp = "1970-01-01T00:00:00.000000000Z"
MAX_LINE_BYTES = 1 << 21
"""The rest of a longer line is discarded. In any encoding, this is more than an entry keeps."""
_TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]{18}Z ")


def to_timestamp(time: datetime) -> Timestamp:
    return f"{time.astimezone(UTC):%Y-%m-%dT%H:%M:%S.%f}000Z"


@dataclass(slots=True)
class LogLine:
    time: Timestamp
    text: str


class LineSplitter:
    """Splits the output of `docker logs --timestamps`. `error` is the last line that Docker itself has printed."""

    def __init__(self) -> None:
        self.error: str | None = None
        self._unfinished = b""

    def split(self, chunk: bytes) -> Iterator[LogLine]:
        """Yield the lines that `chunk` completes."""
        *lines, unfinished = (self._unfinished + chunk).split(b"\n")
        self._unfinished = unfinished[:MAX_LINE_BYTES]
        for line in lines:
            text = line.decode(errors="replace")
            if prefix := _TIMESTAMP.match(text):
                # Docker repeats the timestamp every 16 kB, possibly in the middle of a password
                yield LogLine(prefix[0].rstrip(), text.replace(prefix[0], ""))
            elif text:
                self.error = text
