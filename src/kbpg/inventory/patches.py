"""Which of the files in templates/patroni/patches an inventory needs. docs/patroni.md has their reasons."""

from collections.abc import Iterator

from kbpg.inventory.consensus import EARLY_FAILSAFE, RAFT_PATCHES
from kbpg.inventory.document import version_tuple
from kbpg.inventory.model import Inventory
from kbpg.inventory.services import UNPATCHED_MIN_TTL, Timers

CONNECT_TIMEOUT = "connect-timeout.patch"
POLL_INTERVAL = "poll-interval.patch"
SHORT_TTL = "short-ttl.patch"
FOR_INSTANT = (SHORT_TTL, CONNECT_TIMEOUT, POLL_INTERVAL, "shutdown-wait.patch")
ALL_FEATURES = (*FOR_INSTANT, *RAFT_PATCHES, *EARLY_FAILSAFE)

THREAD_POOL_SINCE = {(3, 3): (3, 3, 9), (4, 0): (4, 0, 8), (4, 1): (4, 1, 1)}
"""By branch: the first release whose REST API waits for its connections at shutdown."""
REST_FIXED_IN = (4, 1, 6)
"""It closes idle connections after 5 s, and no longer waits for them."""


def needed_patches(inventory: Inventory) -> frozenset[str]:
    setting = inventory.build.patch_patroni
    if setting is False:
        return frozenset()
    for_features = _feature_patches(inventory) if setting == "auto" else ALL_FEATURES
    return frozenset({*for_features, *_release_patches(inventory.versions.patroni)})


def omitted_patches(inventory: Inventory) -> frozenset[str]:
    """Return the patches that other settings would need."""
    return frozenset(ALL_FEATURES) - needed_patches(inventory)


def timer_patches(inventory: Inventory, timers: Timers) -> frozenset[str]:
    """Return the patches that every node must have before the cluster gets these timers."""
    found = {SHORT_TTL} if timers.ttl < UNPATCHED_MIN_TTL else set()
    if _watchdog_precedes_failsafe_mode(inventory, timers):
        found.update(inventory.store_profile.failsafe_patches)
    return frozenset(found if inventory.build.patch_patroni else ())


def _feature_patches(inventory: Inventory) -> Iterator[str]:
    yield from inventory.store_profile.patches
    yield from timer_patches(inventory, inventory.timers)
    if inventory.timers.ttl < UNPATCHED_MIN_TTL:
        yield from FOR_INSTANT


def _release_patches(version: str) -> list[str]:
    release = version_tuple(version)
    if release >= REST_FIXED_IN:
        return []
    if release >= THREAD_POOL_SINCE.get((release[0], release[1]), REST_FIXED_IN):
        return ["rest-idle-timeout.patch", "rest-shutdown.patch"]
    return ["rest-idle-timeout.patch"]


def _watchdog_precedes_failsafe_mode(inventory: Inventory, timers: Timers) -> bool:
    """If etcd hangs, Patroni spends one `retry_timeout` on its request, and one more on the list of members."""
    failsafe_mode_begins = timers.loop_wait + 2 * timers.retry_timeout
    watchdog_fences = timers.ttl - timers.retry_timeout - 1  # `Timers.limit` in on_host/node/watchdog.py
    has_both = inventory.cluster.failsafe_mode and inventory.has_failover
    return has_both and watchdog_fences <= failsafe_mode_begins
