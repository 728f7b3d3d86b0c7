"""`kbpg inventory`: validate the inventory, print its schema, and compare it with those that were applied."""

import json
from pathlib import Path
from typing import Annotated

import typer

from kbpg.cli.declarations import declares
from kbpg.cli.options import command_group
from kbpg.engine.needs import NO_SESSION, READ_LOST_FILES
lazy from kbpg.cli.applying.records import show_diff, show_history
lazy from kbpg.cli.building.pull import pull_inventory
lazy from kbpg.inventory.harmful_settings import harmful_settings_warning
lazy from kbpg.inventory.load import load
lazy from kbpg.inventory.model import Inventory
lazy from kbpg.inventory.rules.sites import differences_warning
lazy from kbpg.inventory.schema import json_schema

app = command_group("Validate the inventory, print its schema, and compare it with those that were applied.")

RevisionArgument = Annotated[
    int | None,
    typer.Argument(metavar="REVISION", help="A number from kbpg inventory history; default: the latest."),
]


@app.command()
@declares(NO_SESSION)
def check(ctx: typer.Context) -> None:
    """Validate the inventory file. No host is contacted."""
    inventory = load(ctx.obj.inventory_path)
    if inventory.pair_error:
        raise inventory.pair_error
    for warning in filter(None, (differences_warning(inventory), harmful_settings_warning(inventory))):
        typer.echo("warning: " + "\n".join(warning.lines()), err=True)
    print_inventory_summary(inventory, "ok", as_json=ctx.obj.json)


@app.command()
@declares(NO_SESSION)
def schema() -> None:
    """Print the JSON Schema of the inventory, for editors."""
    typer.echo(json.dumps(json_schema(), indent=2, ensure_ascii=False))


@app.command()
@declares(READ_LOST_FILES)
def history(ctx: typer.Context) -> None:
    """List the inventories that were applied to the cluster: by whom, when, and what they changed."""
    show_history(ctx.obj)


@app.command()
@declares(READ_LOST_FILES)
def diff(ctx: typer.Context, revision: RevisionArgument = None) -> None:
    """Compare the applied inventory with the file.

    Exit code 0: the same settings; 3: they differ.
    """
    raise typer.Exit(show_diff(ctx.obj, revision))


@app.command()
@declares(READ_LOST_FILES)
def pull(
    ctx: typer.Context,
    revision: RevisionArgument = None,
    from_host: Annotated[
        str | None,
        typer.Option("--from-host", metavar="HOST", help="Trust this host's record if the hosts disagree."),
    ] = None,
    allow_path: Annotated[
        list[Path] | None,
        typer.Option(
            "--allow-path", metavar="PATH", help="Accept this local path from the record; repeatable."
        ),
    ] = None,
) -> None:
    """Replace the file with the applied inventory. Asks first if the file has edits that were never applied."""
    pull_inventory(ctx.obj, revision, from_host, allow_path or ())


def print_inventory_summary(inventory: Inventory, how: str, *, as_json: bool) -> None:
    """Print the cluster's name and host counts; `how` is the file's status, such as "ok" or "written"."""
    if as_json:
        names = {kind: [host.name for host in getattr(inventory, kind)] for kind in ("db", "proxies")}
        document = {"path": str(inventory.path), "cluster": inventory.cluster.name, **names}
        typer.echo(json.dumps(document, indent=2, ensure_ascii=False))
        return
    hosts = "1 db host" if len(inventory.db) == 1 else f"{len(inventory.db)} db hosts"
    proxies = "1 proxy" if len(inventory.proxies) == 1 else f"{len(inventory.proxies)} proxies"
    typer.echo(f"{inventory.path}: {how}, cluster {inventory.cluster.name}: {hosts}, {proxies}")
