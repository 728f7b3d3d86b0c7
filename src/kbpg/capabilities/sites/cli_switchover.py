"""`kbpg site switchover`."""

import sys
from collections.abc import Sequence
from dataclasses import asdict
from typing import Annotated

import typer

from kbpg.capabilities.cdc.site_change import describe_slot_loss, describe_slot_resets, intact_slot_names
from kbpg.capabilities.sites.sessions import load_paired, open_sites
from kbpg.capabilities.sites.state import site_name
from kbpg.capabilities.sites.switchover import switch_sites
from kbpg.cli.console import Console, Line, Style
from kbpg.cli.declarations import declares
from kbpg.cli.session_setup import confirm_switchover
from kbpg.common.errors import Exit, Refused, UsageError
from kbpg.credentials.model import SERVICE_SECRETS
from kbpg.engine.needs import ANY_SITE, Access, Effect, Needs, Situation
from kbpg.engine.options import Options
from kbpg.inventory.rules.sites import describe_differences

SWITCHOVER_NEEDS = Needs(
    Access.OPERATE,
    runs_despite={*ANY_SITE, Situation.UNREACHABLE_HOST},
    effects={Effect.PAUSES_CLIENTS, Effect.CHANGES_SITE_ROLE},
    secrets=SERVICE_SECRETS,
)


@declares(SWITCHOVER_NEEDS)
def switchover(
    ctx: typer.Context,
    to: Annotated[str, typer.Option("--to", metavar="SITE", help="The site that is to accept writes.")],
    lose_slots: Annotated[
        bool,
        typer.Option(
            "--lose-slots", help="Switch although the logical replication slots are lost; --yes does not."
        ),
    ] = False,
) -> None:
    """Swap the source and the standby without losing a commit.

    PgBouncer clients of both sites wait, and keep their address. If interrupted, run it again.
    """
    options: Options = ctx.obj
    names = list(map(site_name, load_paired(options).sites))
    if to not in names:
        raise UsageError(f"there is no site {to}", hint=f"sites: {', '.join(names)}")
    with open_sites(options, "site switchover", SWITCHOVER_NEEDS, SWITCHOVER_NEEDS) as (console, own, other):
        old, new = (other, own) if own.name == to else (own, other)
        slots = list[str]()
        if old.read_state().writable:
            differences = describe_differences(own.runtime.context.inventory)
            console.log([Line(f"warning: the sites differ in {each}", Style.WARNING) for each in differences])
            slots = intact_slot_names(old.runtime)
            _confirm_slot_loss(options, console, slots, allowed=lose_slots)
            confirm_switchover(options, console, old.runtime)
        done = switch_sites(old, new)
        lines = [
            Line(
                f"site {to} is {'now' if done.changed else 'already'} the source, with primary {done.leader}; "
                f"site {old.name} streams from it",
                Style.GOOD,
            ),
            *(Line(f"clients of {name} waited {seconds:.1f} s") for name, seconds in done.waited.items()),
            *(Line(f"{name}: {problem}", Style.BAD) for name, problem in done.problems.items()),
            *(Line(text, Style.HINT) for text in describe_slot_resets(new.runtime.context.inventory, slots)),
        ]
        console.report(asdict(done) | {"lost_slots": slots}, lines)
    raise typer.Exit(int(Exit.FAILED if done.problems else Exit.OK))


def _confirm_slot_loss(options: Options, console: Console, slots: Sequence[str], *, allowed: bool) -> None:
    """--yes is no consent: the script that has it may be older than the slots. Raises `Refused`."""
    console.log([Line(text, Style.WARNING) for text in describe_slot_loss(slots)])
    if not slots or allowed:
        return
    if options.yes or not sys.stdin.isatty() or not console.confirm("switch sites, and lose these slots?"):
        raise Refused(
            f"nothing was changed: the switchover would lose the slots {', '.join(slots)}",
            hint="use --lose-slots to switch anyway (docs/cdc.md)",
        )
