"""`kbpg plan`, `apply-all` and `step`: run the installation steps, or show what they would change."""

import difflib
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Annotated, Any

import typer

from kbpg import steps as catalogue
from kbpg.cli.applying.apply import ALL_STEPS_NEEDS, APPLY_ALL_NEEDS, apply_and_print
from kbpg.cli.applying.apply_all_sites import apply_to_all_sites, plan_all_sites, report_other_site
from kbpg.cli.applying.apply_run import ApplyRequest
from kbpg.cli.applying.plan import PLAN_NEEDS, show_plan
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_group
from kbpg.common.errors import UsageError
from kbpg.engine.model import Step
from kbpg.engine.needs import Access, Effect, Needs, Situation
from kbpg.engine.options import Options
lazy from kbpg.steps import s01_prepare, s02_patroni, s04_pgbouncer

app = command_group()

STEP_NEEDS = Needs(
    Access.CONFIGURE, runs_despite={Situation.STANDBY_SITE, Situation.UPGRADE}, effects={Effect.INSTALLS_SITE}
)
NEEDS_BY_STEP = {
    # Only step 00 saves new passwords and certificates
    0: STEP_NEEDS.also_despite(Situation.MISSING_CREDENTIALS).with_effects(Effect.RENEWS_CERTIFICATES),
    5: STEP_NEEDS.with_effects(Effect.CREATES_ROLES),
}


class _CommandWithStepList(typer.core.TyperCommand):
    def format_epilog(self, ctx: Any, formatter: Any) -> None:
        steps = catalogue.all_steps(ctx.obj.capabilities)
        with formatter.section("Steps"):
            formatter.write_dl([(step.label, step.summary) for step in steps])


def _complete_step_name(ctx: typer.Context, incomplete: str) -> list[tuple[str, str]]:
    steps = catalogue.all_steps(ctx.obj.capabilities)
    return [(step.name, step.summary) for step in steps if step.name.startswith(incomplete)]


Adopt = Annotated[
    bool,
    typer.Option(
        "--adopt", help="Take over a running cluster that kbpg did not install, after verifying its identity."
    ),
]

AllSitesOption = Annotated[
    bool, typer.Option("--all-sites", help="Include the second site, in the order that the changes need.")
]


@app.command("apply-all", cls=_CommandWithStepList)
@declares(APPLY_ALL_NEEDS)
@declares(ALL_STEPS_NEEDS, when="--adopt")  # and for what a standby site needs before its source changes
def apply_all(
    ctx: typer.Context,
    adopt: Adopt = False,
    all_sites: AllSitesOption = False,
    allow_collation_change: Annotated[
        bool,
        typer.Option(
            "--allow-collation-change",
            help="Roll out an image that changes collation versions. Rebuild the affected indexes afterwards.",
        ),
    ] = False,
    allow_revert: Annotated[
        bool, typer.Option("--allow-revert", help="Revert changes that were applied from elsewhere.")
    ] = False,
    allow_superseded: Annotated[
        bool, typer.Option("--allow-superseded", help="Return to passwords or a CA that have been replaced.")
    ] = False,
) -> None:
    """Install or update the cluster to match the inventory.

    The steps run in order and change only what differs, so it is safe to run again after a failure.
    """
    options: Options = replace(ctx.obj, allow_revert=allow_revert, allow_superseded=allow_superseded)
    steps = _all_steps(options, adopting=adopt, allow_collation_change=allow_collation_change)
    if all_sites:
        _require_whole_sites(options, adopting=adopt)
        raise typer.Exit(apply_to_all_sites(options, steps))
    removes_hosts = not (adopt or options.limit)
    request = ApplyRequest(steps, removes_hosts=removes_hosts, adopting=adopt)
    needs = ALL_STEPS_NEEDS if adopt else APPLY_ALL_NEEDS
    applied = apply_and_print(options, request, needs, doing="apply-all")
    if applied.context.inventory.peer and not (applied.context.sibling or applied.report.has_failures):
        report_other_site(options, steps)
    raise typer.Exit(applied.exit_code)


def _require_whole_sites(options: Options, *, adopting: bool) -> None:
    if adopting or options.limit:
        raise UsageError(f"--all-sites and {'--adopt' if adopting else '--host'} cannot be combined")


def _all_steps(options: Options, *, adopting: bool, allow_collation_change: bool = False) -> Sequence[Step]:
    """Return the steps, with these flags passed to those that they affect. Raises `UsageError`."""
    if adopting and options.limit:
        raise UsageError("--adopt and --host cannot be combined", hint="only a whole cluster can be adopted")
    if not (adopting or allow_collation_change):
        return catalogue.all_steps(options.capabilities)
    stages = {
        catalogue.PREPARE: partial(
            s01_prepare.stages, adopting=adopting, allow_collation_change=allow_collation_change
        ),
        catalogue.PATRONI: partial(
            s02_patroni.stages, adopting=adopting, allow_collation_change=allow_collation_change
        ),
        catalogue.PGBOUNCER: partial(s04_pgbouncer.stages, adopting=adopting),
    }
    return [
        replace(each, stages=stages[each]) if each in stages else each
        for each in catalogue.all_steps(options.capabilities)
    ]


@app.command("step", cls=_CommandWithStepList)
@declares(STEP_NEEDS)
@declares(NEEDS_BY_STEP[0], when="00")
@declares(NEEDS_BY_STEP[5], when="05")
def step(
    ctx: typer.Context,
    which: Annotated[
        str,
        typer.Argument(
            metavar="STEP",
            help="Number or name of a step: 3, 03 or haproxy.",
            autocompletion=_complete_step_name,
        ),
    ],
) -> None:
    """Run one step of apply-all."""
    steps = catalogue.all_steps(ctx.obj.capabilities)
    chosen = find_step(which, steps)
    before = [each for each in steps if each.number < chosen.number]
    request = ApplyRequest([chosen], skipped_steps=before, partial_name="a single step" if before else None)
    needs = NEEDS_BY_STEP.get(chosen.number, STEP_NEEDS)
    applied = apply_and_print(ctx.obj, request, needs, doing=f"step {chosen.label}")
    raise typer.Exit(applied.exit_code)


@app.command("plan")
@declares(PLAN_NEEDS)
def plan(ctx: typer.Context, adopt: Adopt = False, all_sites: AllSitesOption = False) -> None:
    """Show what apply-all would change, and the impact on clients. Changes nothing.

    Exit code 0: no changes; 3: there are changes.
    """
    if all_sites:
        _require_whole_sites(ctx.obj, adopting=adopt)
        raise typer.Exit(plan_all_sites(ctx.obj, catalogue.all_steps(ctx.obj.capabilities)))
    raise typer.Exit(
        show_plan(ctx.obj, _all_steps(ctx.obj, adopting=adopt), removes_hosts=not (adopt or ctx.obj.limit))
    )


def find_step(which: str, steps: Sequence[Step]) -> Step:
    """Return the step of that number or name; raises UsageError."""
    for step in steps:
        if which == step.name or (which.isdecimal() and int(which) == step.number):
            return step
    close = difflib.get_close_matches(which, [step.name for step in steps], n=1)
    guess = f", did you mean {close[0]}?" if close else ""
    labels = ", ".join(step.label for step in steps)
    raise UsageError(f"unknown step {which}{guess}", hint=f"steps: {labels}")
