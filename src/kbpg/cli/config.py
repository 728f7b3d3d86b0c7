"""`kbpg config`: show and change the PostgreSQL and Patroni settings that all nodes share."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated, Any

import typer

from kbpg.cli import output
from kbpg.cli.console import Console, Line, Style
from kbpg.cli.options import CONFIG_SET_LIMIT_HINT, command_group, secrets_in_assignments
from kbpg.cli.output import Progress, suggested_command
from kbpg.cli.session_setup import confirm_switchover, open_session_with_spinner, site_for_session
from kbpg.credentials.certificate_store import require_saved_to_disk
from kbpg.engine.compare import ResourceOutcome
from kbpg.engine.context import Context
from kbpg.engine.gather import make_cluster_site
from kbpg.engine.model import Impact, Status
from kbpg.engine.options import Options
from kbpg.engine.run import Run
from kbpg.errors import Exit, NotConverged, Refused
from kbpg.inventory.edit import Edit, SettingChange, parse_assignments, prepare_settings_edit
from kbpg.inventory.model import Inventory
from kbpg.operations import config
from kbpg.operations.config import ApplyResult, ConfigComparison, SettingRow, VerificationResult
from kbpg.services.patroni import max_lag_on_failover
from kbpg.session import CHANGE_ALL_HOSTS, READ_REACHABLE_HOSTS, Session
from kbpg.steps import ALL

app = command_group("Show and change PostgreSQL and Patroni settings.")


@app.command()
def show(ctx: typer.Context) -> None:
    """Compare the cluster's settings with the inventory, and show pending restarts.

    Exit code 0: no differences; 3: kbpg apply-all would change something.
    """
    options: Options = ctx.obj
    with Console.from_options(options) as console:
        with open_session_with_spinner(options, console, "config show", READ_REACHABLE_HOSTS) as session:
            found = config.compare_config_with_inventory(
                site_for_session(session, console), list(session.unreachable)
            )
        console.report(found.to_json(), format_settings_comparison(found))
    raise typer.Exit(int(Exit.OK if found.matches_inventory else Exit.DIFFERS))


@app.command("set")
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
            help="Remove this setting from the inventory, so that kbpg's default applies; may be repeated.",
        ),
    ] = None,
) -> None:
    """Change settings in the inventory and the cluster, with a rolling restart if needed.

    Values are validated first. The inventory keeps its comments and order. If the cluster rejects a change, both
    are rolled back.
    """
    options: Options = ctx.obj
    words = settings or []
    wanted = parse_assignments(words, unset or [])
    edited = prepare_settings_edit(options.inventory_path, wanted)
    with (
        Console.from_options(options) as console,
        open_session_with_spinner(
            options,
            console,
            "config set",
            CHANGE_ALL_HOSTS,
            besides=lambda context, hosts, controller: [
                f"config set needs all hosts to be reachable; {CONFIG_SET_LIMIT_HINT}"
            ],
        ) as session,
    ):
        session.learn(secrets_in_assignments(words))
        require_saved_to_disk(session.context.pki, session.context.inventory.pki_path)
        code = _SettingsUpdate(session, console, edited, wanted).apply_and_report(options)
    raise typer.Exit(code)


class _SettingsUpdate:
    """One `config set`, on an open session."""

    def __init__(
        self, session: Session, console: Console, edited: Edit, wanted: Sequence[SettingChange]
    ) -> None:
        self._session, self._console = session, console
        self._edit, self._wanted = edited, wanted
        self._progress = Progress(console)
        self._old = session.context
        self._new = replace(session.context, inventory=edited.inventory)
        self._site = make_cluster_site(
            self._new, session.hosts, session.controller, self._progress.report_progress
        )

    def apply_and_report(self, options: Options) -> int:
        """Apply the settings, print the result and return the exit code."""
        steps = config.steps_for_settings(self._wanted)
        corrected = False
        try:
            trials = config.validate_settings(self._site, self._wanted)
        except NotConverged:  # there may be no primary because of the value that is being replaced
            if not (corrected := config.correct_startup_parameters(self._site, self._edit)):
                raise
            trials = {}
        plan = self._create_run(self._new, quiet=True).plan(steps)
        if not corrected and (obstacles := config.blocking_outcomes(plan)):
            corrected = not plan.has_failures and config.correct_startup_parameters(self._site, self._edit)
            self._require_no_obstacles(() if corrected else obstacles)
        if any(outcome.impact is Impact.SWITCHOVER for outcome in plan.outcomes):
            confirm_switchover(options, self._console, self._site)
        applied = config.apply_with_rollback(
            self._site,
            replace(self._edit, before=self._edit.after) if corrected else self._edit,
            steps,
            lambda: self._create_run(self._new),
            lambda: self._create_run(self._old),
        )
        if applied.report.has_failures:
            return self._report_rollback(applied, as_json=options.json)
        self._console.show_spinner("verifying the settings")
        verified = config.verify_effective_settings(self._site, trials)
        left = (
            self._create_run(self._new, quiet=True)
            .plan(ALL)
            .outcomes_with_status(Status.DIFFERS, Status.UNKNOWN, Status.FAILED)
        )
        self._console.report(
            self._result_to_json(applied, verified, left), self._format_result(verified, left)
        )
        return int(Exit.FAILED if verified.problems else Exit.OK)

    def _require_no_obstacles(self, in_the_way: Sequence[ResourceOutcome]) -> None:
        if in_the_way:
            self._console.stop_spinner()
            self._console.log([*output.format_failed_outcomes(in_the_way), Line()])
            hint = f"fix them first: {suggested_command(self._new, 'diagnose')}"
            raise Refused("nothing was changed: the cluster has problems that block this change", hint=hint)

    def _create_run(self, context: Context, *, quiet: bool = False) -> Run:
        listener = None if quiet else self._progress
        return Run(context, self._session.hosts, self._session.controller, listener)

    def _report_rollback(self, applied: ApplyResult, *, as_json: bool) -> int:
        self._console.stop_spinner()
        state = format_state_after_failure(applied, self._edit, suggested_command(self._new, "apply-all"))
        self._console.log([*format_failures(applied), Line(), *state])
        if as_json:
            self._console.print_json(self._result_to_json(applied, VerificationResult(), ()))
        return int(Exit.FAILED)

    def _format_result(self, verified: VerificationResult, left: Sequence[ResourceOutcome]) -> list[Line]:
        path = self._edit.path
        written = (
            f"{path}: {', '.join(map(str, self._wanted))}"
            if self._edit.has_changes
            else f"{path} already has these settings"
        )
        lines = [Line(), Line(written), *format_effective_settings(verified)]
        lines += [Line(f"not in effect on {problem}", Style.BAD) for problem in verified.problems]
        lines += [
            Line(text, Style.WARNING)
            for text in ineffective_setting_warnings(self._new.inventory, self._wanted)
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
        self, applied: ApplyResult, verified: VerificationResult, left: Sequence[ResourceOutcome]
    ) -> dict[str, Any]:
        back = applied.back
        return {
            "settings": {each.name: each.value for each in self._wanted},
            "inventory": str(self._edit.path),
            "written": self._edit.has_changes and not applied.report.has_failures,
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


def ineffective_setting_warnings(inventory: Inventory, wanted: Sequence[SettingChange]) -> list[str]:
    """Return a warning for each changed setting that has no effect in this cluster's configuration."""
    lag = "maximum_lag_on_failover"
    given = any(each.name == lag and each.value is not None for each in wanted)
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


def format_settings_comparison(found: ConfigComparison) -> list[Line]:
    """Return the settings, with the inventory's value beside those that differ, then the pending restarts."""
    width = max((len(row.key) for row in found.rows), default=0)
    values = max((len(row.cluster or "none") for row in found.rows), default=0)
    lines = [Line(f"{'setting':<{width}}  {'cluster':<{values}}  inventory", Style.TITLE)]
    lines += [_format_setting_row(row, width, values) for row in found.rows]
    lines.append(Line())
    for host, names in found.pending.items():
        if names:
            lines.append(Line(f"{host}: pending restart: {', '.join(names)}", Style.WARNING))
    lines += [Line(f"{host}: {why}", Style.WARNING) for host, why in found.silent.items()]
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
    if found.matches_inventory:
        lines.append(Line("the cluster matches the inventory, no restart pending", Style.GOOD))
    return lines


def _format_setting_row(row: SettingRow, width: int, values: int) -> Line:
    third = "not managed" if row.left_alone else (row.inventory or "none") if row.differs else ""
    style = Style.QUIET if row.left_alone else Style.WARNING if row.differs else Style.PLAIN
    return Line(f"{row.key:<{width}}  {row.cluster or 'none':<{values}}  {third}", style)
