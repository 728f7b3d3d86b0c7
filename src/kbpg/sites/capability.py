"""A standby cluster at a second site."""

from __future__ import annotations

from kbpg.engine.capability import Capability, CommandEntry, HookKind

SITES = Capability(
    commands=(
        CommandEntry(
            "site", "kbpg.sites.cli.site", "switch to the standby site, or promote it", before="pause"
        ),
    ),
    hooks={
        HookKind.INSTALL: "kbpg.sites.steps.hooks:INSTALL",
        HookKind.OPERATION: "kbpg.sites.operations.hooks:HOOKS",
        HookKind.STATUS: "kbpg.sites.health.status:STATUS",
        HookKind.DIAGNOSIS: "kbpg.sites.health.diagnosis:DIAGNOSIS",
        HookKind.DRILL: "kbpg.sites.drills.hooks:HOOKS",
        HookKind.SESSION: "kbpg.sites.cli.hooks:HOOKS",
    },
)
