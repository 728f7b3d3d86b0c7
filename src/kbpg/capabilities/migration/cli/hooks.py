"""An upgrade restricts other commands, and they finish its interrupted cutover."""

from kbpg.cluster.workflow import OpeningSession, SessionHooks, Workflow
from kbpg.engine.needs import Effect, Needs
from kbpg.services.state_file import UPGRADE_STATE
lazy from kbpg.capabilities.migration.cli.restrictions import check_command


def _before_command(opening: OpeningSession, needs: Needs) -> None:
    if opening.context.inventory.site:
        check_command(opening, needs)


HOOKS = SessionHooks(
    workflows=[
        Workflow(
            "kbpg.capabilities.migration.operations.cutover", UPGRADE_STATE, left_to=Effect.DISCARDS_CUTOVER
        )
    ],
    before_command=_before_command,
)
