"""A standby site's copy of the state of an upgrade at the source."""

from dataclasses import replace

from kbpg.capabilities.migration.operations.settings import new_side, present_side
from kbpg.capabilities.migration.services.state import (
    AWAITING_STANDBY,
    FINISHING,
    STANDBY,
    UNDOING,
    MigrationProgress,
    Upgrade,
    read_upgrade,
)
from kbpg.capabilities.sites.cluster import SiteCluster
from kbpg.engine.model import Runtime
from kbpg.services.state_file import UPGRADE_STATE


class Standby:
    """`runtime` has the hosts that are reachable, if any. `state` is None unless one of them has a state file."""

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime
        self.cluster = SiteCluster(runtime)
        self.state = read_upgrade(runtime)

    @property
    def unreachable(self) -> list[str]:
        return [
            host.name for host in self.runtime.context.inventory.hosts if host.name not in self.runtime.hosts
        ]

    def first_state(self, source: Upgrade) -> Upgrade:
        """Raises `Refused` if this site's settings cannot be derived for the new version."""
        old = replace(present_side(self.runtime.context), hosts=())
        new = new_side(old, source.new.major, source.stamp)
        return Upgrade(source.stamp, source.in_place, old, new, old.major, size=source.size, role=STANDBY)

    def follow(self, source: Upgrade) -> None:
        """Record the source's phase and serving version, unless this site is done. Raises `HostError`."""
        if self.state is None and source.phase == AWAITING_STANDBY:
            return
        phase = source.phase
        if phase == AWAITING_STANDBY:
            phase = FINISHING if source.serving == source.new.major else UNDOING
        desired = replace(self.state or self.first_state(source), phase=phase, serving=source.serving)
        if desired != self.state:
            progress = MigrationProgress(self.runtime, UPGRADE_STATE, desired)
            progress.record()
            self.state = progress.state

    def remove_state(self) -> None:
        UPGRADE_STATE.clear(self.runtime, self.runtime.context.db_names)
        self.state = None
