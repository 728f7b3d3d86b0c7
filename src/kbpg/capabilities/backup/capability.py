"""Backups, WAL archiving and point-in-time recovery."""

from kbpg.engine.capability import Capability, CommandEntry, HookKind, StepEntry

BACKUP = Capability(
    commands=(
        CommandEntry(
            "backup",
            "kbpg.capabilities.backup.cli.backup",
            "take, list, check and expire backups",
            before="reinit",
        ),
        CommandEntry(
            "restore",
            "kbpg.capabilities.backup.cli.restore",
            "restore data from a backup: PITR, disaster recovery, clones",
            before="reinit",
        ),
    ),
    steps=(
        StepEntry(
            7,
            "backup",
            "kbpg.capabilities.backup.steps.s07_backup",
            "pgBackRest: repositories, WAL archiving, scheduled backups",
        ),
    ),
    hooks={
        HookKind.INSTALL: "kbpg.capabilities.backup.steps.hooks:INSTALL",
        HookKind.OPERATION: "kbpg.capabilities.backup.operations.hooks:HOOKS",
        HookKind.STATUS: "kbpg.capabilities.backup.health.status:STATUS",
        HookKind.DIAGNOSIS: "kbpg.capabilities.backup.health.diagnosis:DIAGNOSIS",
        HookKind.DRILL: "kbpg.capabilities.backup.drills.hooks:HOOKS",
        HookKind.UNDO: "kbpg.capabilities.backup.drills.hooks:UNDO",
        HookKind.SESSION: "kbpg.capabilities.backup.cli.hooks:HOOKS",
    },
)
