"""`kbpg destroy`: list what will be removed, confirm, uninstall the cluster and report what remains."""

import sys
from dataclasses import dataclass
from typing import Annotated, Any

import typer

from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_group
from kbpg.cli.session import Session, read_context
from kbpg.cli.session_setup import open_cli_session, runtime_for_session
from kbpg.common.errors import Refused, UsageError
from kbpg.common.local import format_kbpg_command
from kbpg.engine.model import Runtime
from kbpg.engine.needs import ANY_SITE, Access, Needs, Situation
from kbpg.engine.options import Options
from kbpg.engine.transport.options import SHORT_DEADLINE
from kbpg.inventory.model import Inventory
from kbpg.inventory.topology import SiteRole
from kbpg.operations import uninstall
from kbpg.operations.hooks import OperationHooks, SiteIdentity
from kbpg.operations.uninstall import BeforeRemoval, RemovalOptions, RemovedItems, why_not_destroy
from kbpg.services.layout import host_paths, repository_path
from kbpg.services.missing_data import describe_mount_commands

app = command_group()

DESTROY_NEEDS = Needs(
    Access.CONFIGURE,
    runs_despite={
        *ANY_SITE,
        Situation.UNREACHABLE_HOST,
        Situation.MISSED_CA_REPLACEMENT,
        Situation.UNCONFIRMED_CHANGE,
        Situation.UNUSABLE_PEER_FILE,
    },
    connect_deadline=SHORT_DEADLINE,
)
"""It refuses an outdated inventory, but installs nothing from it."""


@app.command("destroy")
@declares(DESTROY_NEEDS)
def destroy(
    ctx: typer.Context,
    with_data: Annotated[
        bool, typer.Option("--with-data", help="Also delete the data; asks you to type the cluster's name.")
    ] = False,
    confirm: Annotated[
        str | None,
        typer.Option(
            "--confirm",
            metavar="NAME",
            help="The cluster's name, or CLUSTER/SITE/ROLE, to confirm without a prompt.",
        ),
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
    removal_options = RemovalOptions(with_data=with_data, force=force, keep_images=keep_images)
    options: Options = ctx.obj
    context, _ = read_context(options, credentials_exist=True)
    name = context.inventory.cluster.name
    if confirm is not None and confirm != name and not confirm.startswith(f"{name}/"):
        raise UsageError(f"--confirm {confirm}: the cluster's name is {name}")
    with Console.from_options(options) as console:
        console.show_spinner("connecting to the hosts")
        with open_cli_session(options, console, "destroy", DESTROY_NEEDS) as session:
            target, removed = _confirm_and_destroy(session, console, options, removal_options, confirm)
        document = _result_to_json(session, removal_options, removed, target.site)
        console.report(document, _format_removal_result(session, removal_options, removed))


# --- Implementation ---


@dataclass(frozen=True)
class Target:
    """What is to be destroyed. Both sites have the cluster's name, so that alone does not confirm every removal."""

    inventory: Inventory
    site: SiteIdentity | None

    @property
    def full_name(self) -> str:
        """The role is part of it, so that a script written for the standby fails after a switchover."""
        cluster = self.inventory.cluster.name
        return f"{cluster}/{self.site.name}/{self.site.role}" if self.site else cluster

    @property
    def confirmations(self) -> tuple[str, ...]:
        if self.site and not self.site.is_dispensable:
            return (self.full_name,)
        return (self.full_name, self.inventory.cluster.name)

    def describe_site(self) -> list[str]:
        if self.site is None:
            return []
        lines = [f"site {self.site.name}, role {self.site.role}: {self.site.remark}"]
        if self.site.role == SiteRole.SOURCE and self.inventory.peer:
            command = format_kbpg_command(self.inventory.peer.path, "destroy", "--with-data")
            lines.append(f"to remove the standby instead, run {command}")
        return lines


def _read_target(runtime: Runtime) -> Target:
    identities = (
        hooks.site_identity(runtime) for hooks in runtime.context.capabilities.hooks(OperationHooks)
    )
    return Target(runtime.context.inventory, next(filter(None, identities), None))


def _confirm_and_destroy(
    session: Session, console: Console, options: Options, removal_options: RemovalOptions, confirm: str | None
) -> tuple[Target, RemovedItems]:
    runtime = runtime_for_session(session, console)
    console.show_spinner("reading the hosts")
    before = uninstall.read_state_before_removal(runtime)
    target = _read_target(runtime)
    console.stop_spinner()
    console.log(format_removal_plan(session, before, removal_options))
    console.log([Line(text, Style.WARNING) for text in target.describe_site()])
    if removal_options.with_data and confirm is not None:
        _require_confirmed(target, confirm)
    if refusal := why_not_destroy(runtime, before, removal_options):
        raise refusal
    if removal_options.with_data:
        confirm = _ask_for_name(console, target) if confirm is None else confirm
    else:
        require_confirmation(options, console, "remove all of this? the data is kept", "nothing was removed")
    console.show_spinner("destroy")
    # Inspect again: the prompt has no time limit, so the roles may have changed or clients reconnected
    before = uninstall.read_state_before_removal(runtime)
    target = _read_target(runtime)
    if removal_options.with_data:
        _require_confirmed(target, confirm)
    return target, uninstall.destroy(runtime, before, removal_options)


def _ask_for_name(console: Console, target: Target) -> str | None:
    """Raises `Refused` without a terminal: --yes alone does not allow deleting data."""
    name = target.full_name
    if not sys.stdin.isatty():
        raise Refused("nothing was removed", hint=f"use --confirm {name} to proceed without a prompt")
    return console.prompt(f'the data of {name} will be deleted permanently; type "{name}" to continue')


def _require_confirmed(target: Target, confirm: str | None) -> None:
    if confirm in target.confirmations:
        return
    if target.site is None:
        raise Refused("nothing was removed: that is not the cluster's name")
    raise Refused(
        "nothing was removed: the confirmation must name this site and its current role",
        detail=target.describe_site(),
        hint=f"to delete this site's data anyway, use --confirm {target.full_name}",
    )


def format_removal_plan(
    session: Session, before: BeforeRemoval, removal_options: RemovalOptions
) -> list[Line]:
    name = session.context.inventory.cluster.name
    paths = host_paths(session.context)
    lines = [Line(f"cluster {name}", Style.TITLE)]
    for host, has in before.stock.items():
        parts = [f"container {each}" for each in has.containers]
        parts += (
            []
            if removal_options.keep_images
            else [f"image {each}" for each, label in has.images.items() if label]
        )
        if has.data and has.data.present:
            fate = "removed" if removal_options.with_data and not has.unmounted_volume else "kept"
            size = "an unknown amount" if has.size is None else f"{has.size >> 20} MB"
            parts.append(f"{size} of data in {paths.data_mount}, {fate}")
        if has.missing_data:
            parts.append("an unknown amount of data")
        lines.append(Line(f"  {host}: {', '.join(parts) or 'only configuration files'}"))
    lines += [
        Line(f"  {host}: {missing}; data on a volume that is not mounted will not be removed", Style.WARNING)
        for host, missing in before.missing_data.items()
    ]
    lines += [
        Line(f"  {host}: unreachable, nothing will be removed there", Style.WARNING)
        for host in before.unreachable
    ]
    lines += [Line(f"  {count} clients {way}", Style.WARNING) for way, count in before.clients.items()]
    return lines


def _format_removal_result(
    session: Session, removal_options: RemovalOptions, removed: RemovedItems
) -> list[Line]:
    lines = [Line(f"{host}: removed {', '.join(items)}") for host, items in removed.items.items()]
    lines.append(Line())
    lines += [Line(text, Style.WARNING) for text in _describe_missing_data(removal_options, removed)]
    lines += [Line(text, Style.HINT) for text in _describe_kept_items(session, removal_options)]
    return lines


def _describe_missing_data(removal_options: RemovalOptions, removed: RemovedItems) -> list[str]:
    if not removal_options.with_data:
        return []
    lines = [
        f"not removed: any data of {host} on a volume that is not mounted ({missing})"
        for host, missing in removed.missing_data.items()
    ]
    if mount_commands := describe_mount_commands(removed.missing_data):
        lines += [*mount_commands, "then run kbpg destroy --with-data again"]
    return lines


def _describe_kept_items(session: Session, removal_options: RemovalOptions) -> list[str]:
    context = session.context
    credentials = context.inventory.credentials_path
    paths = host_paths(context)
    if removal_options.with_data and context.inventory.site:
        left = [f"kept: {credentials}, which the other site uses too"]
    elif removal_options.with_data:
        left = [f"kept: {credentials}; a new cluster would reuse its passwords"]
    else:
        left = [
            f"kept: the data in {paths.data_mount} and that of the consensus store, on the db hosts",
            f"kept: {credentials}, now the only copy of the passwords: do not delete it",
            "kbpg apply-all brings the same cluster back",
        ]
    if mounts := context.inventory.postgresql.mounts:
        left.append(f"kept: {', '.join(mounts)} on the db hosts, with any tablespaces there")
    if host := context.inventory.repository_host:
        left.append(f"kept: the backups on {host}, in {repository_path(context)}")
    return [*left, "not changed: Docker, base images, and kernel settings (until the next boot)"]


def _describe_fate_of_data(removal_options: RemovalOptions, removed: RemovedItems) -> str:
    if not removal_options.with_data:
        return "kept"
    return "partly-removed" if removed.missing_data else "removed"


def _result_to_json(
    session: Session, removal_options: RemovalOptions, removed: RemovedItems, site: SiteIdentity | None
) -> dict[str, Any]:
    return {
        "cluster": session.context.inventory.cluster.name,
        "site": site and {"name": site.name, "role": site.role},
        "data": _describe_fate_of_data(removal_options, removed),
        "removed": removed.items,
        "unreachable": list(session.unreachable),
        "left": [
            *_describe_missing_data(removal_options, removed),
            *_describe_kept_items(session, removal_options),
        ],
    }
