"""What this package adds to the core."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from kbpg.capability import Capability, CommandEntry

if TYPE_CHECKING:
    from kbpg.drills.hooks import DrillHooks
    from kbpg.engine.context import Context
    from kbpg.engine.facts import Facts
    from kbpg.health.diagnosis_hooks import DiagnosisHooks
    from kbpg.health.status_hooks import StatusHooks
    from kbpg.steps.hooks import InstallHooks
    from kbpg.workflow import OpeningSession, Workflow


class Migration(Capability):
    """Major version upgrades, and imports from other servers."""

    commands = (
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
    )

    def install(self) -> InstallHooks:
        from kbpg.migration.steps.hooks import INSTALL

        return INSTALL

    def status(self) -> StatusHooks:
        from kbpg.migration.health.status import STATUS

        return STATUS

    def diagnosis(self) -> DiagnosisHooks:
        from kbpg.migration.health.diagnosis import DIAGNOSIS

        return DIAGNOSIS

    def drills(self) -> DrillHooks:
        from kbpg.migration.drills.hooks import HOOKS

        return HOOKS

    def workflows(self) -> Sequence[Workflow]:
        from kbpg.migration.workflow import WORKFLOWS

        return WORKFLOWS

    def before_command(self, opening: OpeningSession, doing: str) -> None:
        if opening.context.inventory.site and (opening.context.sibling or doing == "site switchover"):
            from kbpg.migration.cli.restrictions import check_command

            check_command(opening, doing)

    def serving_context(self, context: Context, facts: Facts) -> Context:
        from kbpg.migration.services.state import serving_context

        return serving_context(context, facts)
