"""An upgrade in progress: its state, and a `Runtime` for each of its two clusters."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from kbpg.capabilities.migration.operations.standby_state import Standby
from kbpg.capabilities.migration.services import agent
from kbpg.capabilities.migration.services.state import (
    CUTTING_OVER,
    RUNNING,
    MigrationProgress,
    Upgrade,
    side_context,
    united_context,
)
from kbpg.cluster.patroni_change import await_stored_configuration
from kbpg.cluster.replicas import find_primary
from kbpg.common.errors import KbpgError, NotConverged, Refused
from kbpg.engine.context import Context
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.model import Runtime, Stage, Status, Step
from kbpg.engine.run import Run
from kbpg.inventory.model import Inventory
from kbpg.on_host.migration.messages import MigrationRequest, Parameters, Subscribe, UpgradeLink
from kbpg.on_host.protocol import Reply
from kbpg.services.state_file import UPGRADE_STATE
from kbpg.steps import all_steps
from kbpg.steps.selection import StageId, select_stages

PRIMARY_MARGIN = 20.0
"""Seconds, on top of the leader lock's lifetime, for a cluster to have a primary."""


def await_primary(runtime: Runtime) -> str:
    """Return the primary, once a failover in progress has ended. Raises `Refused`."""
    if any(
        name in runtime.hosts and not runtime.hosts[name].connection_error()
        for name in runtime.context.db_names
    ):
        with suppress(Refused):
            attempts = runtime.poll(runtime.context.inventory.timers.ttl + PRIMARY_MARGIN)
            return attempts.retry(lambda: find_primary(runtime), Refused)
    major = runtime.context.inventory.versions.postgresql
    names = ", ".join(runtime.context.db_names)
    raise Refused(f"the PostgreSQL {major} cluster on {names} has no primary", hint="kbpg diagnose")


def await_configuration(runtime: Runtime) -> None:
    """Wait until a cluster that has started on converted data has its configuration in the consensus store.

    Raises `Refused` or `NotConverged`.
    """
    primary = await_primary(runtime)
    if not await_stored_configuration(runtime, primary):
        raise NotConverged(
            f"timed out waiting for Patroni on {primary} to store its configuration",
            hint="kbpg diagnose",
        )


def apply_step(runtime: Runtime, step: Step, hosts: Sequence[str] = ()) -> None:
    """Apply a step to `hosts`, or to all that are connected. Raises `KbpgError`."""
    connected = {name: host for name, host in runtime.hosts.items() if not host.connection_error()}
    context = runtime.context.limited_to(hosts or connected)
    report = Run(context, connected, runtime.controller, watched=False).apply([step])
    for failed in report.outcomes_with_status(Status.FAILED):
        raise failed.error or NotConverged(f"{failed.place}: {failed.resource}", detail=failed.lines)


def apply_stages(
    runtime: Runtime, number: int, only: Sequence[StageId] = (), hosts: Sequence[str] = ()
) -> None:
    step = all_steps(runtime.context.capabilities)[number]

    def stages(context: Context) -> Sequence[Stage]:
        every = step.stages(context)
        return select_stages(every, only) if only else every

    apply_step(runtime, replace(step, stages=stages), hosts)


class Sides(MigrationProgress[Upgrade]):
    """The two clusters of an upgrade, and the agent commands on their primaries.

    Each recorded state is copied to the `standby` site, as far as that is reachable.
    """

    def __init__(
        self,
        runtime: Runtime,
        state: Upgrade,
        standby: Standby | None = None,
        *,
        skip_checksums: bool = False,
    ) -> None:
        super().__init__(runtime, UPGRADE_STATE, state)
        self.hosts = runtime.hosts
        self.standby = standby
        self.skip_checksums = skip_checksums

    def _save_on_majority(self, state: Upgrade) -> Upgrade:
        if self.standby and state.phase == CUTTING_OVER and state.serving == state.old.major:
            self.standby.follow(state)  # it must refuse a promotion before the new version accepts a write
        saved = super()._save_on_majority(state)
        if self.standby:
            with suppress(KbpgError):  # the command reports that at its end
                self.standby.follow(saved)
        return saved

    def runtime(self, major: int) -> Runtime:
        return replace(self._runtime, context=side_context(self._runtime.context, self.state, major))

    def with_all_proxies(self, major: int) -> Runtime:
        """Return the cluster of this version, with the standby site's proxies as well as its own."""
        runtime = self.runtime(major)
        if self.standby is None:
            return runtime
        inventory = runtime.context.inventory
        theirs = self.standby.runtime
        both = inventory.model_copy(update={"proxies": inventory.proxies + theirs.context.inventory.proxies})
        context = replace(runtime.context, inventory=both)
        hosts = {**runtime.hosts, **theirs.hosts}
        return make_cluster_runtime(context, hosts, runtime.controller, lambda _, text: runtime.report(text))

    @property
    def united(self) -> Runtime:
        """All db hosts as nodes of the serving cluster."""
        return replace(self._runtime, context=united_context(self._runtime.context, self.state.serving_side))

    @property
    def inventory(self) -> Inventory:
        return self._runtime.context.inventory

    @property
    def serving(self) -> Runtime:
        return self.runtime(self.state.serving)

    @property
    def other(self) -> Runtime:
        return self.runtime(self.state.other_side.major)

    @property
    def server(self) -> Parameters:
        """How the agent connects to PostgreSQL on its own host, in either cluster."""
        return agent.local_server(self._runtime.context)

    @property
    def link(self) -> UpgradeLink:
        """How the agent on the serving primary's host connects to both clusters."""
        target = agent.remote_primary(self.serving.context, self.state.other_side.voters(self.inventory))
        return UpgradeLink(self.server, target, list(self.state.slots(self.state.serving)))

    def call(self, major: int, request: MigrationRequest[Reply]) -> Reply:
        """Call the agent on the primary's host of the cluster of this version."""
        return agent.call_agent(self.hosts[await_primary(self.runtime(major))], request)

    def call_for_both(self, request: MigrationRequest[Reply]) -> Reply:
        """Call the agent on the serving primary's host, with a request that concerns both clusters."""
        host = self.hosts[await_primary(self.serving)]
        return agent.call_with_progress(host, request, self.report)

    def update_subscriptions(self) -> None:
        """Let each cluster find the other's primary among the hosts that the other has now."""
        if self.state.phase == RUNNING and not self.state.in_place:
            for side in (self.state.old, self.state.new):
                self.subscribe(side.major)

    def subscribe(self, major: int, start: str = "") -> None:
        """Make the cluster of this version follow the other one, on the hosts that the other one has now."""
        source = self.state.new if major == self.state.old.major else self.state.old
        conninfo = agent.remote_primary(self.runtime(major).context, source.voters(self.inventory))
        self.call(major, Subscribe(self.server, conninfo, self.state.slots(source.major), start))
