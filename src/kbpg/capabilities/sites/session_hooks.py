"""A site's role restricts the commands that can run there."""

from kbpg.cluster.workflow import OpeningSession, SessionHooks
from kbpg.engine.needs import Needs
lazy from kbpg.capabilities.sites.restrictions import check_command


def _before_command(opening: OpeningSession, needs: Needs) -> None:
    if opening.context.inventory.site:
        check_command(opening, needs)


HOOKS = SessionHooks(before_command=_before_command)
