"""`kbpg app`: add a database and its owner role for an application, and print the connection settings."""

from __future__ import annotations

import difflib
import json
from pathlib import Path
from typing import Annotated

import typer

from kbpg import steps as catalogue
from kbpg.cli import output
from kbpg.cli.console import Console, Line, Style, echo_exactly, require_consent
from kbpg.cli.install import READING, apply_part
from kbpg.cli.options import command_group
from kbpg.cli.output import Progress
from kbpg.cli.session_setup import working
from kbpg.cli.uri import FormOption, one_of
from kbpg.credentials.certificate_store import demand_written
from kbpg.engine.compare import Report, ResourceOutcome
from kbpg.engine.context import Context
from kbpg.engine.model import Impact, Status
from kbpg.engine.options import Options
from kbpg.engine.run import Run
from kbpg.errors import CredentialsError, Exit, KbpgError, Refused, UsageError
from kbpg.inventory.document import identifier
from kbpg.inventory.edit import Edit, edited, listed
from kbpg.inventory.load import load
from kbpg.inventory.model import Inventory
from kbpg.secret import masked
from kbpg.services.connection_strings import FORMATS, Endpoint
from kbpg.session import Needs, read_context, unfinished

app = command_group()

ADD = Needs(lock=True)
"""Does not require complete credentials: the new role's password is generated."""
STEPS = (0, 5, 4)
"""In this order: generate the password, create the role and its database, then configure PgBouncer."""


@app.command("app")
def add(
    ctx: typer.Context,
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the database and of its owner role.")],
    form: FormOption = "env",
) -> None:
    """Add a database and its owner role for an application, and print the connection settings.

    After confirmation both are added to the inventory and created. Standard output is only the .env text,
    including the password, or another --format. Running it again changes nothing.
    """
    raise typer.Exit(add_application(ctx.obj, name, form))


def add_application(options: Options, name: str, form: str) -> int:
    """Add the application, print its connection settings and return the exit code."""
    one_of("format", form, tuple(FORMATS))
    context, found = read_context(options)
    if found is None:
        missing = f"{context.inventory.credentials_path}: no such file"
        raise CredentialsError(missing, hint="build the cluster first: kbpg apply-all")
    for work in unfinished(context, options, ADD).values():
        if work.refusal:
            raise work.refusal
    edit = with_application(options.inventory, name)
    with Console.of(options) as console:
        if edit.changes:
            console.say(_difference(edit))
            require_consent(options, console, f"add database and role {name}?")
            edit.write()
        try:
            context, report, left = _apply(options, console, name)
        except KbpgError:
            console.rest()
            console.say(_stands(edit, name, context))
            raise
        console.rest()
        if report.failed:
            console.say([*output.failures(report), *_stands(edit, name, context)])
        elif left:
            console.say([_others(context, left)])
        return _print(options, form, name, context, report, left, written=edit.changes)


def with_application(path: Path, name: str) -> Edit:
    """Return the edit that adds the database and its owner to the inventory at `path`. Raises `UsageError`."""
    try:
        identifier(name)
    except ValueError as error:
        raise UsageError(str(error)) from error
    inventory = load(path)
    _require_free(inventory, name)

    def change(text: str) -> str:
        if name not in (role.name for role in inventory.roles):
            text = listed(text, "roles", {"name": name})
        if name not in inventory.database_names:
            text = listed(text, "databases", {"name": name, "owner": name})
        return text

    return edited(path, change)


def _require_free(inventory: Inventory, name: str) -> None:
    """Raise `UsageError` if the name is already used for something else."""
    cluster = inventory.cluster
    shown = "kbpg uri --format env --show-password"
    if name in (cluster.database, cluster.app_user, cluster.superuser):
        raise UsageError(f"{name} already exists: it was created with the cluster", hint=shown)
    for database in inventory.databases:
        if database.name == name and inventory.owner_of(database) != name:
            owner = inventory.owner_of(database)
            raise UsageError(
                f"database {name} is already owned by {owner}",
                hint=f"{shown} --database {name} --role {owner}",
            )
    if any(role.name == name and not role.login for role in inventory.roles):
        raise UsageError(f"role {name} is a group role and cannot log in", hint="choose another name")


def _apply(options: Options, console: Console, name: str) -> tuple[Context, Report, list[ResourceOutcome]]:
    """Create the database and role; also return the changes left for `apply-all`. Raises `KbpgError`."""
    steps = [step for number in STEPS for step in catalogue.ALL if step.number == number]
    before = [step for step in catalogue.ALL if step.number < max(STEPS) and step not in steps]
    part = f"app {name}"
    with working(options, console, part, ADD, then=READING) as session:
        context, hosts, controller = session.context, session.hosts, session.controller
        demand_written(context.pki, context.inventory.pki_path)
        console.busy("checking for changes that need a restart")
        _require_no_restart(Run(context, hosts, controller).plan(steps), context)
        report = apply_part(session, Progress(console), steps, before, part)
        if report.failed:
            return context, report, []
        console.busy("checking for remaining changes")
        left = Run(context, hosts, controller).plan(catalogue.ALL).of(Status.DIFFERS, Status.UNKNOWN)
        return context, report, list(left)


def _require_no_restart(planned: Report, context: Context) -> None:
    """Raise `Refused` if pending changes would disconnect clients: a new application needs no such change."""
    costly = [outcome for outcome in planned.of(*output.CHANGES) if outcome.impact >= Impact.RESTART]
    if costly:
        names = ", ".join(dict.fromkeys(outcome.resource for outcome in costly))
        raise Refused(
            f"other pending changes would disconnect clients: {names}",
            hint=f"apply them first, at a suitable time: {output.command(context, 'apply-all')}",
        )


def _difference(edit: Edit) -> list[Line]:
    before, after = (text.decode(errors="replace").splitlines() for text in (edit.before, edit.after))
    lines = list(difflib.unified_diff(before, after, lineterm="", n=0))[2:]
    changed = [output.difference(line, 2) for line in lines if not line.startswith("@@")]
    return [Line(str(edit.path), Style.TITLE), *changed]


def _stands(edit: Edit, name: str, context: Context) -> list[Line]:
    """Return the state after a failure, and how to continue."""
    return [
        Line(
            f"database and role {name} are in {edit.path}, but may not exist in the cluster yet",
            Style.WARNING,
        ),
        Line(f"hint: fix the cause, then run {output.command(context, 'app', name)}", Style.HINT),
    ]


def _others(context: Context, left: list[ResourceOutcome]) -> Line:
    impact = max(outcome.impact for outcome in left)
    what = output.count(len(left), "other resource")
    return Line(
        f"apply-all would change {what} (impact: {impact}): {output.command(context, 'plan')}", Style.WARNING
    )


def _print(
    options: Options,
    form: str,
    name: str,
    context: Context,
    report: Report,
    left: list[ResourceOutcome],
    *,
    written: bool,
) -> int:
    """Print the connection settings, unmasked, and return the exit code."""
    text = None
    if not report.failed:
        endpoint = Endpoint.of(
            context.inventory, context.credentials, role=name, database=name, show_password=True
        )
        text = FORMATS[form].write(endpoint)
        if alone := FORMATS[form].alone(endpoint):
            typer.echo(f"note: {alone}", err=True)
    if options.json:
        document = {
            "name": name,
            "inventory": str(options.inventory),
            "written": written,
            "failed": report.failed,
            "outcomes": output.outcomes(o for o in report.outcomes if o.status is not Status.OK),
            "left": output.outcomes(left),
        }
        shown = masked(document, options.mask) | {"format": form, "uri": text}
        echo_exactly(json.dumps(shown, indent=2, ensure_ascii=False))
    elif text is not None:
        echo_exactly(text)
    return int(Exit.FAILED if report.failed else Exit.OK)
