"""Change data capture: publications, and logical slots that survive a failover."""

from kbpg.engine.capability import Capability, CommandEntry, HookKind

CDC = Capability(
    commands=(
        CommandEntry(
            "slots",
            "kbpg.capabilities.cdc.cli",
            "list, reset and drop logical replication slots",
            before="pause",
        ),
    ),
    hooks={
        HookKind.SERVICE: "kbpg.capabilities.cdc.service_hooks:HOOKS",
        HookKind.INSTALL: "kbpg.capabilities.cdc.install_hooks:INSTALL",
        HookKind.DIAGNOSIS: "kbpg.capabilities.cdc.diagnosis:DIAGNOSIS",
        HookKind.DRILL: "kbpg.capabilities.cdc.soak:HOOKS",
    },
)
