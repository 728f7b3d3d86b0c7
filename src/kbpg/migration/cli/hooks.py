"""An upgrade restricts other commands, and they finish its interrupted cutover."""

from __future__ import annotations

from kbpg.services.state_file import UPGRADE_STATE
from kbpg.workflow import OpeningSession, SessionHooks, Workflow


def _before_command(opening: OpeningSession, doing: str) -> None:
    if opening.context.inventory.site and (opening.context.sibling or doing == "site switchover"):
        from kbpg.migration.cli.restrictions import check_command

        check_command(opening, doing)


HOOKS = SessionHooks(
    workflows=[Workflow("kbpg.migration.operations.cutover", UPGRADE_STATE)],
    before_command=_before_command,
)
