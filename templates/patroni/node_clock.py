"""Keep a step of the system clock from causing a failover.

Patroni measures intervals with the system clock. After a step back it sleeps that much longer, and the watchdog
fences it. node_leases.py does the same for Raft's keys.
"""

from __future__ import annotations

import importlib
import time
from contextlib import suppress
from typing import Any

TIMED_MODULES = (
    "patroni.__main__",
    "patroni.api",
    "patroni.dcs.etcd",
    "patroni.dcs.etcd3",
    "patroni.dcs.raft",
    "patroni.ha",
    "patroni.postgresql",
    "patroni.utils",
)
"""They pass readings of the clock to each other. `patroni.dcs` keeps the system clock, for `dcs_last_seen`."""


def seconds_since_boot() -> float:
    """Unlike the monotonic clock, this includes the time in which the host was suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class SteadyTime:
    """Takes the place of the module `time`. Its clock starts at the system's time, and is never stepped."""

    def __init__(self) -> None:
        self._boot = time.time() - seconds_since_boot()

    def time(self) -> float:
        return self._boot + seconds_since_boot()

    def __getattr__(self, name: str) -> Any:
        return getattr(time, name)


def use_steady_clock() -> None:
    steady = SteadyTime()
    for name in TIMED_MODULES:
        with suppress(ImportError):  # only some images have etcd's client
            vars(importlib.import_module(name))["time"] = steady
