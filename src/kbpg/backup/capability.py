"""Backups, WAL archiving and point-in-time recovery."""

from __future__ import annotations

from kbpg.engine.capability import Capability, CommandEntry, HookKind, StepEntry

BACKUP = Capability(
    commands=(
        CommandEntry(
            "backup", "kbpg.backup.cli.backup", "take, list, check and expire backups", before="reinit"
        ),
        CommandEntry(
            "restore",
            "kbpg.backup.cli.restore",
            "point-in-time recovery, disaster recovery and clones",
            before="reinit",
        ),
    ),
    steps=(
        StepEntry(
            7,
            "backup",
            "kbpg.backup.steps.s07_backup",
            "pgBackRest: repositories, WAL archiving, scheduled backups",
        ),
    ),
    hooks={
        HookKind.INSTALL: "kbpg.backup.steps.hooks:INSTALL",
        HookKind.OPERATION: "kbpg.backup.operations.hooks:HOOKS",
        HookKind.STATUS: "kbpg.backup.health.status:STATUS",
        HookKind.DIAGNOSIS: "kbpg.backup.health.diagnosis:DIAGNOSIS",
        HookKind.DRILL: "kbpg.backup.drills.hooks:HOOKS",
        HookKind.UNDO: "kbpg.backup.drills.hooks:UNDO",
        HookKind.SESSION: "kbpg.backup.cli.hooks:HOOKS",
    },
)
