"""What this package adds to the core."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from kbpg.capability import Capability, CommandEntry

if TYPE_CHECKING:
    from kbpg.drills.hooks import DrillHooks
    from kbpg.engine.model import Site
    from kbpg.health.diagnosis_hooks import DiagnosisHooks
    from kbpg.steps.hooks import InstallHooks


class Cdc(Capability):
    """Change data capture: publications, and logical slots that survive a failover."""

    commands = (
        CommandEntry(
            "slots", "kbpg.cdc.cli.slots", "list, reset and drop logical replication slots", before="pause"
        ),
    )

    def install(self) -> InstallHooks:
        from kbpg.cdc.steps.hooks import INSTALL

        return INSTALL

    def diagnosis(self) -> DiagnosisHooks:
        from kbpg.cdc.health.diagnosis import DIAGNOSIS

        return DIAGNOSIS

    def drills(self) -> DrillHooks:
        from kbpg.cdc.drills.hooks import HOOKS

        return HOOKS

    def slot_names(self, config: Mapping[str, Any]) -> Sequence[str]:
        from kbpg.cdc.services.slots import managed_slot_names

        return managed_slot_names(config)

    def before_switchover(self, site: Site, candidate: str) -> None:
        from kbpg.cdc.cluster.slots import require_slots_on_replicas

        require_slots_on_replicas(site, candidate)
