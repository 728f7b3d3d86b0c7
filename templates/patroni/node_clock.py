"""Keep a step of the system clock from causing a failover.

Patroni measures intervals with the system clock. After a step back it sleeps that much longer, and the watchdog
fences it. With Raft, a key also expires by comparing the clocks of two hosts.
"""

from __future__ import annotations

import importlib
import time
from collections.abc import Mapping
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


class Leases:
    """Expires Raft's keys by this host's clock alone: their `ttl` after this member received the last write."""

    def __init__(self) -> None:
        self._deadlines: dict[tuple[str, int], float] = {}
        """By key and the index of its last write."""

    def observe(self, entries: Mapping[str, Mapping[str, Any]], now: float) -> None:
        deadlines = {}
        for key, entry in entries.items():
            if "expire" in entry:
                write = key, entry["index"]
                ttl = entry["expire"] - entry["updated"]
                deadlines[write] = self._deadlines.get(write, now + ttl)
        self._deadlines = deadlines

    def take_expired(self, now: float, retry_after: float) -> list[str]:
        """Return the expired keys. One that still exists after `retry_after` seconds is returned again."""
        expired = [write for write, deadline in self._deadlines.items() if deadline <= now]
        self._deadlines.update(dict.fromkeys(expired, now + retry_after))
        return [key for key, _ in expired]


def extend_raft_store(cls: Any) -> None:
    """`cls` is Patroni's `KVStoreTTL`. The leases are no attribute of it, because those are replicated."""
    on_tick, leases = cls._onTick, Leases()

    def tick_and_expire(store: Any, *arguments: Any) -> None:
        on_tick(store, *arguments)
        entries, now = store.get("", recursive=True), seconds_since_boot()
        leases.observe(entries, now)
        if store._isLeader():
            for key in leases.take_expired(now, retry_after=1.0):
                store._expire(key, entries[key])

    cls._onTick = tick_and_expire
    cls._KVStoreTTL__expire_keys = lambda store: None


def use_steady_clock() -> None:
    steady = SteadyTime()
    for name in TIMED_MODULES:
        with suppress(ImportError):  # only some images have etcd's client
            vars(importlib.import_module(name))["time"] = steady
    extend_raft_store(importlib.import_module("patroni.dcs.raft").KVStoreTTL)
