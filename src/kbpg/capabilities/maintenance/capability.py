"""Unattended maintenance."""

from kbpg.engine.capability import Capability, CommandEntry, HookKind, StepEntry

MAINTENANCE = Capability(
    commands=(
        CommandEntry(
            "maintenance",
            "kbpg.capabilities.maintenance.cli",
            "unattended updates in a maintenance window",
            before="reboot",
        ),
    ),
    steps=(
        StepEntry(
            11,
            "maintenance",
            "kbpg.capabilities.maintenance.s11_maintenance",
            "record the maintenance window, to detect a missed one",
        ),
    ),
    hooks={
        HookKind.DIAGNOSIS: "kbpg.capabilities.maintenance.diagnosis:DIAGNOSIS",
        HookKind.DRILL: "kbpg.capabilities.maintenance.soak:HOOKS",
    },
)
