"""What a second site means for a major upgrade."""

from __future__ import annotations

from kbpg.errors import Refused
from kbpg.inventory.site_rules import REMOVE_STANDBY
from kbpg.workflow import OpeningSession


def check_upgrade(opening: OpeningSession, doing: str) -> None:
    if opening.context.sibling:
        raise Refused(
            "a second site cannot be added during an upgrade", hint="remove `site:` until it has finished"
        )
    if doing.startswith("upgrade"):
        raise Refused(f"kbpg {doing} cannot run with a second site; nothing was changed", hint=REMOVE_STANDBY)
