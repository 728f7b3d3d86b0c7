"""Rules for the intervals and timeouts of Patroni and HAProxy."""

from collections.abc import Iterator

from kbpg.inventory.model import Inventory
from kbpg.inventory.rules.registry import Violation, rule
from kbpg.inventory.services import UNPATCHED_MIN_TTL


@rule("timers.ttl", "timers.loop_wait", "timers.retry_timeout")
def check_timers(inventory: Inventory) -> Iterator[Violation]:
    t = inventory.timers
    needed = t.loop_wait + 2 * t.retry_timeout
    if needed > t.ttl:
        yield (
            ("timers", "ttl"),
            f"Patroni requires loop_wait + 2 * retry_timeout <= ttl, got {t.loop_wait} + 2 * {t.retry_timeout} "
            f"= {needed} > {t.ttl}",
        )


@rule("timers.stall_timeout")
def check_stall_timeout(inventory: Inventory) -> Iterator[Violation]:
    if 0 < (seconds := inventory.timers.stall_timeout) < 10:
        yield (
            ("timers", "stall_timeout"),
            f"expected 0 or at least 10, got {seconds}: a busy disk can take that long",
        )


@rule("haproxy.replica_max_delay")
def check_replica_max_delay(inventory: Inventory) -> Iterator[Violation]:
    if 0 < (seconds := inventory.haproxy.replica_max_delay) < 5:
        yield (
            ("haproxy", "replica_max_delay"),
            f"expected 0 or at least 5, got {seconds}: it is not measured that exactly",
        )


@rule("timers.ttl", "build.patch_patroni")
def check_unpatched_patroni_ttl(inventory: Inventory) -> Iterator[Violation]:
    if not inventory.build.patch_patroni and inventory.timers.ttl < UNPATCHED_MIN_TTL:
        yield (
            ("build", "patch_patroni"),
            f"unpatched Patroni needs a ttl of {UNPATCHED_MIN_TTL} s or more, got {inventory.timers.ttl}: "
            "set failover: fast, or build.patch_patroni: auto",
        )


@rule("haproxy.check_interval", "haproxy.check_fast_interval")
def check_haproxy_intervals(inventory: Inventory) -> Iterator[Violation]:
    h = inventory.haproxy
    if h.check_fast_interval > h.check_interval:
        yield (
            ("haproxy", "check_fast_interval"),
            f"expected no more than check_interval ({h.check_interval}), got {h.check_fast_interval}",
        )
