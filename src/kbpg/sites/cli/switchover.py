"""`kbpg site switchover`."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated

import typer

from kbpg.cli.console import Line, Style
from kbpg.cli.operate import CutTransactionsOption
from kbpg.cli.session_setup import (
    confirm_switchover,
)
from kbpg.cluster.pooler_pause import PauseOptions
from kbpg.engine.options import Options
from kbpg.errors import Exit, UsageError
from kbpg.session import (
    CHANGE_WITH_CLIENT_PAUSE,
)
from kbpg.sites.cli.sessions import load_paired, open_sites
from kbpg.sites.operations.switchover import switch_sites
from kbpg.sites.services.state import site_name


def switchover(
    ctx: typer.Context,
    to: Annotated[str, typer.Option("--to", metavar="SITE", help="The site that is to accept writes.")],
    cut_transactions: CutTransactionsOption = False,
) -> None:
    """Swap the source and the standby without losing a commit.

    PgBouncer clients of both sites wait, and keep their address. If interrupted, run it again.
    """
    options: Options = ctx.obj
    names = list(map(site_name, load_paired(options).sites))
    if to not in names:
        raise UsageError(f"there is no site {to}", hint=f"sites: {', '.join(names)}")
    needs = CHANGE_WITH_CLIENT_PAUSE
    with open_sites(options, "site switchover", needs, needs) as (console, own, other):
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
