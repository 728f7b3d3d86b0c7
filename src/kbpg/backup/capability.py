"""What this package adds to the core."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from kbpg.capability import Capability, CommandEntry, StepEntry

if TYPE_CHECKING:
    from kbpg.drills.hooks import DrillHooks
    from kbpg.health.diagnosis_hooks import DiagnosisHooks
    from kbpg.health.status_hooks import StatusHooks
    from kbpg.operations.hooks import OperationHooks
    from kbpg.steps.hooks import InstallHooks
    from kbpg.workflow import Workflow


class Backup(Capability):
    """Backups, WAL archiving and point-in-time recovery."""

    commands = (
        CommandEntry(
            "backup", "kbpg.backup.cli.backup", "take, list, check and expire backups", before="reinit"
        ),
        CommandEntry(
            "restore",
            "kbpg.backup.cli.restore",
            "point-in-time recovery, disaster recovery and clones",
            before="reinit",
        ),
    )
    steps = (
        StepEntry(
            7,
            "backup",
            "kbpg.backup.steps.s07_backup",
            "pgBackRest: repositories, WAL archiving, scheduled backups",
        ),
    )

    def install(self) -> InstallHooks:
        from kbpg.backup.steps.hooks import INSTALL

        return INSTALL

    def operations(self) -> OperationHooks:
        from kbpg.backup.operations.hooks import HOOKS

        return HOOKS

    def status(self) -> StatusHooks:
        from kbpg.backup.health.status import STATUS

        return STATUS

    def diagnosis(self) -> DiagnosisHooks:
        from kbpg.backup.health.diagnosis import DIAGNOSIS

        return DIAGNOSIS

    def drills(self) -> DrillHooks:
        from kbpg.backup.drills.hooks import HOOKS

        return HOOKS

    def workflows(self) -> Sequence[Workflow]:
        from kbpg.backup.workflow import WORKFLOWS

        return WORKFLOWS
