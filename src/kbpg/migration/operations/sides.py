"""An upgrade in progress: its state, and a `Site` for each of its two clusters."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from kbpg.cluster.replicas import find_primary
from kbpg.engine.context import Context
from kbpg.engine.model import Site, Stage, Status, Step
from kbpg.engine.run import Run
from kbpg.errors import NotConverged, Refused
from kbpg.migration.services import agent
from kbpg.migration.services.state import (
    RUNNING,
    MigrationProgress,
    Upgrade,
    side_context,
)
from kbpg.services.state_file import UPGRADE_STATE
from kbpg.steps import ALL

PRIMARY_MARGIN = 20.0
"""Seconds, on top of the leader lock's lifetime, for a cluster to have a primary."""


def await_primary(site: Site) -> str:
    """Return the primary, once a failover in progress has ended. Raises `Refused`."""
    if any(name in site.hosts and not site.hosts[name].connection_error() for name in site.context.db_names):
        with suppress(Refused):
            attempts = site.poll(site.context.inventory.timers.ttl + PRIMARY_MARGIN)
            return attempts.retry(lambda: find_primary(site), Refused)
    major, names = site.context.inventory.versions.postgresql, ", ".join(site.context.db_names)
    raise Refused(f"the PostgreSQL {major} cluster on {names} has no primary", hint="kbpg diagnose")


def apply_step(site: Site, step: Step, hosts: Sequence[str] = ()) -> None:
    """Apply a step to `hosts`, or to all that are connected. Raises `KbpgError`."""
    connected = {name: host for name, host in site.hosts.items() if not host.connection_error()}
    context = site.context.limited_to(hosts or connected)
    report = Run(context, connected, site.controller, watched=False).apply([step])
    for failed in report.outcomes_with_status(Status.FAILED):
        raise failed.error or NotConverged(f"{failed.place}: {failed.resource}", detail=failed.lines)


def apply_stages(site: Site, number: int, titles: Collection[str] = (), hosts: Sequence[str] = ()) -> None:
    """Apply the step with this number, or only its stages with these titles."""
    step = ALL[number]

    def stages(context: Context) -> list[Stage]:
        return [each for each in step.stages(context) if not titles or each.title in titles]

    apply_step(site, replace(step, stages=stages), hosts)


class Sides(MigrationProgress[Upgrade]):
    """The two clusters of an upgrade, and the agent commands on their primaries."""

    def __init__(self, site: Site, state: Upgrade, *, skip_checksums: bool = False) -> None:
        super().__init__(site, UPGRADE_STATE, state)
        self.hosts, self.skip_checksums = site.hosts, skip_checksums

    def site(self, major: int) -> Site:
        return replace(self._site, context=side_context(self._site.context, self.state, major))

    @property
    def serving(self) -> Site:
        return self.site(self.state.serving)

    @property
    def other(self) -> Site:
        return self.site(self.state.other_side.major)

    def call(self, major: int, command: str, **arguments: object) -> Any:
        """Run an agent command for the primary of the cluster of this version, on its host."""
        site = self.site(major)
        return agent.call_agent(
            self.hosts[await_primary(site)], command, server=agent.local_server(site.context), **arguments
        )

    def call_for_both(self, command: str, **arguments: object) -> Any:
        """Run an agent command that concerns both clusters, on the serving primary's host."""
        host = self.hosts[await_primary(self.serving)]
        return agent.call_with_progress(host, command, self.say, **arguments, **self.link_arguments())

    def link_arguments(self) -> dict[str, object]:
        """Return the arguments of a command on the serving primary that concerns both clusters."""
        context = self.serving.context
        return {
            "source": agent.local_server(context),
            "target": agent.remote_primary(context, self.state.other_side.hosts),
            "databases": self.state.slots(self.state.serving),
        }

    def update_subscriptions(self) -> None:
        """Let each cluster find the other's primary among the hosts that the other has now."""
        if self.state.phase == RUNNING and not self.state.in_place:
            for side in (self.state.old, self.state.new):
                self.subscribe(side.major)

    def subscribe(self, major: int, start: str = "") -> None:
        """Make the cluster of this version follow the other one, on the hosts that the other one has now."""
        source = self.state.new if major == self.state.old.major else self.state.old
        conninfo = agent.remote_primary(self.site(major).context, source.hosts)
        self.call(major, "subscribe", source=conninfo, databases=self.state.slots(source.major), start=start)
