"""Fence this primary: kill PostgreSQL, release the leader lock, and stay down until the node can work again.

`ha` is Patroni's `patroni.ha.Ha`. See docs/adr/0035-stall-detection.md.
"""

from __future__ import annotations

import logging
import os
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

HISTORY = Path("/run/postgresql/fencings")
"""In memory: the monotonic time of each automatic fencing. A drill deletes it."""
MAX_FENCINGS, FENCING_WINDOW = 2, 600.0
"""If the third primary stalls too within this many seconds, the cause is not the host."""
ACTION = "fencing"

logger = logging.getLogger("kbpg")


def postgres_processes() -> set[int]:
    """Return those of this container."""
    found = set()
    for name in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208
        with suppress(FileNotFoundError, ProcessLookupError):
            if Path(f"/proc/{name}/comm").read_bytes() == b"postgres\n":
                found.add(int(name))
    return found


def kill_postgres() -> None:
    """Send SIGKILL to every process, including those forked meanwhile. Raises `OSError`.

    A process in uninterruptible I/O remains until that ends, but never executes another instruction of its own.
    Signalling only the postmaster would leave such a backend to finish its commit.
    """
    killed: set[int] = set()
    while found := postgres_processes() - killed:
        for pid in sorted(found):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        killed |= found


def recent_fencings() -> int:
    try:
        return sum(time.monotonic() - float(each) < FENCING_WINDOW for each in HISTORY.read_text().split())
    except (OSError, ValueError):
        return 0


def why_not_fence(ha: Any) -> str:
    """Return why an automatic failover is not allowed or would not help, or "". This queries the other nodes."""
    if ha.is_paused():
        return "Patroni is paused"
    if ha.failsafe_is_active():
        return "the consensus store is unavailable"
    others = [each for each in ha.cluster.members if each.name != ha.state_handler.name]
    reports = {each.member.name: each.data.get("kbpg") or {} for each in ha.fetch_nodes_statuses(others)}
    candidates = ha.get_failover_candidates(False)
    if not any(reports.get(each.name, {}).get("fit") for each in candidates) or not ha.is_failover_possible():
        return "no replica can take over"
    if recent_fencings() + sum(each.get("fencings", 0) for each in reports.values()) >= MAX_FENCINGS:
        return f"stalls have caused {MAX_FENCINGS} failovers within {FENCING_WINDOW / 60:g} minutes"
    return ""


class Fence:
    """Replaces Patroni's HA cycle while the node is fenced. Patroni stays a Raft member, and reports the cause."""

    def __init__(self, ha: Any, disk_works: Callable[[], bool]) -> None:
        self._ha, self._disk_works = ha, disk_works
        self._request: tuple[str, bool] | None = None
        self._since = 0.0
        self.reason = ""
        """Why the node is fenced; "" if it is not."""

    def request(self, reason: str, *, automatic: bool) -> None:
        """If the HA loop hangs too, it does not renew the lock either, and watchdog.py fences the node."""
        self._request = reason, automatic
        self._ha.wakeup()

    def run_cycle(self, patroni_cycle: Callable[[], str]) -> str:
        ha, (request, self._request) = self._ha, (self._request, None)
        if request and not self.reason and ha.is_leader() and not (request[1] and ha.is_paused()):
            self._begin(*request)
        if self.reason:
            try:
                self._hold()
            except Exception as error:  # noqa: BLE001 (whatever the store raises, stay fenced)
                logger.warning("could not reach the consensus store while fenced: %s", type(error).__name__)
        return f"fenced: {self.reason}" if self.reason else patroni_cycle()

    def _begin(self, reason: str, automatic: bool) -> None:
        ha, node = self._ha, self._ha.state_handler
        logger.error("fencing this primary: %s", reason)
        # The result is the name of an action in progress, which could start PostgreSQL again
        certain = not isinstance(ha._async_executor.schedule(ACTION), str)
        try:
            kill_postgres()
        except OSError:
            certain = False
        if not certain:  # the container ends with Patroni. The lock expires, or is released after the restart
            time.sleep(0.1)  # for the logger's thread
            os.kill(os.getpid(), signal.SIGKILL)
        self.reason, self._since = reason, time.monotonic()
        node.set_state(type(node.state)("stopped"))  # these are enums since Patroni 4.1
        node.set_role(type(node.role)("demoted"))
        ha.set_is_leader(False)
        ha.watchdog.disable()
        if automatic:
            with suppress(OSError), HISTORY.open("a") as history:
                print(self._since, file=history)

    def _hold(self) -> None:
        """On a disk that is still full or failing, pg_rewind would destroy the data directory."""
        ha = self._ha
        ha.load_cluster_from_dcs()
        if ha.has_lock(False):
            ha.release_leader_key_voluntarily()
            return
        ha.touch_member()
        if ha._async_executor.scheduled_action != ACTION:  # cancelled by a forced reinitialization
            self.reason = ""
        elif not postgres_processes() and (
            time.monotonic() - self._since > ha.dcs.ttl if ha.cluster.is_unlocked() else self._disk_works()
        ):
            ha._async_executor.reset_scheduled_action()
            self.reason = ""
