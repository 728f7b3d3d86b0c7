"""Read and change the role of one site's cluster."""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from kbpg.capabilities.sites.state import SiteReport, site_fact, site_name, site_reports
from kbpg.cluster.node_progress import NodeProgress
from kbpg.cluster.patroni_change import patch_dynamic_config
from kbpg.cluster.switchover import write_directly
from kbpg.common.errors import HostError, NotConverged, Refused
from kbpg.common.local import format_kbpg_command
from kbpg.engine.model import Runtime
from kbpg.inventory.site import SITE_KEY
from kbpg.services.patroni import NodeFact
from kbpg.services.standby_site import standby_cluster_config

TIMEOUT = 120.0
"""Seconds for a site to act on a change of its role."""
CLONE_STALL_TIMEOUT = 900.0
"""A clone begins with a checkpoint at the other site, whose progress cannot be seen from this one."""


def next_epoch(*reports: SiteReport) -> int:
    """The time orders promotions that did not know of each other."""
    return max(int(time.time()), *(each.highest_epoch + 1 for each in reports))


@dataclass(frozen=True)
class SiteCluster:
    runtime: Runtime

    @property
    def name(self) -> str:
        return site_name(self.runtime.context.inventory)

    def command(self, *words: str) -> str:
        return format_kbpg_command(self.runtime.context.inventory.path, *words)

    def reports(self) -> dict[str, SiteReport]:
        context = self.runtime.context
        names = [name for name in context.db_names if name in self.runtime.hosts]
        return site_reports(context, self.runtime.refresh_facts(dict.fromkeys(names, (site_fact(context),))))

    def read(self) -> tuple[str, SiteReport]:
        """Return the leader and its report, or those of another node. Raises `Refused` if none responds."""
        for found in self.reports().items():
            return found
        raise Refused(f"no node of site {self.name} is responding", hint=self.command("diagnose"))

    def read_state(self) -> SiteReport:
        return self.read()[1]

    def await_leader(
        self,
        what: str,
        condition: Callable[[SiteReport], object],
        seconds: float = TIMEOUT,
        over: Callable[[], bool] | None = None,
    ) -> tuple[str, SiteReport]:
        for _ in self.runtime.poll(seconds, some=self.runtime.context.db_names, over=over):
            for host, report in self.reports().items():
                if report.leader and condition(report):
                    return host, report
        raise NotConverged(
            f"timed out after {seconds:.0f} s waiting for site {self.name} to {what}",
            hint=self.command("diagnose"),
        )

    def await_streaming(self) -> str:
        """Return the standby leader, once it streams. It may take any time to clone the source or replay first."""
        progress = NodeProgress(self.runtime, self.runtime.context.topology.promotable, CLONE_STALL_TIMEOUT)
        host, _ = self.await_leader(
            "stream", lambda report: report.streaming, CLONE_STALL_TIMEOUT, over=progress.has_stalled
        )
        return host

    def await_writable(self) -> str:
        """Return the primary, once it has committed a write. It may take any time to replay its WAL first."""
        runtime = self.runtime
        progress = NodeProgress(runtime, runtime.context.topology.promotable, TIMEOUT)
        host, _ = self.await_leader(
            "accept writes", lambda report: report.writable and not report.standby, over=progress.has_stalled
        )
        runtime.poll(TIMEOUT, each=[host]).retry(
            lambda: write_directly(runtime.context, runtime.hosts[host]), HostError
        )
        return host

    def require_not_paused(self) -> None:
        node = self.runtime.read(NodeFact(self.runtime.context.inventory.ports.patroni), self.read()[0])
        if node and node.paused:
            raise Refused(f"Patroni is paused at site {self.name}", hint=self.command("resume"))

    def patch(self, body: Mapping[str, Any]) -> None:
        patch_dynamic_config(self.runtime, self.read()[0], body)

    def record(self, **state: int | str | None) -> None:
        self.patch({SITE_KEY: state})

    def standby_patch(self, **state: int | str | None) -> dict[str, Any]:
        return {"standby_cluster": standby_cluster_config(self.runtime.context.inventory), SITE_KEY: state}

    def make_source(self, epoch: int) -> None:
        cleared = dict.fromkeys(("expects", "releasing", "superseded_by", "cloning"))
        self.patch({"standby_cluster": None, SITE_KEY: {"epoch": epoch, **cleared}})
