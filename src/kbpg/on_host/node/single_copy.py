"""Return to strict mode after an operation that has left one node, whether or not kbpg is still running.

kbpg turns `synchronous_mode_strict` off and sets `SUSPENDED_KEY` in the dynamic configuration. The primary reverts
both once a replica confirms its commits. See docs/adr/0005-synchronous-quorum.md.
"""

from __future__ import annotations

import logging
import time

from kbpg.on_host.node.adapter.node import PRIMARY_ROLES, Node, StoredConfig

SUSPENDED_KEY = "kbpg_strict_suspended"
UNUSED_TIMEOUT = 60.0
"""Seconds after which the suspension ends although the primary was never alone: it is set before the replicas go."""
STANDBYS_QUERY = "select pid from pg_stat_get_wal_senders() where sync_state in ('sync', 'quorum')"

logger = logging.getLogger("kbpg")


class StrictModeSuspension:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._ends_at: float | None = None
        """The time from which a synchronous standby ends it."""
        self._request: object = None
        """The key's value, which each operation changes."""

    def end_if_due(self) -> None:
        node = self._node
        config = node.store.config
        if not (config and config.data.get(SUSPENDED_KEY) and self._is_primary()):
            self._ends_at = None
            return
        if config.data[SUSPENDED_KEY] != self._request:
            self._request = config.data[SUSPENDED_KEY]
            self._ends_at = None
        now = time.monotonic()
        try:
            if not self._has_synchronous_standby():
                self._ends_at = now
            elif self._ends_at is None:
                self._ends_at = now + UNUSED_TIMEOUT
            elif now >= self._ends_at:
                self._end(config)
        except Exception as error:  # noqa: BLE001 (Patroni handles a failure of PostgreSQL or the store)
            logger.warning("could not return to strict mode: %s", error)

    def _is_primary(self) -> bool:
        postgres = self._node.postgres
        return self._node.is_leader and postgres.is_running and postgres.role in PRIMARY_ROLES

    def _has_synchronous_standby(self) -> bool:
        return self._node.store.lists_own_standby and bool(self._node.postgres.query(STANDBYS_QUERY))

    def _end(self, config: StoredConfig) -> None:
        logger.info("a replica confirms commits: returning to strict mode")
        others = {key: value for key, value in config.data.items() if key != SUSPENDED_KEY}
        self._node.store.write_config(others | {"synchronous_mode_strict": True}, replacing=config)
