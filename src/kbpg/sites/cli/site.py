"""`kbpg site`: switch between two sites, promote the standby, and rejoin the former source."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from typing import Annotated

import typer

from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.cli.operate import CutTransactionsOption
from kbpg.cli.options import command_group
from kbpg.cli.session_setup import confirm_switchover, open_session_with_spinner, site_for_session
from kbpg.cluster.pooler_pause import PauseOptions
from kbpg.engine.options import Options
from kbpg.errors import Exit, Refused, UsageError
from kbpg.inventory.load import load
from kbpg.inventory.model import Inventory
from kbpg.session import (
    CHANGE_ALL_HOSTS,
    CHANGE_WITH_CLIENT_PAUSE,
    READ_FOR_DIAGNOSIS,
    REPAIR,
    SessionRequirements,
)
from kbpg.sites.cli.restrictions import peer_options
from kbpg.sites.operations import promotion
from kbpg.sites.operations import rejoin as rejoining
from kbpg.sites.operations.cluster import SiteCluster
from kbpg.sites.operations.switchover import switch_sites
from kbpg.sites.services.state import site_name
from kbpg.wal import format_lsn

app = command_group("Switch between two sites, promote the standby, and rejoin the former source.")


def _load_paired(options: Options) -> Inventory:
    inventory = load(options.inventory_path)
    if not inventory.site:
        raise UsageError(
            f"{inventory.path} has no `site:`", hint="docs/sites.md explains how to add a second site"
        )
    return inventory


@contextmanager
def _open_sites(
    options: Options, doing: str, needs: SessionRequirements, peer_needs: SessionRequirements
) -> Iterator[tuple[Console, SiteCluster, SiteCluster]]:
    """Yield the console, the inventory's site and the other."""
    theirs = peer_options(options, _load_paired(options))
    with (
        Console.from_options(options) as console,
        open_session_with_spinner(options, console, doing, needs) as own,
        open_session_with_spinner(theirs, console, doing, peer_needs) as other,
    ):
        yield (
            console,
            SiteCluster(site_for_session(own, console)),
            SiteCluster(site_for_session(other, console)),
        )


@app.command()
def switchover(
    ctx: typer.Context,
    to: Annotated[str, typer.Option("--to", metavar="SITE", help="The site that is to accept writes.")],
    cut_transactions: CutTransactionsOption = False,
) -> None:
    """Swap the source and the standby without losing a commit.

    PgBouncer clients of both sites wait, and keep their address. If interrupted, run it again.
    """
    options: Options = ctx.obj
    names = list(map(site_name, _load_paired(options).sites))
    if to not in names:
        raise UsageError(f"there is no site {to}", hint=f"sites: {', '.join(names)}")
    needs = CHANGE_WITH_CLIENT_PAUSE
    with _open_sites(options, "site switchover", needs, needs) as (console, own, other):
        old, new = (other, own) if own.name == to else (own, other)
        if old.read_state().writable:
            confirm_switchover(options, console, old.site)
        done = switch_sites(old, new, PauseOptions(cut=cut_transactions))
        lines = [
            Line(
                f"site {to} is {'now' if done.changed else 'already'} the source, with primary {done.leader}; "
                f"site {old.name} streams from it",
                Style.GOOD,
            ),
            *(Line(f"clients of {name} waited {seconds:.1f} s") for name, seconds in done.waited.items()),
            *(Line(f"{name}: {problem}", Style.BAD) for name, problem in done.problems.items()),
        ]
        console.report(asdict(done), lines)
    raise typer.Exit(int(Exit.FAILED if done.problems else Exit.OK))


@app.command()
def promote(
    ctx: typer.Context,
    force: Annotated[
        bool, typer.Option("--force", help="You have made sure that the other site does not accept writes.")
    ] = False,
) -> None:
    """Make this site the source, because the other is lost. Shows first which commits may be lost."""
    options: Options = ctx.obj
    with _open_sites(options, "site promote", REPAIR, READ_FOR_DIAGNOSIS) as (console, own, other):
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


def _format_kept(kept: dict[str, list[str]]) -> list[Line]:
    return [Line(f"  {host}: {path}") for host, paths in kept.items() for path in paths]


@app.command()
def rejoin(ctx: typer.Context) -> None:
    """Make this site the standby with a new clone. Its present data is kept until kbpg site discard.

    If interrupted, run it again.
    """
    options: Options = ctx.obj
    with _open_sites(options, "site rejoin", CHANGE_ALL_HOSTS, REPAIR) as (console, own, source):
        if clone := rejoining.needs_clone(own):
            require_confirmation(
                options, console, f"set the data of site {own.name} aside, and clone site {source.name}?"
            )
        console.show_spinner("site rejoin")
        leader = rejoining.rejoin(own, source, may_clone=clone)
        kept = rejoining.list_kept_data(own.site)
        lines = [
            Line(f"site {own.name} is the standby, and {leader} streams from site {source.name}", Style.GOOD)
        ]
        if kept:
            lines += [Line(f"kept until {own.command('site', 'discard')}:"), *_format_kept(kept)]
        console.report({"standby": own.name, "leader": leader, "kept": kept}, lines)


@app.command()
def discard(ctx: typer.Context) -> None:
    """Delete the diverged data that this site has kept."""
    options: Options = ctx.obj
    _load_paired(options)
    with (
        Console.from_options(options) as console,
        open_session_with_spinner(options, console, "site discard", CHANGE_ALL_HOSTS) as session,
    ):
        own = SiteCluster(site_for_session(session, console))
        state, kept = own.read_state(), rejoining.list_kept_data(own.site)
        if kept and (state.fenced or not (state.writable or state.streaming)):
            raise Refused(
                f"site {own.name} has no current copy of the data yet", hint=own.command("diagnose")
            )
        if kept:
            console.log(_format_kept(kept))
            require_confirmation(options, console, "delete these permanently?", "nothing was deleted")
            rejoining.discard(own.site, kept)
        console.report(
            {"removed": kept},
            [Line("the diverged data is deleted" if kept else "there is no diverged data", Style.GOOD)],
        )
