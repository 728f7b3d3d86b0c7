"""Fence this primary: kill PostgreSQL, release the leader lock, and stay down until the node can work again.

See docs/adr/0035-stall-detection.md.
"""

from __future__ import annotations

import logging
import os
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from kbpg.on_host.node import decisions
from kbpg.on_host.node.adapter.node import Node
from kbpg.on_host.node.decisions import FENCING_WINDOW

HISTORY = Path("/run/postgresql/fencings")
"""In memory: the monotonic time of each automatic fencing. A drill deletes it."""
REQUEST_TIMEOUT = 4.0
"""Seconds for the HA loop to act on an operator's request."""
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


def why_not_fence(node: Node) -> str | None:
    """Return why an automatic failover is not allowed or would not help. This queries the other nodes."""
    forbidden = decisions.why_failover_is_forbidden(
        is_paused=node.is_paused, in_failsafe_mode=node.in_failsafe_mode
    )
    if forbidden:
        return forbidden
    reports = node.fetch_monitor_reports()
    has_fit_candidate = any(reports.get(name, {}).get("fit") for name in node.store.failover_candidates())
    return decisions.why_failover_would_not_help(
        replica_can_take_over=has_fit_candidate and node.is_failover_possible(),
        recent_fencings=recent_fencings() + sum(each.get("fencings", 0) for each in reports.values()),
    )


@dataclass(frozen=True)
class FenceRequest:
    reason: str
    automatic: bool


class Fence:
    """Replaces Patroni's HA cycle while the node is fenced. Patroni stays a Raft member, and reports the cause."""

    def __init__(self, node: Node, disk_works: Callable[[], bool]) -> None:
        self._node = node
        self._disk_works = disk_works
        self._request: FenceRequest | None = None
        self._since = 0.0
        self.reason: str | None = None
        """Why the node is fenced."""

    def request(self, reason: str, *, automatic: bool) -> None:
        """If the HA loop hangs too, it does not renew the lock either, and watchdog.py fences the node."""
        self._request = FenceRequest(reason, automatic)
        self._node.wake_ha_loop()

    def request_and_wait(self, reason: str) -> bool:
        """Return true only once PostgreSQL has been killed."""
        deadline = time.monotonic() + REQUEST_TIMEOUT
        self.request(reason, automatic=False)
        while not self.reason:
            if time.monotonic() >= deadline:
                return False
            time.sleep(0.05)
        return True

    def enforce(self) -> str | None:
        """Begin, continue or end the fencing, in the HA loop. Return why the node is fenced."""
        node = self._node
        request = self._request
        self._request = None
        if request and not self.reason and node.is_leader and not (request.automatic and node.is_paused):
            self._begin(request)
        if self.reason:
            try:
                self._hold()
            except Exception as error:  # noqa: BLE001 (whatever the store raises, stay fenced)
                logger.warning("could not reach the consensus store while fenced: %s", type(error).__name__)
        return self.reason

    def _begin(self, request: FenceRequest) -> None:
        logger.error("fencing this primary: %s", request.reason)
        certain = self._node.actions.begin(ACTION)  # another action could start PostgreSQL again
        try:
            kill_postgres()
        except OSError:
            certain = False
        if not certain:  # the container ends with Patroni. The lock expires, or is released after the restart
            time.sleep(0.1)  # for the logger's thread
            os.kill(os.getpid(), signal.SIGKILL)
        self.reason = request.reason
        self._since = time.monotonic()
        self._node.postgres.record_killed()
        if request.automatic:
            with suppress(OSError), HISTORY.open("a") as history:
                print(self._since, file=history)

    def _hold(self) -> None:
        node = self._node
        node.store.reload()
        if node.has_lock:
            node.release_lock()
            return
        node.publish_status()
        if node.actions.current != ACTION:  # cancelled by a forced reinitialization
            self.reason = None
        elif not postgres_processes() and self._may_end():
            node.actions.finish()
            self.reason = None

    def _may_end(self) -> bool:
        return decisions.may_end_fencing(
            has_leader=self._node.store.has_leader,
            disk_works=self._disk_works(),
            fenced_for=time.monotonic() - self._since,
            ttl=self._node.store.ttl,
        )
