"""`kbpg upgrade`: move the cluster to a new major version of PostgreSQL."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Annotated

import typer

from kbpg.capabilities.migration.cli.checksums import SkipChecksums, skipped_checksums_warning
from kbpg.capabilities.migration.cli.obstacles import report_check, require_no_obstacles
from kbpg.capabilities.migration.cli.sites import UpgradeSites, open_upgrade_sites
from kbpg.capabilities.migration.health import promises
from kbpg.capabilities.migration.operations import check, cutover, nodes, upgrade
from kbpg.capabilities.migration.operations import standby as standby_site
from kbpg.capabilities.migration.operations.cutover import Waits
from kbpg.capabilities.migration.operations.sides import Sides
from kbpg.capabilities.migration.services.protection import current_gaps
from kbpg.capabilities.migration.services.state import CUTTING_OVER, RUNNING, Upgrade, united_context
from kbpg.capabilities.sites.cluster import SiteCluster
from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_with_subcommands, defers_to_subcommand
from kbpg.cluster.session_rule import require_short_transactions
from kbpg.common.errors import Refused, UsageError
from kbpg.engine.model import STOPS_PRIMARY, Runtime
from kbpg.engine.needs import ANY_SITE, READ_REACHABLE_HOSTS, Access, Effect, Needs, Situation
from kbpg.engine.options import Options
from kbpg.inventory.majors import MAJOR_VERSIONS, format_choices
from kbpg.inventory.model import Inventory
from kbpg.on_host.migration.messages import Obstacle

app = command_with_subcommands()

TARGET_CHOICES = format_choices(list(MAJOR_VERSIONS)[1:])
REPLICAS_CLONED_AGAIN = (
    "warning: replica-only hosts serve no reads until they are cloned again, and lose their delay"
)

VERSION_OPTION = typer.Option("--to", metavar="VERSION", help=f"The new major version: {TARGET_CHOICES}.")
InPlaceOption = Annotated[
    bool,
    typer.Option(
        "--in-place", help="Run pg_upgrade on the primary: a longer pause, and an undo loses later writes."
    ),
]

UPGRADE_NEEDS = Needs(
    Access.CONFIGURE,
    runs_despite={*ANY_SITE, Situation.UNREACHABLE_HOST, Situation.UPGRADE, Situation.INTERRUPTED_UPGRADE},
    effects={Effect.PAUSES_CLIENTS, Effect.EDITS_INVENTORY},
)
FORCED_UNDO_NEEDS = UPGRADE_NEEDS.with_effects(Effect.DISCARDS_CUTOVER)


@app.callback()
@declares(UPGRADE_NEEDS)
def upgrade_cluster(
    ctx: typer.Context,
    to: Annotated[int | None, VERSION_OPTION] = None,
    in_place: InPlaceOption = False,
    skip_checksums: SkipChecksums = False,
) -> None:
    """Upgrade to a new major version of PostgreSQL.

    A replica is converted and follows by logical replication. After the rows have been compared, clients move to it
    during one short pause. The old version then follows the new one, until you finish or undo the upgrade.
    """
    if defers_to_subcommand(ctx):
        return
    if to is None:
        raise UsageError("expected --to VERSION or a subcommand", hint="kbpg upgrade --help")
    _require_supported(to)
    options: Options = ctx.obj
    with _open_for_upgrade(options, skip_checksums=skip_checksums) as (console, sites):
        _run_upgrade(
            options, console, sites, to, in_place=in_place, prepare=False, skip_checksums=skip_checksums
        )


@app.command("check")
@declares(READ_REACHABLE_HOSTS)
def check_upgrade(
    ctx: typer.Context, to: Annotated[int, VERSION_OPTION], in_place: InPlaceOption = False
) -> None:
    """List the obstacles to an upgrade, each with its fix."""
    _require_supported(to)
    options: Options = ctx.obj
    with open_upgrade_sites(options, READ_REACHABLE_HOSTS) as (console, sites):
        _require_all_hosts(sites.runtime)
        if sites.state:
            raise Refused(
                f"an upgrade to PostgreSQL {sites.state.new.major} is in progress", hint="kbpg status"
            )
        _, obstacles = _find_obstacles(sites, _plan(sites, to, in_place=in_place))
        raise typer.Exit(report_check(console, obstacles, f"the upgrade to PostgreSQL {to}"))


@app.command("prepare")
@declares(UPGRADE_NEEDS)
def prepare_upgrade(
    ctx: typer.Context, to: Annotated[int, VERSION_OPTION], skip_checksums: SkipChecksums = False
) -> None:
    """Start an upgrade, but stop before the cutover.

    To cut over, run kbpg upgrade --to VERSION.
    """
    _require_supported(to)
    options: Options = ctx.obj
    with _open_for_upgrade(options, skip_checksums=skip_checksums) as (console, sites):
        _run_upgrade(options, console, sites, to, in_place=False, prepare=True, skip_checksums=skip_checksums)


@app.command("finish")
@declares(UPGRADE_NEEDS)
def finish_upgrade(ctx: typer.Context) -> None:
    """Convert the last host, and update the inventory.

    The old version's data is removed, so the upgrade cannot be undone afterwards.
    """
    options: Options = ctx.obj
    with _open_upgrade_in_progress(options) as (console, sides):
        _finish(options, console, sides)


@app.command("undo")
@declares(UPGRADE_NEEDS)
@declares(FORCED_UNDO_NEEDS, when="--force")
def undo_upgrade(
    ctx: typer.Context,
    force: Annotated[
        bool, typer.Option("--force", help="Even if the old cluster lacks some writes.")
    ] = False,
    skip_checksums: SkipChecksums = False,
) -> None:
    """Return to the old version on all hosts."""
    options: Options = ctx.obj
    needs = FORCED_UNDO_NEEDS if force else UPGRADE_NEEDS
    with _open_upgrade_in_progress(options, needs, skip_checksums=skip_checksums) as (console, sides):
        _undo(options, console, sides, force=force)


@app.command("resync")
@declares(UPGRADE_NEEDS)
def resync_upgrade(ctx: typer.Context, skip_checksums: SkipChecksums = False) -> None:
    """Repair the version that follows the other.

    The rows that differ are copied, and replication resumes.
    """
    options: Options = ctx.obj
    with _open_upgrade_in_progress(options, skip_checksums=skip_checksums) as (console, sides):
        _resync(options, console, sides)


def _require_supported(to: int) -> None:
    if to not in MAJOR_VERSIONS:
        raise UsageError(f"--to: expected {TARGET_CHOICES}, got {to}")


@contextmanager
def _open_for_upgrade(options: Options, *, skip_checksums: bool) -> Iterator[tuple[Console, UpgradeSites]]:
    """Open the sites, and roll back an upgrade that was interrupted before it could cut over."""
    with open_upgrade_sites(options, UPGRADE_NEEDS) as (console, sites):
        _require_all_hosts(sites.runtime)
        state = sites.state
        if state and state.phase not in (RUNNING, CUTTING_OVER) and state.serving == state.old.major:
            sites.runtime.report("rolling back an interrupted upgrade first")
            united, _ = upgrade.undo(_resume(sites, state, skip_checksums=skip_checksums))
            sites = replace(sites, runtime=united, state=None)
        yield console, sites


@contextmanager
def _open_upgrade_in_progress(
    options: Options, needs: Needs = UPGRADE_NEEDS, *, skip_checksums: bool = False
) -> Iterator[tuple[Console, Sides]]:
    with open_upgrade_sites(options, needs) as (console, sites):
        if sites.state is None:
            raise Refused(
                "no upgrade is in progress",
                hint="kbpg apply-all completes one that was interrupted at its very end",
            )
        yield console, _resume(sites, sites.state, skip_checksums=skip_checksums)


def _require_all_hosts(runtime: Runtime) -> None:
    if missing := [host.name for host in runtime.context.inventory.hosts if host.name not in runtime.hosts]:
        raise Refused(f"cannot upgrade while {', '.join(missing)} is unreachable", hint="kbpg diagnose")


def _require_standby(sites: UpgradeSites) -> None:
    if sites.standby:
        standby_site.require_roles(SiteCluster(sites.runtime), sites.standby)


def _plan(sites: UpgradeSites, to: int, *, in_place: bool) -> Upgrade:
    _require_standby(sites)
    return upgrade.plan_upgrade(sites.runtime, sites.standby, to, in_place=in_place)


def _resume(sites: UpgradeSites, state: Upgrade, *, skip_checksums: bool) -> Sides:
    sides = Sides(sites.runtime, state, sites.standby, skip_checksums=skip_checksums)
    standby_site.catch_up(sides)
    return sides


def _find_obstacles(sites: UpgradeSites, state: Upgrade) -> tuple[str, list[Obstacle]]:
    """Return the host that would be converted, which gets the new image, and the obstacles."""
    runtime = sites.runtime
    first = upgrade.choose_first_host(runtime, in_place=state.in_place)
    new = replace(runtime, context=united_context(runtime.context, state.new))
    nodes.install_image(new, [first])
    return first, [
        *(check.standby_obstacles(sites.standby.runtime) if sites.standby else ()),
        *promises.promise_obstacles(runtime),
        *check.upgrade_obstacles(runtime, new, runtime.hosts[first], in_place=state.in_place),
        *check.protection_notes(runtime.context.inventory, state),
    ]


def _single_copy_warning(major: int, host: str) -> Line:
    return Line(
        f"warning: from the cutover until a replica has been cloned, PostgreSQL {major} runs only on {host}: "
        "acknowledged commits are on that host alone, and there is no failover",
        Style.WARNING,
    )


def _announce(inventory: Inventory, state: Upgrade, first: str) -> list[Line]:
    if state.in_place:
        how = (
            "clients wait while pg_upgrade runs, or get errors after pgbouncer.query_wait_timeout; an undo "
            "loses later writes"
        )
    else:
        how = (
            "DDL is blocked until you finish or undo the upgrade; at the cutover, PgBouncer's clients wait and all "
            "others reconnect"
        )
    if not inventory.has_failover:
        return [Line(how), Line("with one voter, pg_upgrade copies all data meanwhile", Style.WARNING)]
    alone = state.in_place or len(inventory.topology.voters) < 4
    return [
        Line(f"{first} becomes the primary of PostgreSQL {state.new.major}"),
        Line(how),
        *([_single_copy_warning(state.new.major, first)] if alone else []),
        *_two_voters_warning(inventory),
    ]


def _two_voters_warning(inventory: Inventory) -> list[Line]:
    if inventory.cluster.synchronous != "strict" or len(inventory.topology.voters) > 3:
        return []
    text = "warning: until you finish or undo the upgrade, two hosts serve clients: commits wait while either is down"
    return [Line(text, Style.WARNING)]


def _run_upgrade(
    options: Options,
    console: Console,
    sites: UpgradeSites,
    to: int,
    *,
    in_place: bool,
    prepare: bool,
    skip_checksums: bool,
) -> None:
    runtime = sites.runtime
    state = sites.state
    waits = Waits()
    inventory = runtime.context.inventory
    if state is None:
        state = _plan(sites, to, in_place=in_place)
        first, obstacles = _find_obstacles(sites, state)
        require_no_obstacles(console, obstacles)
        console.log(_announce(inventory, state, first))
        require_confirmation(options, console, f"upgrade to PostgreSQL {to}?")
        require_short_transactions(runtime, STOPS_PRIMARY)
        console.show_spinner("upgrade")
        sides = Sides(runtime, state, sites.standby, skip_checksums=skip_checksums)
        waits = upgrade.start(sides, first)
    elif state.new.major != to or state.phase not in (RUNNING, CUTTING_OVER):
        raise Refused(
            f"an upgrade to PostgreSQL {state.new.major} is in progress",
            hint="end it with kbpg upgrade finish or kbpg upgrade undo",
        )
    else:
        sides = _resume(sites, state, skip_checksums=skip_checksums)
        if state.serving != to and not prepare:
            _require_standby(sites)
            notes = check.protection_notes(inventory, state)
            require_no_obstacles(console, [*promises.promise_obstacles(sides.serving), *notes])
            if len(state.new.hosts) == 1:
                console.log([_single_copy_warning(to, state.new.hosts[0])])
            require_confirmation(options, console, f"cut over to PostgreSQL {to}?")
            require_short_transactions(sides.serving, STOPS_PRIMARY)
            console.show_spinner("upgrade")
    if sides.state.serving != to:
        cutover.verify(sides)
        if prepare:
            _report(
                console,
                sides.state,
                waits,
                f"PostgreSQL {to} is following",
                f"kbpg upgrade --to {to} cuts over, kbpg upgrade undo gives up",
            )
            return
        waits = cutover.cut_over(sides)
    runtime.report(f"PostgreSQL {to} serves clients")
    upgrade.complete_cutover(sides)
    console.log([Line(f"warning: {gap}", Style.WARNING) for gap in current_gaps(inventory, sides.state)])
    rest = f"converts {', '.join(sides.state.old.hosts)}" if sides.state.old.hosts else "removes the old data"
    hint = f"kbpg upgrade finish {rest}; kbpg upgrade undo returns to PostgreSQL {state.old.major}"
    _report(console, sides.state, waits, f"PostgreSQL {to} serves clients", hint)


def _resync(options: Options, console: Console, sides: Sides) -> None:
    state = sides.state
    other = sides.state.other_side.major
    if state.in_place or state.phase != RUNNING:
        raise Refused(
            "kbpg upgrade resync needs a live upgrade in which one version follows the other",
            hint="kbpg status",
        )
    question = (
        f"overwrite the rows of PostgreSQL {other} with those of {state.serving}, which serves clients?"
    )
    require_confirmation(options, console, question)
    console.show_spinner("upgrade resync")
    upgrade.resync(sides)
    _report(console, sides.state, {}, f"PostgreSQL {other} is following", None)


def _finish(options: Options, console: Console, sides: Sides) -> None:
    state = sides.state
    where = f" at both sites, and clone site {sides.standby.cluster.name} again" if sides.standby else ""
    require_confirmation(
        options, console, f"remove the data of PostgreSQL {state.old.major}{where}? an undo needs it"
    )
    console.show_spinner("upgrade finish")
    upgrade.finish(sides)
    files = "both inventories" if sides.standby else "the inventory"
    hint = f"versions.postgresql and cluster.namespace in {files} were updated: keep these changes"
    old = MAJOR_VERSIONS[state.old.major]
    new = MAJOR_VERSIONS[state.new.major]
    if new.reports_search_path and not old.reports_search_path:
        hint += "; the next kbpg apply-all restarts PgBouncer, so that it tracks search_path"
    _report(console, sides.state, {}, f"all db hosts run PostgreSQL {sides.state.serving}", hint)


def _undo(options: Options, console: Console, sides: Sides, *, force: bool) -> None:
    state = sides.state
    voters = state.old.voters(sides.inventory)
    if state.serving == state.new.major and len(voters) == 1:
        console.log([_single_copy_warning(state.old.major, voters[0])])
    if sides.inventory.topology.replica_only and state.serving == state.new.major:
        console.log([Line(REPLICAS_CLONED_AGAIN, Style.WARNING)])
    lossy = force or (state.in_place and state.serving == state.new.major)
    loss = f" writes that only PostgreSQL {state.new.major} has are no longer served" if lossy else ""
    require_confirmation(options, console, f"return to PostgreSQL {state.old.major}?{loss}")
    console.show_spinner("upgrade undo")
    _, waits = upgrade.undo(sides, force=force)
    _report(console, sides.state, waits, f"all db hosts run PostgreSQL {sides.state.serving}", None)


def _report(console: Console, state: Upgrade, waits: Waits, done: str, hint: str | None) -> None:
    hosts = {str(side.major): list(side.hosts) for side in (state.old, state.new) if side.hosts}
    document = {
        "serving": state.serving,
        "hosts": hosts,
        "waited": waits,
        "rows_compared": state.rows_compared,
    }
    waited = f"; clients waited {max(waits.values()):.1f} s" if waits else ""
    lines = [
        Line(done + waited, Style.GOOD),
        *skipped_checksums_warning(state.rows_compared),
        *([Line(hint, Style.HINT)] if hint else []),
    ]
    console.report(document, lines)
