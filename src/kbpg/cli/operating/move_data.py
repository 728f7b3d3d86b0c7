"""`kbpg move-data`: move the nodes' data to another volume."""

import re
from pathlib import PurePosixPath
from typing import Annotated

import typer

from kbpg.cli.console import Line, Style
from kbpg.cli.declarations import declares
from kbpg.cli.options import DbHostsOption, command_group, split_host_names
from kbpg.cli.session_setup import (
    confirm_switchover,
    open_command,
)
from kbpg.cluster.replicas import find_primary
from kbpg.cluster.session_rule import require_short_transactions
from kbpg.common.errors import KbpgError, UsageError
from kbpg.credentials.model import SERVICE_SECRETS
from kbpg.engine.model import Interruption
from kbpg.engine.needs import Access, Effect, Needs, Situation
from kbpg.engine.options import Options
from kbpg.inventory.load import load
from kbpg.operations import data_move

app = command_group()
MOVE_NEEDS = Needs(
    Access.OPERATE,
    runs_despite={Situation.STANDBY_SITE},
    effects={Effect.PAUSES_CLIENTS},
    secrets=SERVICE_SECRETS,
)


@app.command("move-data")
@declares(MOVE_NEEDS)
def move_data(
    ctx: typer.Context,
    to: Annotated[str, typer.Option("--to", metavar="PATH", help="The mount point of the new volume.")],
    host: DbHostsOption = None,
) -> None:
    """Move the data to another volume, one node at a time: replicas, then the primary after a switchover.

    The copy is verified, and the old data is kept. After an interruption, run the command again.
    """
    options: Options = ctx.obj
    inventory = load(options.inventory_path)
    if not re.fullmatch(r"/[A-Za-z0-9_./-]*", to):
        raise UsageError("--to must be an absolute path of letters, digits and the characters _ . - /")
    volume = str(PurePosixPath(to))
    chosen = [inventory.host(name) for name in split_host_names(host)] or inventory.db
    names = list(dict.fromkeys(each.name for each in chosen))
    if others := [name for name in names if not inventory.is_db(name)]:
        raise UsageError(f"{others[0]} is not a db host")
    question = f"move the data of {', '.join(names)} to {volume}?"
    if not inventory.has_failover and inventory.first_db.name in names:
        question += " the database is unavailable while the last changes are copied"
    with open_command(options, "move-data", MOVE_NEEDS, question=question) as (console, session, runtime):
        moves = data_move.plan_moves(runtime, names, volume)
        try:
            for name in names:
                data_move.start_interrupted_node(runtime.for_place(name), moves.get(name))
            if inventory.has_failover and find_primary(runtime) in moves:
                confirm_switchover(options, console, runtime)
            require_short_transactions(runtime, Interruption(primary=find_primary(runtime) in moves))
            data_move.move_nodes(runtime, moves, session.locks)
        except KbpgError as error:
            error.hint = error.hint or "fix the cause, then run the same command again"
            raise
    moved = {name: {"data": move.target, "old_data": move.kept} for name, move in moves.items()}
    console.report({"moved": moved}, [Line(f"the data of {', '.join(names)} is on {volume}", Style.GOOD)])
