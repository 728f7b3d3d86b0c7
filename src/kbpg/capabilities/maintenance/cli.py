"""`kbpg maintenance`: unattended updates in the inventory's window."""

from pathlib import Path
from typing import Annotated

import typer

from kbpg.capabilities.maintenance.cli_run import run_in_window, run_maintenance
from kbpg.capabilities.maintenance.cli_status import show_status
from kbpg.capabilities.maintenance.cli_units import write_units
from kbpg.capabilities.maintenance.window_run import CHECK_NEEDS, WORK_NEEDS
from kbpg.cli.console import Console
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_group
from kbpg.cli.session import read_context
from kbpg.common.errors import UsageError
from kbpg.engine.needs import NO_SESSION
from kbpg.engine.options import Options
from kbpg.inventory.load import load
from kbpg.inventory.maintenance import Maintenance

app = command_group("Renew certificates, update images and host packages, and reboot, in a weekly window.")


@app.command()
@declares(CHECK_NEEDS)
def status(ctx: typer.Context) -> None:
    """Show the next window, the last result, and what is due with its impact on clients."""
    _require_schedule(ctx.obj)
    show_status(ctx.obj)


@app.command()
@declares(WORK_NEEDS)
def run(
    ctx: typer.Context,
    now: Annotated[
        bool, typer.Option("--now", help="Ignore the window and its earlier runs. All other checks apply.")
    ] = False,
) -> None:
    """Do what is due if the window is open and the cluster healthy, without a confirmation.

    Exit code 0: done, or the window is closed. 1: failed. 3: some or all work was skipped.
    """
    options: Options = ctx.obj
    schedule = _require_schedule(options)
    # A timer that cannot read the credentials must fail before its first window
    read_context(options, credentials_exist=True)
    with Console.from_options(options) as console:
        code = run_maintenance(options, console, None) if now else run_in_window(options, console, schedule)
    raise typer.Exit(int(code))


@app.command()
@declares(NO_SESSION)
def units(
    ctx: typer.Context,
    directory: Annotated[
        Path, typer.Argument(metavar="DIRECTORY", help="Output directory; created if missing.")
    ],
    user: Annotated[bool, typer.Option("--user", help="Write units for systemctl --user.")] = False,
) -> None:
    """Write systemd units for maintenance run and monitoring watch on this machine.

    They run as the current user. Nothing is enabled, and no host is contacted.
    """
    with Console.from_options(ctx.obj) as console:
        write_units(ctx.obj, console, directory, for_user_manager=user)


def _require_schedule(options: Options) -> Maintenance:
    inventory = load(options.inventory_path)
    if inventory.maintenance is None:
        raise UsageError(
            f"{inventory.path}: there is no `maintenance:` section",
            hint='add one, such as `maintenance: {days: [sun], start: "04:00"}`, then run kbpg apply-all',
        )
    return inventory.maintenance
