"""A site's role restricts the commands that can run there."""

from __future__ import annotations

from kbpg.cluster.workflow import OpeningSession, SessionHooks
from kbpg.engine.needs import Needs


def _before_command(opening: OpeningSession, needs: Needs) -> None:
    if opening.context.inventory.site:
        from kbpg.capabilities.sites.restrictions import check_command

        check_command(opening, needs)


HOOKS = SessionHooks(before_command=_before_command)
