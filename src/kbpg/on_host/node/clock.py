"""Keep a step of the system clock from causing a failover.

Before 5.0, Patroni measures intervals with the system clock. After a step back it sleeps that much longer,
and the watchdog fences it. leases.py does the same for Raft's keys.
"""

from __future__ import annotations

import time


def seconds_since_boot() -> float:
    """Unlike the monotonic clock, this includes the time in which the host was suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class SteadyTime:
    """Takes the place of the module `time`. Its clock starts at the system's time, and is never stepped."""

    def __init__(self) -> None:
        self._boot = time.time() - seconds_since_boot()

    def time(self) -> float:
        return self._boot + seconds_since_boot()

    def monotonic(self) -> float:
        """etcd-failsafe.patch compares this with Patroni's own readings, in every release."""
        return self.time()

    def __getattr__(self, name: str) -> object:
        return getattr(time, name)
