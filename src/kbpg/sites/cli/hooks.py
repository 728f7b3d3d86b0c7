"""A site's role restricts the commands that can run there."""

from __future__ import annotations

from kbpg.workflow import OpeningSession, SessionHooks


def _before_command(opening: OpeningSession, doing: str) -> None:
    if opening.context.inventory.site:
        from kbpg.sites.cli.restrictions import check_command

        check_command(opening, doing)


HOOKS = SessionHooks(before_command=_before_command)
