"""Let commits wait for a standby from the instant at which this node is promoted.

PostgreSQL makes them wait only once the checkpointer has loaded a `synchronous_standby_names` that is not empty.
Patroni sets that just before the promotion, when a slow restartpoint may keep the checkpointer busy. So a standby has
a value from its start, which has no other effect in recovery. See docs/adr/0005-synchronous-quorum.md.
"""

from __future__ import annotations

import logging

from kbpg.on_host.node.adapter.node import REPLICA, STANDBY_LEADER, Node
from kbpg.on_host.node.strict import NO_STANDBY

logger = logging.getLogger("kbpg")


def prepare_standby(node: Node) -> None:
    """Call this before PostgreSQL is started as a standby."""
    if node.in_synchronous_mode:
        node.postgres.set_synchronous_standby_names(NO_STANDBY)


def prepare_running_standby(node: Node) -> None:
    """Synchronous mode may have been turned on since its start."""
    is_standby = node.postgres.is_running and node.postgres.role in (REPLICA, STANDBY_LEADER)
    is_being_promoted = node.has_lock and not node.in_standby_cluster
    if is_standby and not is_being_promoted:
        try:
            prepare_standby(node)
        except OSError as error:
            logger.warning("could not set synchronous_standby_names: %s", error)
