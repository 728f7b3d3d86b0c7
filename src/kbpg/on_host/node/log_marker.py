"""Have PostgreSQL log a line every minute, so that `kbpg status` can tell a quiet log from one that is lost."""

from __future__ import annotations

import math
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from kbpg.on_host.node.threads import repeat

if TYPE_CHECKING:
    from kbpg.on_host.node.adapter.node import Node

STAMP = Path("/run/postgresql/log-marker")
"""Its modification time is just before that of a marker which has had time to arrive."""
INTERVAL = 60.0
ARRIVAL_TIME = 5.0
"""Seconds for Docker to write the marker to the container's log."""
STATEMENT = "do $$ begin raise log 'kbpg log marker'; end $$"
SESSION_SETTINGS = {
    "application_name": "kbpg",
    "statement_timeout": "10s",
    "log_error_verbosity": "terse",
    "log_min_error_statement": "panic",
    "pg_stat_statements.track": "none",
    "pgaudit.log": "none",
}


class LogMarker:
    def __init__(self, node: Node) -> None:
        self._postgres = node.postgres
        self._attempted_at = -math.inf
        self._is_in_transit = False

    def start(self) -> None:
        repeat(ARRIVAL_TIME, self.mark_log)

    def mark_log(self) -> None:
        pending = STAMP.with_suffix(".pending")
        with suppress(Exception):  # the stamp then ages, which `status` reports
            if self._is_in_transit:
                self._is_in_transit = False
                pending.replace(STAMP)
            elif self._postgres.is_running and time.monotonic() - self._attempted_at >= INTERVAL:
                self._attempted_at = time.monotonic()
                pending.touch()
                self._postgres.query_in_new_session("postgres", SESSION_SETTINGS, STATEMENT)
                self._is_in_transit = True
