"""The order in which kbpg's rules take effect in Patroni's HA loop. Patroni's own method always comes last."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

from kbpg.on_host.node import commit_wait, first_primary, startup, verify_periodically
from kbpg.on_host.node.adapter.node import STANDBY_LEADER, WRITABLE_ROLES, Node
from kbpg.on_host.node.election import Election
from kbpg.on_host.node.failover_request import FailoverRequests
from kbpg.on_host.node.monitor import Monitor
from kbpg.on_host.node.single_copy import StrictModeSuspension
from kbpg.on_host.node.site import LocalSite
from kbpg.on_host.node.table_statistics import TableStatistics
from kbpg.on_host.node.timeline import TimelineCheck

logger = logging.getLogger("kbpg")


class Extension:
    def __init__(self, node: Node, monitor: Monitor) -> None:
        self.node = node
        self.monitor = monitor
        self.timelines = TimelineCheck(node)
        self.election = Election(node)
        self.requests = FailoverRequests(node)
        self.suspension = StrictModeSuspension(node)
        self.site = LocalSite(node)

    def start(self) -> None:
        self.monitor.start()
        self.site.start()
        TableStatistics(self.node).start()
        verify_periodically.start(self.node)

    def run_cycle(self, patroni_cycle: Callable[[], str]) -> str:
        """Return the line for Patroni's log. A fenced node skips Patroni's cycle, which would start PostgreSQL."""
        if reason := self.site.enforce():
            return f"fenced: {reason}"
        if reason := self.monitor.fence.enforce():
            return f"fenced: {reason}"
        self.timelines.observe_cluster(is_streaming=self.monitor.wal.sample.last_message is not None)
        self.election.begin_cycle()
        self.requests.begin_cycle()
        startup.remove_markers()
        was_chosen = first_primary.is_chosen(self.node)
        message = patroni_cycle()
        if was_chosen:
            first_primary.remove_used_choice(self.node)
        self.suspension.end_if_due()
        commit_wait.prepare_running_standby(self.node)
        return message

    def publish_status(self, patroni_publishes: Callable[[], bool]) -> bool:
        if first_primary.is_removed(self.node):
            logger.warning(startup.REMOVED)
            return False
        written = patroni_publishes()
        if written:
            self.monitor.store_has_responded()
        return written

    def may_take_lock(self, patroni_agrees: Callable[[], bool]) -> bool:
        if self.site.clones_first:
            # After a new clone, the store still has the positions and voters of the data that was set aside
            return not self.node.postgres.is_starting
        if self.monitor.yields_election():
            return False
        wins_election = partial(self.election.may_take_lock, patroni_agrees)
        is_up_to_date = partial(first_primary.may_take_lock, self.node, wins_election)
        has_latest_timeline = partial(self.timelines.may_take_lock, is_up_to_date)
        return self.requests.may_take_lock(has_latest_timeline)

    def promote(self, patroni_promotes: Callable[[], str]) -> str:
        """Patroni calls this in every cycle in which the node has the leader lock, also once it is the primary."""
        postgres = self.node.postgres
        if not postgres.is_primary() and (reason := self.site.why_not_promote()):
            return f"not promoting: {reason}"
        if self.site.is_paired and postgres.role == STANDBY_LEADER:
            self.site.choose_synchronous_standbys()
        if postgres.role in WRITABLE_ROLES or postgres.is_primary() or self.timelines.may_promote():
            return patroni_promotes()
        if self.timelines.later_timeline:
            self.node.release_lock()
        return "not promoting: another node may have later commits"
