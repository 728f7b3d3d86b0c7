"""A line in the shipper's own log, which takes the same way to the receiver as any other."""

from __future__ import annotations

import math
import sys
import time
from datetime import UTC, datetime

from kbpg.on_host.log_parsing.lines import Timestamp

INTERVAL = 60.0


class Marker:
    """`delivered_at` is the Unix time of the last one that arrived, and `pending_since` of the first that has not."""

    def __init__(self) -> None:
        self.delivered_at: float | None = None
        self.pending_since: float | None = None
        self._written_at = -math.inf
        self._position: Timestamp | None = None

    def write_if_due(self, position: Timestamp | None) -> None:
        """`position` is how far the shipper's own log has been delivered."""
        if time.monotonic() - self._written_at < INTERVAL:
            return
        self._written_at = time.monotonic()
        self._position = position
        self.pending_since = self.pending_since or time.time()
        print(f"{datetime.now(UTC):%Y-%m-%d %H:%M:%S} kbpg log marker", file=sys.stderr, flush=True)

    def observe(self, position: Timestamp | None) -> None:
        if self.pending_since and position != self._position:
            self.pending_since = None
            self.delivered_at = time.time()
