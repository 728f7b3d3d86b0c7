"""What this package adds to the core."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kbpg.capability import Capability, CommandEntry, StepEntry

if TYPE_CHECKING:
    from kbpg.health.diagnosis_hooks import DiagnosisHooks
    from kbpg.steps.hooks import InstallHooks


class Monitoring(Capability):
    """Metrics exporters, Prometheus and alerts."""

    commands = (
        CommandEntry(
            "monitoring",
            "kbpg.monitoring.cli.monitoring",
            "export health checks as metrics; Prometheus files",
            before="validate",
        ),
    )
    steps = (
        StepEntry(
            8,
            "monitoring",
            "kbpg.monitoring.steps.s08_monitoring",
            "metrics exporters on every host, and Prometheus",
        ),
    )

    def install(self) -> InstallHooks:
        from kbpg.monitoring.steps.hooks import INSTALL

        return INSTALL

    def diagnosis(self) -> DiagnosisHooks:
        from kbpg.monitoring.health.diagnosis import DIAGNOSIS

        return DIAGNOSIS
