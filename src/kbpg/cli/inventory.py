"""`kbpg inventory`: validate the inventory or print its schema, without contacting a host."""

from __future__ import annotations

from typing import TYPE_CHECKING

import typer

from kbpg.cli.options import command_group

if TYPE_CHECKING:
    from kbpg.inventory.model import Inventory

app = command_group("Validate the inventory, or print its schema.")


@app.command()
def check(ctx: typer.Context) -> None:
    """Validate the inventory file. No host is contacted."""
    from kbpg.inventory.load import load

    print_inventory_summary(load(ctx.obj.inventory_path), "ok", as_json=ctx.obj.json)


@app.command()
def schema() -> None:
    """Print the JSON Schema of the inventory, for editors."""
    import json

    from kbpg.inventory.reference import json_schema

    typer.echo(json.dumps(json_schema(), indent=2, ensure_ascii=False))


def print_inventory_summary(inventory: Inventory, how: str, *, as_json: bool) -> None:
    """Print the cluster's name and host counts; `how` is the file's status, such as "ok" or "written"."""
    import json

    if as_json:
        names = {kind: [host.name for host in getattr(inventory, kind)] for kind in ("db", "proxies")}
        document = {"path": str(inventory.path), "cluster": inventory.cluster.name, **names}
        typer.echo(json.dumps(document, indent=2, ensure_ascii=False))
        return
    hosts = _format_count(len(inventory.db), "db host", "db hosts")
    proxies = _format_count(len(inventory.proxies), "proxy", "proxies")
    typer.echo(f"{inventory.path}: {how}, cluster {inventory.cluster.name}: {hosts}, {proxies}")


def _format_count(number: int, one: str, many: str) -> str:
    return f"{number} {one if number == 1 else many}"
