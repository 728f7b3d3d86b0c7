"""`kbpg site promote`."""

from dataclasses import replace
from typing import Annotated

import typer

from kbpg.capabilities.cdc.site_change import describe_slot_loss, describe_slot_resets, mark_slots_lost
from kbpg.capabilities.sites import promotion, replay
from kbpg.capabilities.sites.cluster import SiteCluster
from kbpg.capabilities.sites.sessions import open_sites
from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.cli.declarations import declares
from kbpg.cli.options import IgnoreUnfinishedOption
from kbpg.cli.single_copy import format_single_copy_warning
from kbpg.common.errors import Refused
from kbpg.common.wal import format_lsn
from kbpg.credentials.model import NODE_SECRETS
from kbpg.engine.needs import ANY_OUTAGE, ANY_SITE, READ_FOR_DIAGNOSIS, Access, Effect, Needs, Situation
from kbpg.engine.options import Options
from kbpg.inventory.topology import SiteRole
from kbpg.operations.hooks import plan_recovery

PROMOTE_NEEDS = Needs(
    Access.OPERATE,
    runs_despite={*ANY_SITE, *ANY_OUTAGE, Situation.INTERRUPTED_UPGRADE},
    effects={Effect.RESTORES_PRIMARY, Effect.CHANGES_SITE_ROLE},
    secrets=NODE_SECRETS,
)


@declares(PROMOTE_NEEDS)
def promote(
    ctx: typer.Context,
    force: Annotated[
        bool, typer.Option("--force", help="You have made sure that the other site does not accept writes.")
    ] = False,
    accept_loss: Annotated[
        bool, typer.Option("--accept-loss", help="Promote although the WAL archive may have later commits.")
    ] = False,
    ignore_unfinished: IgnoreUnfinishedOption = False,
) -> None:
    """Make this site the source, because the other is lost. Shows first which commits may be lost."""
    options: Options = replace(ctx.obj, ignore_unfinished=ignore_unfinished)
    with open_sites(options, "site promote", PROMOTE_NEEDS, READ_FOR_DIAGNOSIS) as (console, own, other):
        promotion.require_no_writes(other, own)
        recovery = plan_recovery(own.runtime, lambda hooks: hooks.for_site_promotion)
        if own.read_state().role == SiteRole.SOURCE:
            leader = own.await_writable()
        else:
            _check_promotion(console, own, other, force=force, accept_loss=accept_loss)
            if lone_leader := promotion.find_lone_leader(own):
                console.log(format_single_copy_warning(own.runtime.context.inventory, lone_leader))
            require_confirmation(options, console, f"promote site {own.name}?")
            console.show_spinner("promoting")
            mark_slots_lost(own.runtime, own.read()[0])
            leader = promotion.promote(own, other, recovery, lone_leader)
        recovery.finish()
        rejoin = f"when site {other.name} returns: {other.command('site', 'rejoin')}"
        inventory = own.runtime.context.inventory
        replayed = replay.read_replayed(own, leader)
        last_commit = replayed.last_commit.isoformat() if replayed.last_commit else None
        lines = [
            Line(f"site {own.name} is the source, and {leader} accepts writes", Style.GOOD),
            Line(replayed.describe()),
            Line(f"point the applications at this site: {own.command('uri')}", Style.HINT),
            Line(recovery.next_step or rejoin, Style.HINT),
            *(Line(text, Style.HINT) for text in describe_slot_resets(inventory, inventory.slot_names)),
        ]
        console.report(
            {
                "source": own.name,
                "leader": leader,
                "lsn": format_lsn(replayed.lsn),
                "last_commit": last_commit,
            },
            lines,
        )


def _check_promotion(
    console: Console, own: SiteCluster, other: SiteCluster, *, force: bool, accept_loss: bool
) -> None:
    """Print what would be lost. Raises `Refused`."""
    state = own.read_state()
    if state.rejoining:
        raise Refused(
            f"kbpg site rejoin has begun to move the data of site {own.name}",
            hint="if the other site is lost too, restore from the backups: "
            "docs/disaster-recovery.md#restore-onto-empty-hosts",
        )
    if state.releasing and any(each.leader for each in other.reports().values()):
        raise Refused(
            f"site {other.name} may still complete the interrupted switchover",
            hint=own.command("site", "switchover", "--to", own.name),
        )
    own.require_not_paused()
    replayed = replay.Replayed() if state.fenced else replay.await_end_of_replay(own)
    state = own.read_state()
    losses = promotion.describe_loss(other.name, state, replayed)
    losses += describe_slot_loss(own.runtime.context.inventory.slot_names)
    console.log([Line(text, Style.WARNING) for text in losses])
    if replayed.archive_problem and not accept_loss:
        raise Refused(
            f"{replayed.archive_problem}; nothing was changed",
            detail=replayed.archive_errors,
            hint=f"{replayed.archive_remedy}, or give up those commits with --accept-loss",
        )
    if replayed.archive_problem:
        console.log(
            [Line(text, Style.WARNING) for text in (replayed.archive_problem, *replayed.archive_errors)]
        )
    if not (force or promotion.will_fence_itself(other, state)):
        raise Refused(
            f"cannot determine whether site {other.name} still accepts writes; nothing was changed",
            hint="power its db hosts off, or keep all clients from it; then add --force",
        )
