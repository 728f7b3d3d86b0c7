"""Change data capture: publications, and logical slots that survive a failover."""

from __future__ import annotations

from kbpg.engine.capability import Capability, CommandEntry, HookKind

CDC = Capability(
    commands=(
        CommandEntry(
            "slots", "kbpg.cdc.cli.slots", "list, reset and drop logical replication slots", before="pause"
        ),
    ),
    hooks={
        HookKind.SERVICE: "kbpg.cdc.services.hooks:HOOKS",
        HookKind.SWITCHOVER: "kbpg.cdc.cluster.hooks:HOOKS",
        HookKind.INSTALL: "kbpg.cdc.steps.hooks:INSTALL",
        HookKind.DIAGNOSIS: "kbpg.cdc.health.diagnosis:DIAGNOSIS",
        HookKind.DRILL: "kbpg.cdc.drills.hooks:HOOKS",
    },
)
