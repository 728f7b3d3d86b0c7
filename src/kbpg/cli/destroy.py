"""`kbpg destroy`: list what will be removed, confirm, uninstall the cluster and report what remains."""

from __future__ import annotations

import sys
from dataclasses import replace
from typing import Annotated, Any

import typer

from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.cli.options import command_group
from kbpg.cli.session_setup import CONNECT_DEADLINE, open_cli_session, site_for_session
from kbpg.engine.options import Options
from kbpg.errors import Refused, UsageError
from kbpg.operations import uninstall
from kbpg.operations.hooks import operation_hooks
from kbpg.operations.uninstall import BeforeRemoval, RemovalOptions, RemovedItems, why_not_destroy
from kbpg.services.layout import host_paths
from kbpg.session import CHANGE_REACHABLE_HOSTS, Session, read_context

app = command_group()


@app.command("destroy")
def destroy(
    ctx: typer.Context,
    with_data: Annotated[
        bool, typer.Option("--with-data", help="Also delete the data; asks you to type the cluster's name.")
    ] = False,
    confirm: Annotated[
        str | None,
        typer.Option("--confirm", metavar="NAME", help="The cluster's name, to confirm without a prompt."),
    ] = None,
    force: Annotated[
        bool, typer.Option("--force", help="Continue even if clients are connected or hosts are unreachable.")
    ] = False,
    keep_images: Annotated[
        bool,
        typer.Option("--keep-images", help="Keep the images, so that apply-all need not send them again."),
    ] = False,
) -> None:
    """Uninstall the cluster: remove its containers, configuration and images.

    Unless --with-data is given, the data is kept and apply-all brings the same cluster back. If interrupted, run
    it again.
    """
    wanted = RemovalOptions(with_data=with_data, force=force, keep_images=keep_images)
    options: Options = ctx.obj
    context, _ = read_context(options, credentials_exist=True)
    name = context.inventory.cluster.name
    if confirm is not None and confirm != name:
        raise UsageError(f"--confirm {confirm}: the cluster's name is {name}")
    options.patience = CONNECT_DEADLINE
    with Console.from_options(options) as console:
        console.show_spinner("connecting to the hosts")
        with open_cli_session(
            options, console, "destroy", replace(CHANGE_REACHABLE_HOSTS, during_upgrade=False)
        ) as session:
            removed = _confirm_and_destroy(session, console, options, wanted, confirm)
        document = _result_to_json(session, wanted, removed)
        console.report(document, _format_removal_result(session, wanted, removed))


# --- Implementation ---


def _confirm_and_destroy(
    session: Session, console: Console, options: Options, wanted: RemovalOptions, confirm: str | None
) -> RemovedItems:
    site = site_for_session(session, console)
    console.show_spinner("reading the hosts")
    before = uninstall.read_state_before_removal(site)
    console.stop_spinner()
    console.log(format_removal_plan(session, before, wanted))
    if refusal := why_not_destroy(site, before, wanted):
        raise refusal
    _confirm_removal(session, console, options, wanted, confirm)
    console.show_spinner("destroy")
    # Inspect again: the prompt has no time limit, so the primary may have changed or clients reconnected
    return uninstall.destroy(site, uninstall.read_state_before_removal(site), wanted)


def _confirm_removal(
    session: Session, console: Console, options: Options, wanted: RemovalOptions, confirm: str | None
) -> None:
    """Ask for confirmation. Raises `Refused` without it; --yes alone does not allow deleting data."""
    if not wanted.with_data:
        require_confirmation(options, console, "remove all of this? the data is kept", "nothing was removed")
        return
    if confirm is not None:
        return
    name = session.context.inventory.cluster.name
    if not sys.stdin.isatty():
        raise Refused("nothing was removed", hint=f"use --confirm {name} to proceed without a prompt")
    sys.stderr.write(f'the data of {name} will be deleted permanently; type "{name}" to continue: ')
    sys.stderr.flush()
    if sys.stdin.readline().strip() != name:
        raise Refused("nothing was removed: that is not the cluster's name")


def format_removal_plan(session: Session, before: BeforeRemoval, wanted: RemovalOptions) -> list[Line]:
    name, paths = session.context.inventory.cluster.name, host_paths(session.context)
    lines = [Line(f"cluster {name}", Style.TITLE)]
    for host, has in before.stock.items():
        parts = [f"container {each}" for each in has.containers]
        parts += (
            [] if wanted.keep_images else [f"image {each}" for each, label in has.images.items() if label]
        )
        if has.data and has.data.present:
            fate = "removed" if wanted.with_data else "kept"
            parts.append(f"{has.size >> 20} MB of data in {paths.data_mount}, {fate}")
        lines.append(Line(f"  {host}: {', '.join(parts) or 'only configuration files'}"))
    lines += [
        Line(f"  {host}: unreachable, nothing will be removed there", Style.WARNING) for host in before.away
    ]
    lines += [Line(f"  {count} clients {way}", Style.WARNING) for way, count in before.clients.items()]
    return lines


def _format_removal_result(session: Session, wanted: RemovalOptions, removed: RemovedItems) -> list[Line]:
    lines = [Line(f"{host}: removed {', '.join(items)}") for host, items in removed.items.items()]
    return [*lines, Line(), *(Line(text, Style.HINT) for text in _describe_kept_items(session, wanted))]


def _describe_kept_items(session: Session, wanted: RemovalOptions) -> list[str]:
    context = session.context
    credentials, paths = context.inventory.credentials_path, host_paths(context)
    if wanted.with_data:
        left = [f"kept: {credentials}; a new cluster would reuse its passwords"]
    else:
        left = [
            f"kept: the data in {paths.data_mount} and that of the consensus store, on the db hosts",
            f"kept: {credentials}, now the only copy of the passwords: do not delete it",
            "kbpg apply-all brings the same cluster back",
        ]
    left += [f"kept: {item}" for hooks in operation_hooks() for item in hooks.kept_by_destroy(context)]
    return [*left, "not changed: Docker, base images, and kernel settings (until the next boot)"]


def _result_to_json(session: Session, wanted: RemovalOptions, removed: RemovedItems) -> dict[str, Any]:
    return {
        "cluster": session.context.inventory.cluster.name,
        "data": "removed" if wanted.with_data else "kept",
        "removed": removed.items,
        "unreachable": list(session.unreachable),
        "left": _describe_kept_items(session, wanted),
    }
