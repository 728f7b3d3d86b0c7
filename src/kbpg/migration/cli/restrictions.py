"""Refuse the commands that an upgrade of two sites makes unsafe."""

from __future__ import annotations

from kbpg.errors import Refused
from kbpg.migration.services.state import (
    CUTTING_OVER,
    FINISHING,
    STANDBY,
    Upgrade,
    find_upgrade,
    read_state_files,
)
from kbpg.sites.services.state import site_name
from kbpg.workflow import OpeningSession

SOURCE_LOST = "if the source is lost, see docs/major-upgrade.md#if-a-site-is-lost"


def check_command(opening: OpeningSession, doing: str) -> None:
    state = find_upgrade(opening.context, read_state_files(opening.make_site()))
    if state is None:
        return
    if state.role is None:
        raise Refused(
            "a second site cannot be added during an upgrade", hint="remove `site:` until it has finished"
        )
    if doing == "site switchover":
        raise Refused(
            "kbpg site switchover cannot run during a major version upgrade",
            hint="end it with kbpg upgrade finish or kbpg upgrade undo",
        )
    if state.role == STANDBY and doing != "upgrade":
        _check_at_standby(state, site_name(opening.context.inventory), doing)


def _check_at_standby(state: Upgrade, name: str, doing: str) -> None:
    """The nodes of the new version ignore this site, so they would not stop accepting writes after its promotion."""
    if state.may_have_cut_over and doing in ("site promote", "site rejoin"):
        raise Refused(
            f"site {name} has PostgreSQL {state.old.major}, and may lack the commits of {state.new.major}; "
            "nothing was changed",
            hint=f"run kbpg upgrade finish or kbpg upgrade undo; {SOURCE_LOST}",
        )
    if state.phase in (CUTTING_OVER, FINISHING):  # the state here may be outdated, or the data half removed
        option = "finish" if state.phase == FINISHING else f"--to {state.new.major}"
        raise Refused(
            f"the upgrade was interrupted while {state.phase}",
            hint=f"run kbpg upgrade {option}; {SOURCE_LOST}",
        )
