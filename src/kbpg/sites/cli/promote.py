"""`kbpg site promote`."""

from __future__ import annotations

from typing import Annotated

import typer

from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.engine.options import Options
from kbpg.errors import Refused
from kbpg.session import (
    READ_FOR_DIAGNOSIS,
    REPAIR,
)
from kbpg.sites.cli.sessions import open_sites
from kbpg.sites.operations import promotion
from kbpg.sites.operations.cluster import SiteCluster
from kbpg.wal import format_lsn


def promote(
    ctx: typer.Context,
    force: Annotated[
        bool, typer.Option("--force", help="You have made sure that the other site does not accept writes.")
    ] = False,
) -> None:
    """Make this site the source, because the other is lost. Shows first which commits may be lost."""
    options: Options = ctx.obj
    with open_sites(options, "site promote", REPAIR, READ_FOR_DIAGNOSIS) as (console, own, other):
        promotion.require_no_writes(other, own)
        if own.read_state().role == "source":
            leader = own.await_writable()
        else:
            _confirm_promotion(options, console, own, other, force=force)
            console.show_spinner("promoting")
            leader = promotion.promote(own, other)
        replayed = promotion.read_replayed(own, leader)
        last_commit = replayed.last_commit.isoformat() if replayed.last_commit else None
        lines = [
            Line(f"site {own.name} is the source, and {leader} accepts writes", Style.GOOD),
            Line(replayed.describe()),
            Line(f"point the applications at this site: {own.command('uri')}", Style.HINT),
            Line(f"when site {other.name} returns: {other.command('site', 'rejoin')}", Style.HINT),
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


def _confirm_promotion(
    options: Options, console: Console, own: SiteCluster, other: SiteCluster, *, force: bool
) -> None:
    state = own.read_state()
    if state.rejoining:
        raise Refused(
            f"kbpg site rejoin has begun to move the data of site {own.name}",
            hint="if the other site is lost too, restore from the backups: docs/restore.md",
        )
    if state.releasing and any(each.leader for each in other.reports().values()):
        raise Refused(
            f"site {other.name} may still complete the interrupted switchover",
            hint=own.command("site", "switchover", "--to", own.name),
        )
    own.require_not_paused()
    replayed = promotion.Replayed() if state.fenced else promotion.await_end_of_replay(own)
    state = own.read_state()
    console.log([Line(text, Style.WARNING) for text in promotion.describe_loss(other.name, state, replayed)])
    if not (force or promotion.will_fence_itself(other, state)):
        raise Refused(
            f"cannot tell whether site {other.name} still accepts writes; nothing was changed",
            hint="power its db hosts off, or keep all clients from it; then add --force",
        )
    require_confirmation(options, console, f"promote site {own.name}?")
