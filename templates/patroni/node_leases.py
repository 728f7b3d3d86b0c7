"""Expire Raft's keys by each member's own clock, and keep the leader lock while the disks are slow.

A renewal of the lock is a write, which waits for the disks of a majority. If that takes long, the holder asks every
member to extend the lease in memory. Only a member can expire it, so it holds if all agree.
`store` is Patroni's `KVStoreTTL`. See docs/adr/0039-durable-raft.md.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Mapping
from typing import Any

from node_clock import seconds_since_boot

EXTEND = "kbpg_extend_lease"
"""A command of pysyncobj's utility protocol."""
EXTEND_AFTER = 1.0
"""Seconds for a renewal to be committed."""
EXTEND_TIMEOUT = 0.5

Write = tuple[str, int]
"""A key, and the index of its last write."""


class Leases:
    """A key expires its `ttl` after this member has applied the last write."""

    def __init__(self) -> None:
        self._deadlines: dict[Write, float] = {}
        self._expiring: set[Write] = set()

    def observe(self, entries: Mapping[str, Mapping[str, Any]], now: float) -> None:
        deadlines = {}
        for key, entry in entries.items():
            if "expire" in entry:
                write = key, entry["index"]
                ttl = entry["expire"] - entry["updated"]
                deadlines[write] = self._deadlines.get(write, now + ttl)
        self._deadlines = deadlines
        self._expiring &= deadlines.keys()

    def take_expired(self, now: float, retry_after: float) -> list[str]:
        """Return the expired keys. One that still exists after `retry_after` seconds is returned again."""
        expired = [write for write, deadline in self._deadlines.items() if deadline <= now]
        self._deadlines.update(dict.fromkeys(expired, now + retry_after))
        self._expiring.update(expired)
        return [key for key, _ in expired]

    def extend(self, write: Write, deadline: float) -> bool:
        """Return false if this member has already asked for the key's removal."""
        if write in self._expiring:
            return False
        self._deadlines[write] = max(deadline, self._deadlines.get(write, deadline))
        return True


@functools.cache
def utility(password: str | None) -> Any:
    """Deriving its key from the password takes a while."""
    from pysyncobj.utility import TcpUtility

    return TcpUtility(password, EXTEND_TIMEOUT)


def extend_on_all_members(store: Any, key: str, holder: str, ttl: int) -> bool:
    def agrees(node: Any) -> bool:
        try:
            return utility(store.conf.password).executeCommand(node, [EXTEND, key, holder, ttl]) is True
        except Exception:  # noqa: BLE001 (however it fails, that member has not agreed)
            return False

    return all(map(agrees, [*store.otherNodes, store.selfNode]))


def renew_or_extend(store: Any, renew: Callable[..., Any], extend: Callable[[], bool]) -> Any:
    """Take no longer than Patroni's own renewal. Raises `RaftError` as that does."""
    from patroni.dcs.raft import RaftError

    deadline = seconds_since_boot() + store._KVStoreTTL__retry_timeout
    try:
        return renew(timeout=EXTEND_AFTER)
    except RaftError:
        if extend():
            return True
        if (remaining := deadline - seconds_since_boot()) <= 0:
            raise
    return renew(timeout=remaining)


class LeaseState:
    """`held_since` is when this node began its last successful write of each key that has a `ttl`."""

    def __init__(self) -> None:
        self.leases = Leases()
        self.held_since: dict[str, float] = {}


def extend_raft_store(cls: Any) -> None:
    init, on_tick, set_key, delete_key = cls.__init__, cls._onTick, cls.set, cls.delete

    def init_with_leases(store: Any, *arguments: Any, **options: Any) -> None:
        store.kbpg_leases = LeaseState()  # before pysyncobj's constructor, or it would be replicated
        init(store, *arguments, **options)
        store._SyncObj__transport.setOnUtilityMessageCallback(EXTEND, functools.partial(on_extend, store))

    def on_extend(store: Any, arguments: list[Any], respond: Callable[[Any, None], None]) -> None:
        key, holder, ttl = arguments
        entry = store.get(key)
        is_held = entry and entry["value"] == holder
        deadline = seconds_since_boot() + ttl
        respond(is_held and store.kbpg_leases.leases.extend((key, entry["index"]), deadline), None)

    def tick_and_expire(store: Any, *arguments: Any) -> None:
        on_tick(store, *arguments)
        leases = store.kbpg_leases.leases
        entries, now = store.get("", recursive=True), seconds_since_boot()
        leases.observe(entries, now)
        if store._isLeader():
            for key in leases.take_expired(now, retry_after=1.0):
                store._expire(key, entries[key])

    def set_or_extend(store: Any, key: str, value: str, ttl: int | None = None, **options: Any) -> Any:
        write = functools.partial(set_key, store, key, value, ttl, **options)
        held_since, started = store.kbpg_leases.held_since, seconds_since_boot()
        is_renewal = options.get("prevValue") == value
        is_held = ttl is not None and started - held_since.get(key, -math.inf) < ttl
        if ttl and is_renewal and is_held:
            result = renew_or_extend(store, write, lambda: extend_on_all_members(store, key, value, ttl))
        else:
            result = write()
        if ttl and result is not False:
            held_since[key] = started
        return result

    def release_and_delete(store: Any, key: str, *arguments: Any, **options: Any) -> Any:
        """A deletion that times out may still be committed, so the lease must not be extended any more."""
        store.kbpg_leases.held_since.pop(key, None)
        return delete_key(store, key, *arguments, **options)

    cls.__init__ = init_with_leases
    cls._onTick = tick_and_expire
    cls.set = set_or_extend
    cls.delete = release_and_delete
    cls._KVStoreTTL__expire_keys = lambda store: None
