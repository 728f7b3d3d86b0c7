"""`kbpg app`: add a database and its owner role for an application, and print the connection settings."""

import difflib
import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from kbpg import steps as catalogue
from kbpg.cli import output
from kbpg.cli.applying.all_sites import AllSites, Target, open_all_sites, whole_system_command
from kbpg.cli.applying.apply import apply_steps
from kbpg.cli.applying.apply_run import ApplyRequest, ApplyRun
from kbpg.cli.applying.step_preparation import READING_HOSTS_MESSAGE
from kbpg.cli.console import Console, Line, Style, print_unmasked, require_confirmation
from kbpg.cli.declarations import declares
from kbpg.cli.inspecting.uri import FastDetectionOption, FormatOption, require_format
from kbpg.cli.options import command_group
from kbpg.cli.session import read_context
from kbpg.cli.session.unfinished import find_unfinished_on_controller
from kbpg.cli.session_setup import open_session_with_spinner, runtime_for_session
from kbpg.cluster.records.keeper import OutdatedFiles
from kbpg.common.errors import CredentialsError, Exit, KbpgError, Refused, UsageError
from kbpg.common.secret import mask_json_strings
from kbpg.credentials.certificate_store import require_saved_to_disk
from kbpg.engine.compare import Report, ResourceOutcome
from kbpg.engine.context import Context
from kbpg.engine.model import Impact, Status
from kbpg.engine.needs import Access, Effect, Needs, Situation
from kbpg.engine.options import Options
from kbpg.engine.run import Run
from kbpg.inventory.document import Loc, validate_identifier
from kbpg.inventory.edit import Edit, TextChange, append_list_entry, prepare_key_edits
from kbpg.inventory.load import load
from kbpg.inventory.model import Inventory
from kbpg.services.connection_strings import FORMATS, Endpoint
from kbpg.services.site_changes import SharedChange
from kbpg.steps.resources.connection_budget import read_direct_limit

app = command_group()

ADD_APP_NEEDS = Needs(
    Access.CONFIGURE,
    runs_despite={Situation.STANDBY_SITE, Situation.MISSING_CREDENTIALS},
    effects={Effect.CREATES_ROLES},
)
"""Does not require complete credentials: the new role's password is generated."""
ADD_APP_STEPS = (0, 5, 3, 4)
"""In this order: generate the password, create the role and its database, reserve connections for its pool in
HAProxy's budget, then configure PgBouncer."""


@app.command("app")
@declares(ADD_APP_NEEDS)
def add_app_command(
    ctx: typer.Context,
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the database and of its owner role.")],
    form: FormatOption = "env",
    fast_detection: FastDetectionOption = False,
) -> None:
    """Add a database and its owner role for an application, and print the connection settings.

    After confirmation both are added to the inventory and created. Standard output is only the .env text,
    including the password, or another --format. Running it again changes nothing. A second site gets both too.
    """
    options: Options = ctx.obj
    require_format(form, fast_detection)
    context, found = read_context(options)
    if found is None:
        missing = f"{context.inventory.credentials_path}: no such file"
        raise CredentialsError(missing, hint="build the cluster first: kbpg apply-all")
    for work in find_unfinished_on_controller(context, options):
        if work.refusal:
            raise work.refusal
    edit = inventory_edit_for_application(options.inventory_path, name)
    change = SharedChange(f"database and role {name}")
    with open_all_sites(options) as sites:
        sites.require_source()
        if edit.has_changes:
            sites.console.log(_format_inventory_diff(edit))
            require_confirmation(options, sites.console, f"add database and role {name}?")
            edit.write()
        results: dict[str, _Result] = {}

        def create(target: Target) -> bool:
            result = results[target.name] = _create_and_report(sites, target, edit, name, context)
            return not result.report.has_failures

        created = sites.apply(change, create)
        text = None
        if created:
            serving = sites.source if sites.own.name in sites.missed else sites.own
            text = _connection_settings(results[serving.name].context, name, form, fast_detection)
        if options.json:
            about = {"name": name, "inventory": str(options.inventory_path), "written": edit.has_changes}
            document = sites.to_json(change, {site: about | each.to_json() for site, each in results.items()})
            shown = mask_json_strings(document, options.mask_secrets) | {"format": form, "uri": text}
            print_unmasked(json.dumps(shown, indent=2, ensure_ascii=False))
        elif text is not None:
            print_unmasked(text)
        if created:
            sites.conclude(change)
    raise typer.Exit(int(Exit.OK if created else Exit.FAILED))


@dataclass(frozen=True)
class _Result:
    """The run at one site. `left` are the changes that remain for `apply-all`."""

    context: Context
    report: Report
    left: Sequence[ResourceOutcome] = ()

    def to_json(self) -> dict[str, Any]:
        changes = (each for each in self.report.outcomes if each.status is not Status.OK)
        return {
            "failed": self.report.has_failures,
            "outcomes": output.outcomes_to_json(changes),
            "left": output.outcomes_to_json(self.left),
        }


def _create_and_report(sites: AllSites, target: Target, edit: Edit, name: str, context: Context) -> _Result:
    console = sites.console
    is_source = target is sites.source
    state = _format_state_after_failure(edit, name, context) if is_source else []
    try:
        result = _create_database_and_role(target.options, console, name)
    except OutdatedFiles:
        if is_source:
            edit.restore()
        raise
    except KbpgError:
        console.stop_spinner()
        console.log(state)
        raise
    console.stop_spinner()
    if result.report.has_failures:
        console.log([*output.format_failure_report(result.report), *state])
    elif result.left:
        console.log([_format_remaining_changes(result.context, result.left)])
    return result


def inventory_edit_for_application(path: Path, name: str) -> Edit:
    """Return the edit that adds the database and its owner to the inventory at `path`. Raises `UsageError`."""
    try:
        validate_identifier(name)
    except ValueError as error:
        raise UsageError(str(error)) from error
    inventory = load(path)
    _require_name_available(inventory, name)

    changes: list[tuple[Loc, TextChange]] = []
    if name not in (role.name for role in inventory.roles):
        changes.append((("roles",), partial(append_list_entry, key="roles", entry={"name": name})))
    if name not in inventory.database_names:
        database = {"name": name, "owner": name}
        changes.append((("databases",), partial(append_list_entry, key="databases", entry=database)))
    return prepare_key_edits(path, changes)


def _require_name_available(inventory: Inventory, name: str) -> None:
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


def _create_database_and_role(options: Options, console: Console, name: str) -> _Result:
    """At a standby, which has replayed both, only the proxies change. Raises `KbpgError`."""
    all_steps = catalogue.all_steps(options.capabilities)
    steps = [step for number in ADD_APP_STEPS for step in all_steps if step.number == number]
    before = [step for step in all_steps if step.number < max(ADD_APP_STEPS) and step not in steps]
    part = f"app {name}"
    with open_session_with_spinner(
        options, console, part, ADD_APP_NEEDS, then=READING_HOSTS_MESSAGE
    ) as session:
        context, hosts, controller = session.context, session.hosts, session.controller
        require_saved_to_disk(context.pki, context.inventory.pki_path)
        console.show_spinner("checking for changes that need a restart")
        _require_no_restart(Run(context, hosts, controller).plan(steps), context)
        request = ApplyRequest(steps, skipped_steps=before, partial_name=part)
        runtime = runtime_for_session(session, console)
        limit_before = read_direct_limit(runtime)
        report = apply_steps(ApplyRun(options, console, session, request))
        console.log(_format_lowered_limit(context, limit_before, read_direct_limit(runtime)))
        if report.has_failures:
            return _Result(context, report)
        console.show_spinner("checking for remaining changes")
        left = (
            Run(context, hosts, controller)
            .plan(all_steps)
            .outcomes_with_status(Status.DIFFERS, Status.UNKNOWN)
        )
        return _Result(context, report, left)


def _require_no_restart(planned: Report, context: Context) -> None:
    """Raise `Refused` if pending changes would disconnect clients: a new application needs no such change."""
    costly = [
        outcome
        for outcome in planned.outcomes_with_status(*output.CHANGE_STATUSES)
        if outcome.impact >= Impact.RESTART
    ]
    if costly:
        names = ", ".join(dict.fromkeys(outcome.resource for outcome in costly))
        raise Refused(
            f"other pending changes would disconnect clients: {names}",
            hint=f"apply them first, at a suitable time: {whole_system_command(context.inventory, 'apply-all')}",
        )


def _format_inventory_diff(edit: Edit) -> Iterator[Line]:
    for file in (each for each in edit.files if each.before != each.after):
        before, after = (text.decode(errors="replace").splitlines() for text in (file.before, file.after))
        lines = list(difflib.unified_diff(before, after, lineterm="", n=0))[2:]
        yield Line(str(file.path), Style.TITLE)
        yield from (output.format_diff_line(line, 2) for line in lines if not line.startswith("@@"))


def _format_state_after_failure(edit: Edit, name: str, context: Context) -> list[Line]:
    return [
        Line(
            f"database and role {name} are in {edit.path}, but may not exist in the cluster yet",
            Style.WARNING,
        ),
        Line(f"hint: fix the cause, then run {output.suggested_command(context, 'app', name)}", Style.HINT),
    ]


def _format_lowered_limit(context: Context, before: int | None, after: int | None) -> list[Line]:
    if before is None or after is None or after >= before:
        return []
    return [
        Line(
            f"warning: each proxy now accepts {after} direct connections instead of {before}, because the new "
            "database's pools need the others",
            Style.WARNING,
        ),
        Line(
            f"hint: to keep the limit, set haproxy.max_direct_connections to {before} and run "
            f"{whole_system_command(context.inventory, 'apply-all')}; full pools may then run short, unless you "
            "also raise postgresql.max_connections, which needs a restart",
            Style.HINT,
        ),
    ]


def _format_remaining_changes(context: Context, left: Sequence[ResourceOutcome]) -> Line:
    impact = max(outcome.impact for outcome in left)
    what = output.format_count(len(left), "other resource")
    return Line(
        f"apply-all would change {what} (impact: {impact}): {whole_system_command(context.inventory, 'plan')}",
        Style.WARNING,
    )


def _connection_settings(context: Context, name: str, form: str, fast_detection: bool) -> str:
    endpoint = Endpoint.from_inventory(
        context.inventory,
        context.credentials,
        role=name,
        database=name,
        show_password=True,
        fast_detection=fast_detection,
    )
    for note in FORMATS[form].notes(endpoint):
        typer.echo(f"note: {note}", err=True)
    return FORMATS[form].write(endpoint)
