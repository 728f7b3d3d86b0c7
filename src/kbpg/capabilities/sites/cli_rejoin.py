"""`kbpg site rejoin` and `kbpg site discard`."""

from dataclasses import replace

import typer

from kbpg.capabilities.sites import rejoin as rejoining
from kbpg.capabilities.sites.cluster import SiteCluster
from kbpg.capabilities.sites.sessions import load_paired, open_sites
from kbpg.cli.console import Line, Style, require_confirmation
from kbpg.cli.declarations import declares
from kbpg.cli.options import WithoutLostHostOption
from kbpg.cli.session_setup import open_command
from kbpg.common.errors import Refused
from kbpg.engine.needs import ANY_SITE, Access, Effect, Needs, Situation
from kbpg.engine.options import Options

REJOIN_NEEDS = Needs(
    Access.CONFIGURE,
    runs_despite={*ANY_SITE, Situation.UPGRADE},
    effects={Effect.CHANGES_SITE_ROLE, Effect.LEAVES_OUT_LOST_HOSTS},
)
SOURCE_NEEDS = Needs(
    Access.CONFIGURE,
    runs_despite={*REJOIN_NEEDS.runs_despite, Situation.UNREACHABLE_HOST, Situation.PASSWORD_ROTATION},
    effects={Effect.CHANGES_SITE_ROLE},
)
"""What a rejoin needs of the other site."""
DISCARD_NEEDS = Needs(
    Access.CONFIGURE, runs_despite={*ANY_SITE, Situation.UPGRADE, Situation.UNUSABLE_PEER_FILE}
)


def _format_kept(kept: dict[str, list[str]]) -> list[Line]:
    return [Line(f"  {host}: {path}") for host, paths in kept.items() for path in paths]


@declares(REJOIN_NEEDS, SOURCE_NEEDS)
def rejoin(ctx: typer.Context, without: WithoutLostHostOption = None) -> None:
    """Make this site the standby with a new clone. Its present data is kept until kbpg site discard.

    If interrupted, run it again.
    """
    options: Options = replace(ctx.obj, without=tuple(without or ()))
    with open_sites(options, "site rejoin", REJOIN_NEEDS, SOURCE_NEEDS) as (console, own, source):
        if clone := rejoining.needs_clone(own):
            for name in own.runtime.context.db_names_outside_limit:
                console.log_line(
                    f"any data on {name} is not kept: it is rewound if it returns", Style.WARNING
                )
            require_confirmation(
                options, console, f"set the data of site {own.name} aside, and clone site {source.name}?"
            )
        console.show_spinner("site rejoin")
        leader = rejoining.rejoin(own, source, may_clone=clone)
        kept = rejoining.list_kept_data(own.runtime)
        lines = [
            Line(f"site {own.name} is the standby, and {leader} streams from site {source.name}", Style.GOOD)
        ]
        if kept:
            lines += [Line(f"kept until {own.command('site', 'discard')}:"), *_format_kept(kept)]
        if lost := ", ".join(sorted(own.runtime.context.scope.lost)):
            lines.append(Line(f"next: install {lost} with {own.command('apply-all')}", Style.HINT))
        console.report({"standby": own.name, "leader": leader, "kept": kept}, lines)


@declares(DISCARD_NEEDS)
def discard(ctx: typer.Context) -> None:
    """Delete the diverged data that this site has kept."""
    options: Options = ctx.obj
    load_paired(options)
    with open_command(options, "site discard", DISCARD_NEEDS) as (console, _, runtime):
        own = SiteCluster(runtime)
        state = own.read_state()
        kept = rejoining.list_kept_data(own.runtime)
        if kept and (state.fenced or not (state.writable or state.streaming)):
            raise Refused(
                f"site {own.name} has no current copy of the data yet", hint=own.command("diagnose")
            )
        if kept:
            console.log(_format_kept(kept))
            require_confirmation(options, console, "delete these permanently?", "nothing was deleted")
            rejoining.discard(own.runtime, kept)
        console.report(
            {"removed": kept},
            [Line("the diverged data is deleted" if kept else "there is no diverged data", Style.GOOD)],
        )
