"""Expire Raft's keys by each member's own clock, and keep the leader lock while the disks are slow.

A renewal of the lock is a write, which waits for the disks of a majority. If that takes long, the holder asks every
member to extend the lease in memory. Only a member can expire it, so it holds if all agree.
See docs/adr/0039-durable-raft.md.
"""

# The extra checks reject any `Concatenate` of a method that takes **kwargs
# mypy: no-extra-checks

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any

from patroni.dcs.raft import KVStoreTTL
from pysyncobj.node import Node
from pysyncobj.utility import TcpUtility

from kbpg.on_host.node.adapter.node import Document
from kbpg.on_host.node.adapter.patching import HookSet
from kbpg.on_host.node.clock import seconds_since_boot
from kbpg.on_host.node.leases import Leases

HOOKS = HookSet()
MEMBERS = "members"
"""Patroni's command in pysyncobj's utility protocol. Patroni ignores its arguments."""
EXTEND = "kbpg_extend_lease"
"""Sent as an argument of `MEMBERS`: an unknown command terminates Raft's thread in a member without these hooks."""
EXTEND_AFTER = 1.0
"""Seconds for a renewal to be committed."""
EXTEND_TIMEOUT = 0.5
MAX_PENDING_RENEWALS = 1000
"""More than can begin within `retry_timeout`. A thread is started only if none is idle."""

WriteResult = bool | Document
"""The new entry, or whether the write has succeeded."""


@functools.cache
def utility(password: str | None) -> TcpUtility:
    """Deriving its key from the password takes a while."""
    return TcpUtility(password, EXTEND_TIMEOUT)


def extend_on_all_members(store: KVStoreTTL, key: str, holder: str, ttl: int) -> bool:
    request = [MEMBERS, EXTEND, key, holder, ttl]

    def agrees(node: Node) -> bool:
        try:
            return utility(store.conf.password).executeCommand(node, request) is True
        except Exception:  # noqa: BLE001 (however it fails, that member has not agreed)
            return False

    return all(map(agrees, [*store.otherNodes, store.selfNode]))


def renew_or_extend(renewal: Future[WriteResult], extend: Callable[[], bool]) -> WriteResult:
    """Raises `RaftError` as Patroni's own renewal does.

    The renewal continues meanwhile, and keeps all of `retry_timeout`: with busy CPUs, the extension is slow too.
    """
    wait([renewal], EXTEND_AFTER)
    if not renewal.done() and extend():
        return True
    return renewal.result()


class LeaseState:
    """`held_since` is when this node began its last successful write of each key that has a `ttl`."""

    def __init__(self) -> None:
        self.leases = Leases()
        self.held_since: dict[str, float] = {}
        self.renewals = ThreadPoolExecutor(MAX_PENDING_RENEWALS)


@HOOKS.replaces(KVStoreTTL, KVStoreTTL.__init__)
def create_leases(
    store: KVStoreTTL,
    original: Callable[..., None],
    on_ready: Callable[..., object] | None,
    on_set: Callable[[str, Document], None] | None,
    on_delete: Callable[[str], None] | None,
    **config: object,
) -> None:
    store.kbpg_leases = LeaseState()  # before pysyncobj's constructor, or it would be replicated
    original(on_ready, on_set, on_delete, **config)
    register = store._SyncObj__transport.setOnUtilityMessageCallback
    register(MEMBERS, functools.partial(on_members, store))
    register(EXTEND, functools.partial(on_extend, store))  # some earlier kbpg versions send it as a command
    utility(store.conf.password)  # now, because it is first needed when the host is short of time


def on_members(store: KVStoreTTL, arguments: list[Any], respond: Callable[[object, None], None]) -> None:
    if arguments[:1] == [EXTEND]:
        on_extend(store, arguments[1:], respond)
    else:
        store.getMembers(arguments, respond)


def on_extend(store: KVStoreTTL, arguments: list[Any], respond: Callable[[bool, None], None]) -> None:
    key, holder, ttl = arguments
    entry = store.get(key)
    if entry and entry["value"] == holder:
        deadline = seconds_since_boot() + ttl
        respond(store.kbpg_leases.leases.extend((key, entry["index"]), deadline), None)
    else:
        respond(False, None)


@HOOKS.replaces(KVStoreTTL, KVStoreTTL._onTick)
def tick_and_expire(store: KVStoreTTL, original: Callable[[float], None], timeToWait: float = 0.0) -> None:
    original(timeToWait)
    leases = store.kbpg_leases.leases
    entries = store.get("", recursive=True) or {}
    now = seconds_since_boot()
    leases.observe(entries, now)
    if store._isLeader():
        for key in leases.take_expired(now, retry_after=1.0):
            store._expire(key, entries[key])


@HOOKS.replaces(KVStoreTTL, KVStoreTTL._KVStoreTTL__expire_keys)
def skip_expiry_by_system_clock(store: KVStoreTTL, original: Callable[[], None]) -> None:
    """`tick_and_expire` takes its place."""


@HOOKS.replaces(KVStoreTTL, KVStoreTTL.set)
def set_or_extend(
    store: KVStoreTTL,
    original: Callable[..., WriteResult],
    key: str,
    value: str,
    ttl: int | None = None,
    handle_raft_error: bool = True,
    **kwargs: object,
) -> WriteResult:
    write = functools.partial(original, key, value, ttl, handle_raft_error, **kwargs)
    held_since = store.kbpg_leases.held_since
    started = seconds_since_boot()
    is_renewal = kwargs.get("prevValue") == value
    is_held = ttl is not None and started - held_since.get(key, -math.inf) < ttl
    if ttl and is_renewal and is_held:
        renewal = store.kbpg_leases.renewals.submit(write)
        result = renew_or_extend(renewal, lambda: extend_on_all_members(store, key, value, ttl))
    else:
        result = write()
    if ttl and result is not False:
        held_since[key] = started
    return result


@HOOKS.replaces(KVStoreTTL, KVStoreTTL.delete)
def release_and_delete(
    store: KVStoreTTL, original: Callable[..., bool], key: str, recursive: bool = False, **kwargs: object
) -> bool:
    """A deletion that times out may still be committed, so the lease must not be extended any more."""
    store.kbpg_leases.held_since.pop(key, None)
    return original(key, recursive, **kwargs)
