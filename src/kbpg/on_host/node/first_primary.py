"""Keep outdated and removed nodes from taking the leader lock (docs/adr/0034-first-primary.md).

In an empty consensus store, only a running primary may take it, or the node that kbpg has chosen.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress

from kbpg.common.durable import fsync
from kbpg.on_host.node import decisions, startup
from kbpg.on_host.node.adapter.node import Node
from kbpg.on_host.node.decisions import EmptyStoreRule

CHOSEN = "first-primary"
"""A file that kbpg writes to `startup.STATE`. It contains the prefix of the keys that it applies to."""
EMPTY_STORE = "the consensus store is empty, and another node may have more data: run kbpg apply-all"

logger = logging.getLogger("kbpg")


def is_chosen(node: Node) -> bool:
    try:
        return (startup.STATE / CHOSEN).read_text() == node.store.key_prefix
    except OSError:
        return False


def is_removed(node: Node) -> bool:
    """A registered node stays a member until kbpg stops it."""
    if node.store.has_member(node.name):
        return False
    return decisions.is_unlisted(node.settings.address, node.store.host_lists())


def may_take_lock(node: Node, patroni_agrees: Callable[[], bool]) -> bool:
    if is_removed(node):
        return False
    if not node.store.is_empty:
        return patroni_agrees()
    rule = decisions.empty_store_rule(
        is_failover_candidate=node.store.failover_candidate == node.name,
        may_be_primary=node.postgres.is_starting or node.postgres.is_primary(),
        is_paused=node.is_paused,
        is_chosen=is_chosen(node),
    )
    match rule:
        case EmptyStoreRule.PATRONI_DECIDES:
            return patroni_agrees()
        case EmptyStoreRule.LEAD_UNLESS_PRIMARY_EXISTS:
            return not node.is_any_member_primary()
        case EmptyStoreRule.WAIT:
            logger.warning(EMPTY_STORE)
            return False


def is_deliberate_promotion(node: Node) -> bool:
    """kbpg has compared the nodes' WAL, or a running primary has handed its role over."""
    if node.store.is_switchover_requested or node.store.failover_candidate == node.name:
        return True
    return node.store.is_empty and is_chosen(node)


def remove_used_choice(node: Node) -> None:
    """`is_empty` is of no use here: while the store is unreachable, it shows the keys of the former one."""
    if node.store.is_reachable_with_keys:
        with suppress(OSError):
            (startup.STATE / CHOSEN).unlink()
            fsync(startup.STATE)
