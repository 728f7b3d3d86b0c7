"""Metrics exporters, Prometheus and alerts."""

from __future__ import annotations

from kbpg.engine.capability import Capability, CommandEntry, HookKind, StepEntry

MONITORING = Capability(
    commands=(
        CommandEntry(
            "monitoring",
            "kbpg.monitoring.cli.monitoring",
            "health checks as metrics; test alert; Prometheus files",
            before="validate",
        ),
    ),
    steps=(
        StepEntry(
            8,
            "monitoring",
            "kbpg.monitoring.steps.s08_monitoring",
            "metrics exporters on every host, and Prometheus",
        ),
    ),
    hooks={
        HookKind.INSTALL: "kbpg.monitoring.steps.hooks:INSTALL",
        HookKind.OPERATION: "kbpg.monitoring.operations.hooks:HOOKS",
        HookKind.DIAGNOSIS: "kbpg.monitoring.health.diagnosis:DIAGNOSIS",
    },
)
