"""`kbpg images`: update, roll back, save and load the container images."""

import time
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer

from kbpg.cli.applying.apply import apply_and_print
from kbpg.cli.applying.apply_run import Applied, ApplyRequest
from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_group
from kbpg.cli.session import Session, read_context
from kbpg.cli.session.journaling import open_journal
from kbpg.cli.session_setup import open_command
from kbpg.engine.compare import Report
from kbpg.engine.journal import Redactor
from kbpg.engine.model import Runtime
from kbpg.engine.needs import ANY_SITE, NO_SESSION, Access, Effect, Needs, Situation
from kbpg.engine.options import Options
from kbpg.engine.transport.controller import LocalHost
from kbpg.inventory.edit import prepare_key_edits, set_string_value
from kbpg.operations import image_bundle, images
from kbpg.operations.container_rollout import ContainerRollout
from kbpg.operations.images import Builds, PackageChange
from kbpg.steps import all_steps

app = command_group(
    "Update the container images, roll them back, or move them to a site without internet access."
)
ROLLOUT_NOTICE = "this runs apply-all: containers restart one at a time, the primary's after a switchover"
NEXT_WINDOW_WARNING = (
    "warning: the next maintenance window installs the newer packages again; "
    "to prevent that, remove images from maintenance.tasks and run kbpg apply-all"
)
File = Annotated[Path, typer.Argument(metavar="FILE", dir_okay=False, help="The archive of the images.")]

SET_REVISION_NEEDS = Needs(
    Access.CONFIGURE, runs_despite={Situation.STANDBY_SITE}, effects={Effect.CREATES_ROLES}
)
"""It has the rollout's effect, so that a refusal comes before the inventory is edited."""
ROLLOUT_NEEDS = Needs(
    Access.CONFIGURE,
    runs_despite={Situation.STANDBY_SITE, Situation.UPGRADE, Situation.MISSING_CREDENTIALS},
    effects={Effect.RENEWS_CERTIFICATES, Effect.CREATES_ROLES},
)
LOAD_NEEDS = Needs(
    Access.CONFIGURE, runs_despite={*ANY_SITE, Situation.UPGRADE, Situation.MISSING_CREDENTIALS}
)


@app.command()
@declares(SET_REVISION_NEEDS, ROLLOUT_NEEDS)
def update(
    ctx: typer.Context,
    no_pull: Annotated[
        bool, typer.Option("--no-pull", help="Use the base images that the builder already has.")
    ] = False,
) -> None:
    """Pull the base images, rebuild, show which package versions change, and roll the images out.

    After confirmation this sets build.revision in the inventory and runs apply-all. An image
    whose software has not changed is not replaced.
    """
    options: Options = ctx.obj
    started = time.monotonic()
    with open_command(options, "images update", SET_REVISION_NEEDS) as (console, session, runtime):
        builds = _build_and_select_images(options, console, session, runtime, pull=not no_pull)
        needs_rollout = builds.has_updates(session.context) or _confirm_resumption(options, console, runtime)
        if not needs_rollout and not builds.error:
            _report_up_to_date(options, console, session, time.monotonic() - started)
    exit_code = _roll_out(options, "images update") if needs_rollout else 0
    if builds.error and not exit_code:
        raise builds.error
    raise typer.Exit(exit_code)


def _build_and_select_images(
    options: Options, console: Console, session: Session, runtime: Runtime, *, pull: bool
) -> Builds:
    """Build a new revision. The inventory gets it only if an image has new software, and the user confirms."""
    assert session.records is not None  # noqa: S101 (the session holds the lock)
    context = session.context
    revision = f"{datetime.now(UTC):%Y%m%dT%H%M%SZ}"
    builds = images.build_revision(runtime, revision, pull=pull)
    console.stop_spinner()
    console.log(format_package_changes(builds.changes))
    if blocked := builds.blocked(context):
        console.log_line(
            f"warning: not updated, because a build has failed: {', '.join(blocked)}", Style.WARNING
        )
    if builds.has_updates(context):
        require_confirmation(options, console, f"roll the new images out? {ROLLOUT_NOTICE}")
        _set_revision(options, revision)
    else:
        revision = context.inventory.build.revision
    images.record_builds(session.records, context, revision, builds)
    return builds


def _confirm_resumption(options: Options, console: Console, runtime: Runtime) -> bool:
    """Return whether an earlier rollout is unfinished. Raises `Refused` if the user declines to finish it."""
    hosts = ContainerRollout(runtime, None).hosts_with_other_images(runtime.context)
    if not hosts:
        return False
    console.log_line(f"a rollout is unfinished: containers still have another image on {', '.join(hosts)}")
    require_confirmation(options, console, f"finish the rollout? {ROLLOUT_NOTICE}")
    return True


def _report_up_to_date(options: Options, console: Console, session: Session, seconds: float) -> None:
    console.log_line("the images are up to date; nothing was restarted")
    if options.json:
        console.print_json(Applied(Report(), session.context, seconds, whole=False).to_json())


def _roll_out(options: Options, doing: str) -> int:
    request = ApplyRequest(all_steps(options.capabilities))
    return apply_and_print(options.continued_by("apply-all"), request, ROLLOUT_NEEDS, doing=doing).exit_code


def format_package_changes(changes: Sequence[PackageChange]) -> list[Line]:
    lines = []
    for image in dict.fromkeys(each.image for each in changes):
        lines.append(Line(image, Style.TITLE))
        lines += [
            Line(f"  {each.package}: {each.old or 'none'} → {each.new or 'none'}")
            for each in changes
            if each.image == image
        ]
    return lines or [Line("no Debian package has a new version")]


@app.command()
@declares(SET_REVISION_NEEDS, ROLLOUT_NEEDS)
def rollback(ctx: typer.Context) -> None:
    """Return to the images from before the last update; a second rollback returns to the newer ones.

    After confirmation this sets build.revision in the inventory and runs apply-all. Nothing is built.
    """
    options: Options = ctx.obj
    with open_command(options, "images rollback", SET_REVISION_NEEDS) as (console, session, runtime):
        _select_previous_images(options, console, session, runtime)
    raise typer.Exit(_roll_out(options, "images rollback"))


def _select_previous_images(options: Options, console: Console, session: Session, runtime: Runtime) -> None:
    assert session.records is not None  # noqa: S101 (the session holds the lock)
    updates = session.records.record.images
    previous = images.previous_images(runtime, updates)
    maintenance = session.context.inventory.maintenance
    if maintenance and "images" in maintenance.tasks:
        console.log_line(NEXT_WINDOW_WARNING, Style.WARNING)
    revision = previous.inventory.build.revision
    if revision == session.context.inventory.build.revision:
        require_confirmation(options, console, f"roll back to the previous images? {ROLLOUT_NOTICE}")
        session.records.record_image_updates(updates.swapped())
    else:
        require_confirmation(options, console, f"roll back to build.revision {revision!r}? {ROLLOUT_NOTICE}")
        _set_revision(options, revision)


def _set_revision(options: Options, revision: str) -> None:
    key = ("build", "revision")
    prepare_key_edits(
        options.inventory_path, [(key, lambda text: set_string_value(text, key, revision))]
    ).write()


@app.command()
@declares(NO_SESSION)
def save(ctx: typer.Context, file: File) -> None:
    """Build the inventory's images on this machine and write them to FILE. No host is contacted."""
    options: Options = ctx.obj
    context, _ = read_context(options)
    with (
        Console.from_options(options) as console,
        open_journal(options, "images save", Redactor.from_context(context), None) as journal,
    ):
        console.show_spinner(f"saving the images to {file}")
        architecture = image_bundle.save(context, LocalHost(journal), file, console.log_line)
        size = file.stat().st_size
        document = {"file": str(file), "architecture": architecture, "bytes": size}
        console.report(
            document, [Line(f"saved the {architecture} images to {file} ({size >> 20} MB)", Style.GOOD)]
        )


@app.command()
@declares(LOAD_NEEDS)
def load(ctx: typer.Context, file: File) -> None:
    """Send the images in FILE to the hosts, so that apply-all builds nothing. No container is restarted."""
    options: Options = ctx.obj
    with open_command(options, "images load", LOAD_NEEDS) as (console, _, runtime):
        loaded = image_bundle.load(runtime, file)
        text = f"loaded the images on {', '.join(loaded)}" if loaded else "all hosts have the images already"
        document = {"loaded": loaded}
        console.report(document, [Line(text, Style.GOOD), Line("next: kbpg apply-all", Style.HINT)])
