"""`kbpg config`: show and change the PostgreSQL and Patroni settings that all nodes share."""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from kbpg.cli import output
from kbpg.cli.applying.all_sites import AllSites, Target, open_all_sites, whole_system_command
from kbpg.cli.console import Console, Line, Style
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_group, secrets_in_assignments
from kbpg.cli.output import StepPrinter, suggested_command
from kbpg.cli.session import Session
from kbpg.cli.session_setup import (
    confirm_switchover,
    open_command,
    open_session_with_spinner,
    runtime_for_session,
)
from kbpg.cluster.session_rule import require_short_transactions
from kbpg.common.errors import Exit, NotConverged, Refused
from kbpg.common.secret import Secret
from kbpg.credentials.certificate_store import require_saved_to_disk
from kbpg.engine.compare import Report, ResourceOutcome
from kbpg.engine.context import Context
from kbpg.engine.model import Impact, Status
from kbpg.engine.needs import READ_REACHABLE_HOSTS, Access, Effect, Needs, Situation
from kbpg.engine.options import Options
from kbpg.engine.preparation import ExplainUnreachable
from kbpg.engine.run import Run
from kbpg.inventory.edit import Edit, SettingChange, parse_assignments, prepare_settings_edit
from kbpg.inventory.harmful_settings import find_harmful_settings
from kbpg.inventory.load import parse, read_inventory_bytes
from kbpg.inventory.model import Inventory
from kbpg.operations import config, standby_first
from kbpg.operations.config import (
    ApplyResult,
    ConfigComparison,
    SettingRow,
    ValueValidation,
    VerificationResult,
)
from kbpg.services.alter_system import describe_overrides
from kbpg.services.patroni import max_lag_on_failover
from kbpg.services.site_changes import SharedChange
from kbpg.steps import all_steps

app = command_group("Show and change PostgreSQL and Patroni settings.")

SET_NEEDS = Needs(
    Access.CONFIGURE,
    runs_despite={Situation.STANDBY_SITE, Situation.UPGRADE},
    effects={Effect.EDITS_INVENTORY},
)


@app.command()
@declares(READ_REACHABLE_HOSTS)
def show(ctx: typer.Context) -> None:
    """Compare the cluster's settings with the inventory, and show pending restarts.

    Exit code 0: no differences; 3: kbpg apply-all would change something.
    """
    options: Options = ctx.obj
    with open_command(options, "config show", READ_REACHABLE_HOSTS) as (console, session, runtime):
        found = config.compare_config_with_inventory(runtime, list(session.unreachable))
    console.report(found.to_json(), format_settings_comparison(found, suggested_command(session.context)))
    raise typer.Exit(int(Exit.OK if found.matches_inventory else Exit.DIFFERS))


@app.command("set")
@declares(SET_NEEDS)
def set_(
    ctx: typer.Context,
    settings: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="KEY=VALUE",
            help="PostgreSQL parameters (work_mem=64MB), Patroni timers (ttl=30), or failover=PRESET.",
        ),
    ] = None,
    unset: Annotated[
        list[str] | None,
        typer.Option(
            "--unset",
            metavar="KEY",
            help="Also remove this setting, in the same change; may be repeated.",
        ),
    ] = None,
) -> None:
    """Change settings in the inventory and the cluster, with a rolling restart if needed.

    Values are validated first. The inventory keeps its comments and order. If the cluster rejects a change, both
    are rolled back. A second site is changed too, except for timers and settings that depend on its hardware.
    """
    raise typer.Exit(_change_settings(ctx.obj, settings or [], unset or []))


@app.command("unset")
@declares(SET_NEEDS)
def unset_settings(
    ctx: typer.Context,
    keys: Annotated[list[str], typer.Argument(metavar="KEY", help="The settings, as for kbpg config set.")],
) -> None:
    """Remove settings from the inventory, and apply kbpg's defaults."""
    raise typer.Exit(_change_settings(ctx.obj, [], keys))


def _change_settings(options: Options, words: Sequence[str], unset: Sequence[str]) -> int:
    requested = parse_assignments(words, unset)
    edited = prepare_settings_edit(options.inventory_path, requested)
    with open_all_sites(options) as sites, ExitStack() as stack:
        updates = _prepare_updates(sites, stack, edited, requested, secrets_in_assignments(words))
        return _apply_updates(sites, updates, edited, requested)


def _settings_for(sites: AllSites, target: Target, requested: Sequence[SettingChange]) -> list[SettingChange]:
    """The other site gets those that are written to a file that it reads."""
    own = sites.own.inventory
    return [each for each in requested if target is sites.own or own.files_defining(each.path) != [own.path]]


def _prepare_updates(
    sites: AllSites,
    stack: ExitStack,
    edit: Edit,
    requested: Sequence[SettingChange],
    secrets: Sequence[Secret],
) -> list[_SettingsUpdate]:
    """Lock and check each site that has something to change. Return the standby's update first."""
    if any(not _settings_for(sites, target, requested) for target in sites.targets):
        sites.require(sites.own)
    updates: list[_SettingsUpdate] = []
    limits: Mapping[str, int] = {}
    for target in sites.targets:
        settings = _settings_for(sites, target, requested)
        if not (settings or limits):
            continue
        if target.obstacle:
            sites.missed[target.name] = target.obstacle
            continue
        opening = open_session_with_spinner(
            target.options,
            sites.console,
            "config set",
            SET_NEEDS,
            preparation=ExplainUnreachable(
                "config set needs all hosts to be reachable; if a host will be down for long, edit the inventory "
                "and run kbpg apply-all --host with the other hosts"
            ),
        )
        session = stack.enter_context(opening)
        session.learn(secrets)
        require_saved_to_disk(session.context.pki, session.context.inventory.pki_path)
        inventory = edit.inventory if target is sites.own else _edited_peer(edit, target.inventory.path)
        update = _SettingsUpdate(target, session, sites.console, inventory, settings, limits)
        update.prepare(edit, written=any(each.corrected for each in updates))
        if sites.is_pair and target is sites.source:
            limits = standby_first.growing_limits(update.runtime)
        updates.insert(0, update)
    sites.require_any()
    sites.require_standby_for(limits)
    return updates


def _edited_peer(edit: Edit, path: Path) -> Inventory:
    unsaved = {Path(os.path.realpath(each.path)): each.after for each in edit.files}
    return parse(unsaved.get(Path(os.path.realpath(path))) or read_inventory_bytes(path), path, unsaved)


def _apply_updates(
    sites: AllSites, updates: Sequence[_SettingsUpdate], edit: Edit, requested: Sequence[SettingChange]
) -> int:
    """Apply the settings, print the result and return the exit code. A failure rolls back both sites."""
    change = SharedChange(f"the new {', '.join(each.name for each in requested)}")
    corrected = any(each.corrected for each in updates)
    in_use = _without_rollback(edit) if corrected else edit
    for index, update in enumerate(updates):
        sites.announce(update.target)
        applied = update.apply(in_use, written=index > 0)
        if applied.report.has_failures:
            for earlier in updates[:index] if applied.back else ():
                sites.announce(earlier.target, "rolling back")
                rollback = earlier.roll_back()
                applied = replace(applied, back=rollback) if rollback.has_failures else applied
            code = update.report_rollback(applied, edit)
            if index and applied.back and not applied.back.has_failures:
                sites.conclude(change)  # neither site has it now
            return code
        if update is not updates[-1]:
            sites.record(change)
    documents = {}
    lines = []
    for update in updates:
        documents[update.target.name], text = update.verify(edit)
        lines += (
            [Line(), Line(f"site {update.target.name}", Style.TITLE), *text[1:]] if sites.is_pair else text
        )
    lines += _format_own_settings_note(sites, requested)
    sites.console.report(sites.to_json(change, documents), lines)
    sites.conclude(change)
    return int(Exit.FAILED if any(each["failed"] for each in documents.values()) else Exit.OK)


def _without_rollback(edit: Edit) -> Edit:
    return replace(edit, before=edit.after, others=())


def _format_own_settings_note(sites: AllSites, requested: Sequence[SettingChange]) -> Iterator[Line]:
    for other in sites.targets:
        if names := [each.name for each in requested if each not in _settings_for(sites, other, requested)]:
            command = other.command("config", "set")
            yield Line(
                f"site {other.name} has its own {', '.join(names)}; to change that: {command} …",
                Style.WARNING,
            )


class _SettingsUpdate:
    """One `config set` at one site, on an open session. `limits` are those that a standby must have at least."""

    def __init__(
        self,
        target: Target,
        session: Session,
        console: Console,
        inventory: Inventory,
        requested: Sequence[SettingChange],
        limits: Mapping[str, int],
    ) -> None:
        self.target = target
        self._session = session
        self._console = console
        self._requested = requested
        self._progress = StepPrinter(console)
        self._old = session.context
        self._new = replace(session.context, inventory=inventory)
        self.runtime = runtime_for_session(replace(session, context=self._new), console)
        self._steps = config.steps_for_settings(requested) if requested else ()
        self._raising = (standby_first.raise_limits_step(limits),) if limits else ()
        self._trials: Mapping[str, ValueValidation] = {}
        self._applied = ApplyResult(Report())
        self.corrected = False
        """The inventory is written, because a value that it replaces may keep PostgreSQL from starting."""

    def prepare(self, edit: Edit, *, written: bool) -> None:
        """Raises `KbpgError` if the values are invalid, or the cluster is not ready for them."""
        correct = partial(
            config.correct_startup_parameters, self.runtime, _without_rollback(edit) if written else edit
        )
        try:
            self._trials = config.validate_settings(self.runtime, self._requested)
        except NotConverged:  # there may be no primary because of the value that is being replaced
            self.corrected = correct()
            if not self.corrected:
                raise
        plan = self._create_run(self._new, quiet=True).plan(self._steps)
        if not self.corrected and (obstacles := config.blocking_outcomes(plan)):
            self.corrected = not plan.has_failures and correct()
            self._require_no_obstacles(() if self.corrected else obstacles)
        if any(outcome.impact is Impact.SWITCHOVER for outcome in plan.outcomes):
            confirm_switchover(self.target.options, self._console, self.runtime)
        require_short_transactions(self.runtime, plan.interruption)

    def apply(self, edit: Edit, *, written: bool) -> ApplyResult:
        self._applied = config.apply_with_rollback(
            self.runtime,
            edit,
            (*self._steps, *self._raising),
            lambda: self._create_run(self._new),
            lambda: self._create_run(self._old),
            written=written,
        )
        return self._applied

    def roll_back(self) -> Report:
        return self._create_run(self._old).apply(self._steps)

    def verify(self, edit: Edit) -> tuple[dict[str, Any], list[Line]]:
        """Return the result as JSON and as text."""
        self._console.show_spinner("verifying the settings")
        verified = config.verify_effective_settings(self.runtime, self._trials)
        plan = self._create_run(self._new, quiet=True).plan(all_steps(self._new.capabilities))
        left = plan.outcomes_with_status(Status.DIFFERS, Status.UNKNOWN, Status.FAILED)
        return self._result_to_json(edit, self._applied, verified, left), self._format_result(
            edit, verified, left
        )

    def _require_no_obstacles(self, in_the_way: Sequence[ResourceOutcome]) -> None:
        if in_the_way:
            self._console.stop_spinner()
            self._console.log([*output.format_failed_outcomes(in_the_way), Line()])
            has_hint = any(line.startswith("hint: ") for each in in_the_way for line in each.lines)
            hint = None if has_hint else f"fix them first: {suggested_command(self._new, 'diagnose')}"
            raise Refused("nothing was changed: the cluster has problems that block this change", hint=hint)

    def _create_run(self, context: Context, *, quiet: bool = False) -> Run:
        listener = None if quiet else self._progress
        return Run(context, self._session.hosts, self._session.controller, listener)

    def report_rollback(self, applied: ApplyResult, edit: Edit) -> int:
        self._console.stop_spinner()
        state = format_state_after_failure(
            applied, edit, whole_system_command(self._new.inventory, "apply-all")
        )
        self._console.log([*format_failures(applied), Line(), *state])
        if self.target.options.json:
            self._console.print_json(self._result_to_json(edit, applied, VerificationResult(), ()))
        return int(Exit.FAILED)

    def _format_result(
        self, edit: Edit, verified: VerificationResult, left: Sequence[ResourceOutcome]
    ) -> list[Line]:
        paths = ", ".join(str(each.path) for each in edit.files)
        written = (
            f"{paths}: {', '.join(map(str, self._requested)) or 'no setting of this site'}"
            if edit.has_changes
            else f"{edit.path} already has these settings"
        )
        lines = [Line(), Line(written), *format_effective_settings(verified)]
        lines += [Line(f"not in effect on {problem}", Style.BAD) for problem in verified.problems]
        lines += [
            Line(text, Style.WARNING)
            for text in ineffective_setting_warnings(self._new.inventory, self._requested)
        ]
        lines += [
            Line(f"warning: {each}", Style.WARNING) for each in find_harmful_settings(self._new.inventory)
        ]
        if not verified.problems:
            lines.append(Line("in effect on every node, no restart pending", Style.GOOD))
        if left:
            what = output.format_count(len(left), "other resource")
            lines.append(
                Line(f"apply-all would change {what}: {suggested_command(self._new, 'plan')}", Style.WARNING)
            )
        else:
            lines.append(
                Line("the cluster matches the inventory: apply-all would change nothing", Style.GOOD)
            )
        return lines

    def _result_to_json(
        self, edit: Edit, applied: ApplyResult, verified: VerificationResult, left: Sequence[ResourceOutcome]
    ) -> dict[str, Any]:
        back = applied.back
        is_kept = not applied.report.has_failures or applied.report.long_transactions is not None
        return {
            "settings": {each.name: each.value for each in self._requested},
            "inventory": str(edit.path),
            "written": edit.has_changes and is_kept,
            "failed": applied.report.has_failures or bool(verified.problems),
            "brought_back": None if not applied.report.has_failures else bool(back and not back.has_failures),
            "outcomes": output.outcomes_to_json(
                outcome for outcome in applied.report.outcomes if outcome.status is not Status.OK
            ),
            "in_force": {host: dict(values) for host, values in verified.in_force.items()},
            "pending_restart": {host: list(names) for host, names in verified.pending.items()},
            "problems": list(verified.problems),
            "left": output.outcomes_to_json(left),
        }


def ineffective_setting_warnings(inventory: Inventory, requested: Sequence[SettingChange]) -> list[str]:
    lag = "maximum_lag_on_failover"
    given = any(each.name == lag and each.value is not None for each in requested)
    if not given or max_lag_on_failover(inventory) is not None:
        return []
    return [
        f"{lag} has no effect with synchronous: {inventory.cluster.synchronous}: "
        "the synchronous standbys' quorum decides which replica is promoted"
    ]


def format_failures(applied: ApplyResult) -> list[Line]:
    """Return why the change failed, and why its rollback failed if that was for another reason."""
    change, rollback = (
        output.format_failed_outcomes(report.outcomes_with_status(Status.FAILED)) if report else []
        for report in (applied.report, applied.back)
    )
    return change if rollback == change else [*change, *rollback]


def format_state_after_failure(applied: ApplyResult, edited: Edit, apply_all: str) -> list[Line]:
    """Return what a failed `config set` left in the inventory and the cluster; `apply_all` is the command to type."""
    if applied.not_restored:
        return [
            Line(f"could not roll back {edited.path}: {applied.not_restored.message}", Style.BAD),
            Line(f"hint: check the file, then run {apply_all}", Style.HINT),
        ]
    if applied.report.long_transactions:
        return [
            Line(
                f"{edited.path} has the new settings, but they are not in effect on every host yet", Style.BAD
            ),
        ]
    if applied.back is None:
        return [
            Line(f"{edited.path} already had these settings; the cluster does not have them yet", Style.BAD),
            Line(f"hint: fix the cause, then run {apply_all}", Style.HINT),
        ]
    if applied.back.has_failures:
        return [
            Line(f"{edited.path} was rolled back, but the cluster could not be rolled back", Style.BAD),
            Line(f"hint: find the cause with kbpg diagnose, then run {apply_all}", Style.HINT),
        ]
    return [Line(f"settings not changed: {edited.path} and the cluster were rolled back", Style.WARNING)]


def format_effective_settings(verified: VerificationResult) -> list[Line]:
    hosts = list(verified.in_force)
    names = list(dict.fromkeys(name for values in verified.in_force.values() for name in values))
    if not names:
        return []
    rows = [["setting", *hosts]]
    rows += [[name, *(verified.in_force[host].get(name, "unknown") for host in hosts)] for name in names]
    return output.format_table(rows)


def format_settings_comparison(found: ConfigComparison, kbpg: str = "kbpg") -> list[Line]:
    """Return the settings, with the inventory's value beside those that differ, then the pending restarts."""
    width = max((len(row.key) for row in found.rows), default=0)
    values = max((len(row.cluster or "none") for row in found.rows), default=0)
    lines = [Line(f"{'setting':<{width}}  {'cluster':<{values}}  inventory", Style.TITLE)]
    lines += [_format_setting_row(row, width, values) for row in found.rows]
    lines.append(Line())
    for host, names in found.pending.items():
        if names:
            lines.append(Line(f"{host}: pending restart: {', '.join(names)}", Style.WARNING))
    lines += [Line(f"{host}: {why}", Style.WARNING) for host, why in found.unresponsive.items()]
    if found.unknown:
        lines.append(Line(f"could not compute the inventory's settings: {found.unknown}", Style.WARNING))
    differ = [row for row in found.rows if row.differs]
    if differ:
        lines.append(
            Line(
                f"{output.format_count(len(differ), 'setting')} {'differs' if len(differ) == 1 else 'differ'}: "
                "apply-all sets the inventory's values",
                Style.WARNING,
            )
        )
    lines += [Line(text, Style.WARNING) for text in describe_overrides(found.overrides, kbpg)]
    if found.matches_inventory and not found.overrides:
        lines.append(Line("the cluster matches the inventory, no restart pending", Style.GOOD))
    return lines


def _format_setting_row(row: SettingRow, width: int, values: int) -> Line:
    third = "not managed" if row.left_alone else (row.inventory or "none") if row.differs else ""
    style = Style.QUIET if row.left_alone else Style.WARNING if row.differs else Style.PLAIN
    return Line(f"{row.key:<{width}}  {row.cluster or 'none':<{values}}  {third}", style)
