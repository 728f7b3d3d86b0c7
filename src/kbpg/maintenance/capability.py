"""Unattended maintenance."""

from __future__ import annotations

from kbpg.engine.capability import Capability, CommandEntry, HookKind, StepEntry

MAINTENANCE = Capability(
    commands=(
        CommandEntry(
            "maintenance",
            "kbpg.maintenance.cli.maintenance",
            "unattended updates in a maintenance window",
            before="reboot",
        ),
    ),
    steps=(
        StepEntry(
            11,
            "maintenance",
            "kbpg.maintenance.steps.s11_maintenance",
            "record the maintenance window, to detect a missed one",
        ),
    ),
    hooks={
        HookKind.DIAGNOSIS: "kbpg.maintenance.health.diagnosis:DIAGNOSIS",
        HookKind.DRILL: "kbpg.maintenance.drills.hooks:HOOKS",
    },
)
