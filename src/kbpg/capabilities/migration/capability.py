"""Major version upgrades, and imports from other servers."""

from kbpg.engine.capability import Capability, CommandEntry, HookKind

MIGRATION = Capability(
    commands=(
        CommandEntry(
            "upgrade",
            "kbpg.capabilities.migration.cli.upgrade",
            "move to a new major version of PostgreSQL",
            before="pause",
        ),
        CommandEntry(
            "import",
            "kbpg.capabilities.migration.cli.importing",
            "move a database here from another server",
            before="pause",
        ),
    ),
    hooks={
        HookKind.SERVICE: "kbpg.capabilities.migration.services.state:HOOKS",
        HookKind.INSTALL: "kbpg.capabilities.migration.leftovers:INSTALL",
        HookKind.OPERATION: "kbpg.capabilities.migration.operations.hooks:HOOKS",
        HookKind.STATUS: "kbpg.capabilities.migration.health.status:STATUS",
        HookKind.DIAGNOSIS: "kbpg.capabilities.migration.health.diagnosis:DIAGNOSIS",
        HookKind.DRILL: "kbpg.capabilities.migration.soak:HOOKS",
        HookKind.SESSION: "kbpg.capabilities.migration.cli.hooks:HOOKS",
    },
)
