"""A standby cluster at a second site."""

from kbpg.engine.capability import Capability, CommandEntry, HookKind

SITES = Capability(
    commands=(
        CommandEntry(
            "site", "kbpg.capabilities.sites.cli", "switch to the standby site, or promote it", before="pause"
        ),
    ),
    hooks={
        HookKind.INSTALL: "kbpg.capabilities.sites.install_hooks:INSTALL",
        HookKind.OPERATION: "kbpg.capabilities.sites.operation_hooks:HOOKS",
        HookKind.STATUS: "kbpg.capabilities.sites.status:STATUS",
        HookKind.DIAGNOSIS: "kbpg.capabilities.sites.diagnosis:DIAGNOSIS",
        HookKind.DRILL: "kbpg.capabilities.sites.soak:HOOKS",
        HookKind.SESSION: "kbpg.capabilities.sites.session_hooks:HOOKS",
    },
)
