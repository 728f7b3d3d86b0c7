"""Delay Patroni's start, because its Raft member votes and adds itself to the cluster at once.

A member that has lost its log waits until the others have a quorum without it: its vote could elect a member whose
log is outdated. A host that was removed while it was down does not join again. See docs/adr/0034-first-primary.md.
"""

from __future__ import annotations

import os
import sys
import time
from contextlib import suppress
from pathlib import Path

from kbpg.on_host.node import decisions
from kbpg.on_host.node.adapter.settings import Settings

STATE = Path("/var/lib/raft")
"""Mounted with every consensus store."""
NEW_RAFT = "new-cluster"
"""A file that kbpg writes there if all members start without a log."""
WAITING = Path("/run/postgresql/waiting")
"""Exists while Patroni's start is delayed. It has not read its configuration then, and needs no reload."""
RETRY_INTERVAL = 1.0
LOST_LOG = "the Raft log is lost, and the other members have no quorum: start them, or run kbpg apply-all"
NO_QUORUM = "Raft has no quorum, and this replica keeps no log of its own: waiting"
REMOVED = "this host is not one of the cluster's db hosts: not joining"


def reason_to_wait(settings: Settings, previous: str | None, *, replica_only: bool) -> str | None:
    """Return why Patroni must not start yet. A removed host keeps waiting while there is no primary."""
    has_data = os.path.exists(settings.data_directory / "PG_VERSION")  # noqa: PTH110 (never raises)
    if not has_data or not settings.raft_partners:
        return None
    files = [each.name for each in STATE.iterdir()]
    if NEW_RAFT in files:
        return None
    host_lists = settings.fetch_hosts_listed_by_primaries()
    if decisions.is_unlisted(settings.address, host_lists) or (previous == REMOVED and not host_lists):
        return REMOVED
    has_log = any(name.endswith(".journal") for name in files)
    if has_log or settings.partners_have_quorum():
        return None
    return NO_QUORUM if replica_only else LOST_LOG


def wait_until_allowed(directory: str, *, replica_only: bool) -> None:
    logged = None
    while reason := reason_to_wait(Settings.read(directory), logged, replica_only=replica_only):
        if reason != logged:
            print(f"kbpg guard: {reason}", file=sys.stderr, flush=True)
        logged = reason
        WAITING.touch()
        time.sleep(RETRY_INTERVAL)


def remove_markers() -> None:
    with suppress(OSError):
        WAITING.unlink(missing_ok=True)
        (STATE / NEW_RAFT).unlink(missing_ok=True)
