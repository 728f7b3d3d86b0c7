"""Metrics exporters, Prometheus and alerts."""

from kbpg.engine.capability import Capability, CommandEntry, HookKind, StepEntry

MONITORING = Capability(
    commands=(
        CommandEntry(
            "monitoring",
            "kbpg.capabilities.monitoring.cli",
            "health checks as metrics; test alert; Prometheus files",
            before="validate",
        ),
    ),
    steps=(
        StepEntry(
            8,
            "monitoring",
            "kbpg.capabilities.monitoring.s08_monitoring",
            "metrics exporters on every host, and Prometheus",
        ),
    ),
    hooks={
        HookKind.INSTALL: "kbpg.capabilities.monitoring.install_hooks:INSTALL",
        HookKind.DIAGNOSIS: "kbpg.capabilities.monitoring.diagnosis:DIAGNOSIS",
    },
)
