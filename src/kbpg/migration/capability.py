"""Major version upgrades, and imports from other servers."""

from __future__ import annotations

from kbpg.engine.capability import Capability, CommandEntry, HookKind

MIGRATION = Capability(
    commands=(
        CommandEntry(
            "upgrade",
            "kbpg.migration.cli.upgrade",
            "move to a new major version of PostgreSQL",
            before="pause",
        ),
        CommandEntry(
            "import",
            "kbpg.migration.cli.importing",
            "move a database here from another server",
            before="pause",
        ),
    ),
    hooks={
        HookKind.SERVICE: "kbpg.migration.services.hooks:HOOKS",
        HookKind.INSTALL: "kbpg.migration.steps.hooks:INSTALL",
        HookKind.OPERATION: "kbpg.migration.operations.hooks:HOOKS",
        HookKind.STATUS: "kbpg.migration.health.status:STATUS",
        HookKind.DIAGNOSIS: "kbpg.migration.health.diagnosis:DIAGNOSIS",
        HookKind.DRILL: "kbpg.migration.drills.hooks:HOOKS",
        HookKind.SESSION: "kbpg.migration.cli.hooks:HOOKS",
    },
)
