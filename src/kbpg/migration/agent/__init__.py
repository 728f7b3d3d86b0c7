"""The SQL of upgrades and imports. It is sent to a db host with each call, and runs in Patroni's container.

That host reaches both servers, so no data passes through the controller, and a cutover that has begun ends properly
even if kbpg is killed. This package imports only itself, `kbpg.wait`, the standard library and psycopg.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress

UPGRADE, IMPORT = "kbpg_upgrade", "kbpg_import"
"""The name of the publications and subscriptions, and the prefix of their slots."""
FENCED = "kbpg.fenced"
"""A database setting that holds its connection limit and read-only default from before the fence."""
MARKER = "kbpg-migration:"
"""Precedes each result that the agent prints."""
PROGRESS = "kbpg-progress:"
MAX_DETAIL = 40


def report_progress(message: str) -> None:
    with suppress(OSError):  # kbpg was interrupted, and the work continues
        print(PROGRESS + json.dumps(message), flush=True)


class AgentError(Exception):
    """An expected failure, which kbpg reports to the user."""

    def __init__(self, message: str, detail: Sequence[str] = (), hint: str = "") -> None:
        super().__init__(message)
        self.detail, self.hint = list(detail[:MAX_DETAIL]), hint
        if len(detail) > MAX_DETAIL:
            self.detail.append(f"… and {len(detail) - MAX_DETAIL} more")
