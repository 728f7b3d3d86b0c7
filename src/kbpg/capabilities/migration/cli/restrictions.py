"""Refuse the commands that an upgrade of two sites makes unsafe."""

from dataclasses import replace

from kbpg.capabilities.migration.services.state import (
    CUTTING_OVER,
    FINISHING,
    STANDBY,
    Upgrade,
    read_upgrade,
)
from kbpg.capabilities.sites.state import site_name
from kbpg.cli.session.checks import upgrade_refusal
from kbpg.cli.session.unfinished import require_consent_to_ignore
from kbpg.cluster.workflow import OpeningSession
from kbpg.common.errors import Refused
from kbpg.engine.needs import Effect, Needs, Situation

SOURCE_LOST = "if the source is lost, see docs/major-upgrade.md#if-a-site-is-lost"


def check_command(opening: OpeningSession, needs: Needs) -> None:
    # A source that only awaits its standby has one cluster again. Then only a swap of the sites is unsafe.
    swaps_sites = Effect.CHANGES_SITE_ROLE in needs.effects and needs.is_refused_by(Situation.UPGRADE)
    if not (opening.context.sibling or swaps_sites):
        return
    state = read_upgrade(opening.make_runtime())
    if state is None:
        return
    if state.role is None:
        raise Refused(
            "a second site cannot be added during an upgrade", hint="remove `site:` until it has finished"
        )
    if needs.is_refused_by(Situation.UPGRADE):
        raise upgrade_refusal(opening.command)
    if state.role == STANDBY:
        _check_at_standby(opening, state, needs)


def _check_at_standby(opening: OpeningSession, state: Upgrade, needs: Needs) -> None:
    if state.may_have_cut_over and Effect.CHANGES_SITE_ROLE in needs.effects:
        name = site_name(opening.context.inventory)
        problem = (
            f"site {name} has PostgreSQL {state.old.major}, and may lack the commits of {state.new.major}"
        )
        if Effect.RESTORES_PRIMARY not in needs.effects:
            raise Refused(
                f"{problem}; nothing was changed",
                hint=f"run kbpg upgrade finish or kbpg upgrade undo; {SOURCE_LOST}",
            )
        loss = replace(state, serving=state.old.major).describe_takeover()
        alternative = f"the backups of PostgreSQL {state.new.major} may have more; {SOURCE_LOST}"
        require_consent_to_ignore(opening.options, opening.report, problem, loss, alternative)
    # The state here may be outdated, or the data half removed
    if state.phase in (CUTTING_OVER, FINISHING) and needs.is_refused_by(Situation.INTERRUPTED_UPGRADE):
        option = "finish" if state.phase == FINISHING else f"--to {state.new.major}"
        raise Refused(
            f"the upgrade was interrupted while {state.phase}",
            hint=f"run kbpg upgrade {option}; {SOURCE_LOST}",
        )
