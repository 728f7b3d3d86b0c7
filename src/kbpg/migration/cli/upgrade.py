"""`kbpg upgrade`: move the cluster to a new major version of PostgreSQL."""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated

import typer

from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.cli.options import command_group
from kbpg.engine.model import Site
from kbpg.engine.options import Options
from kbpg.errors import Refused, UsageError
from kbpg.inventory.model import Inventory
from kbpg.inventory.rules import SUPPORTED_POSTGRESQL
from kbpg.migration.agent.rules import Obstacle
from kbpg.migration.cli.checksums import SkipChecksums, skipped_checksums_warning
from kbpg.migration.cli.obstacles import format_obstacles, report_check, require_no_obstacles
from kbpg.migration.cli.sites import UpgradeSites, open_upgrade_sites
from kbpg.migration.operations import check, cutover, nodes, upgrade
from kbpg.migration.operations import standby as standby_site
from kbpg.migration.operations.cutover import Waits
from kbpg.migration.operations.sides import Sides
from kbpg.migration.services.protection import current_gaps
from kbpg.migration.services.state import (
    CUTTING_OVER,
    RUNNING,
    Upgrade,
    united_context,
)
from kbpg.session import CHANGE_WITH_CLIENT_PAUSE, READ_REACHABLE_HOSTS
from kbpg.sites.operations.cluster import SiteCluster

app = command_group()

SEARCH_PATH_TRACKED_SINCE = 18
REPLICAS_CLONED_AGAIN = (
    "warning: replica-only hosts serve no reads until they are cloned again, and lose their delay"
)


@app.command("upgrade")
def upgrade_cluster(
    ctx: typer.Context,
    to: Annotated[
        int | None, typer.Option("--to", metavar="VERSION", help="The new major version: 17 or 18.")
    ] = None,
    check_only: Annotated[
        bool, typer.Option("--check", help="Only list the obstacles, each with its fix.")
    ] = False,
    prepare: Annotated[
        bool, typer.Option("--prepare", help="Stop before the cutover; run again without this to cut over.")
    ] = False,
    in_place: Annotated[
        bool,
        typer.Option(
            "--in-place", help="Run pg_upgrade on the primary: a longer pause, and --undo loses later writes."
        ),
    ] = False,
    undo: Annotated[bool, typer.Option("--undo", help="Return to the old version on all hosts.")] = False,
    force: Annotated[
        bool, typer.Option("--force", help="With --undo: even if the old cluster lacks some writes.")
    ] = False,
    finish: Annotated[
        bool,
        typer.Option(
            "--finish", help="Convert the last host and update the inventory; there is no --undo afterwards."
        ),
    ] = False,
    resync: Annotated[
        bool,
        typer.Option(
            "--resync", help="Repair the version that follows: copy the rows that differ, and resume."
        ),
    ] = False,
    skip_checksums: SkipChecksums = False,
) -> None:
    """Upgrade to a new major version of PostgreSQL.

    A replica is converted and follows by logical replication. After the rows have been compared, clients move to it
    during one short pause. The old version then follows the new one, until --finish or --undo.
    """
    options: Options = ctx.obj
    if [to is not None, undo, finish, resync].count(True) != 1:
        raise UsageError("expected one of --to VERSION, --undo, --finish and --resync")
    if to is None and (check_only or prepare or in_place):
        raise UsageError("--check, --prepare and --in-place require --to VERSION")
    if to is not None and to not in SUPPORTED_POSTGRESQL:
        raise UsageError(f"--to: expected 17 or 18, got {to}")
    if force and not undo:
        raise UsageError("--force requires --undo")
    if prepare and in_place:
        raise UsageError("--prepare and --in-place cannot be combined")
    options.forced_undo = force
    needs = READ_REACHABLE_HOSTS if check_only else CHANGE_WITH_CLIENT_PAUSE
    with Console.from_options(options) as console, open_upgrade_sites(options, console, needs) as sites:
        if to is None:
            if sites.state is None:
                raise Refused(
                    "no upgrade is in progress",
                    hint="kbpg apply-all completes one that was interrupted at its very end",
                )
            sides = _resume(sites, sites.state, skip_checksums=skip_checksums)
            if resync:
                _resync(options, console, sides)
            else:
                _end_upgrade(options, console, sides, finish=finish, force=force)
            return
        _require_all_hosts(sites.site)
        state = sites.state
        if check_only:
            if state:
                raise Refused(
                    f"an upgrade to PostgreSQL {state.new.major} is in progress", hint="kbpg status"
                )
            obstacles = _find_obstacles(sites, _plan(sites, to, in_place=in_place))[1]
            raise typer.Exit(report_check(options, console, obstacles, f"the upgrade to PostgreSQL {to}"))
        if state and state.phase not in (RUNNING, CUTTING_OVER) and state.serving == state.old.major:
            sites.site.say("rolling back an interrupted upgrade first")
            united = upgrade.undo(_resume(sites, state, skip_checksums=skip_checksums))[0]
            sites = replace(sites, site=united, state=None)
        _run_upgrade(
            options, console, sites, to, in_place=in_place, prepare=prepare, skip_checksums=skip_checksums
        )


def _require_all_hosts(site: Site) -> None:
    if missing := [host.name for host in site.context.inventory.hosts if host.name not in site.hosts]:
        raise Refused(f"cannot upgrade while {', '.join(missing)} is unreachable", hint="kbpg diagnose")


def _require_standby(sites: UpgradeSites) -> None:
    if sites.standby:
        standby_site.require_roles(SiteCluster(sites.site), sites.standby)


def _plan(sites: UpgradeSites, to: int, *, in_place: bool) -> Upgrade:
    _require_standby(sites)
    return upgrade.plan_upgrade(sites.site, sites.standby, to, in_place=in_place)


def _resume(sites: UpgradeSites, state: Upgrade, *, skip_checksums: bool) -> Sides:
    sides = Sides(sites.site, state, sites.standby, skip_checksums=skip_checksums)
    standby_site.catch_up(sides)
    return sides


def _find_obstacles(sites: UpgradeSites, state: Upgrade) -> tuple[str, list[Obstacle]]:
    """Return the host that would be converted, which gets the new image, and the obstacles."""
    site = sites.site
    first = upgrade.choose_first_host(site, in_place=state.in_place)
    new = replace(site, context=united_context(site.context, state.new))
    nodes.install_image(new, [first])
    return first, [
        *(check.standby_obstacles(sites.standby.site) if sites.standby else ()),
        *check.upgrade_obstacles(site, new, site.hosts[first], in_place=state.in_place),
        *check.protection_notes(site.context.inventory, state),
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
            "clients wait while pg_upgrade runs, or get errors after pgbouncer.query_wait_timeout; --undo "
            "loses later writes"
        )
    else:
        how = (
            "DDL is blocked until --finish or --undo; at the cutover, PgBouncer's clients wait and all "
            "others reconnect"
        )
    if not inventory.has_failover:
        return [Line(how), Line("with one voter, pg_upgrade copies all data meanwhile", Style.WARNING)]
    alone = state.in_place or len(inventory.topology.voters) < 4
    return [
        Line(f"{first} becomes the primary of PostgreSQL {state.new.major}"),
        Line(how),
        *[_single_copy_warning(state.new.major, first)] * alone,
    ]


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
    site, state, waits = sites.site, sites.state, Waits()
    inventory = site.context.inventory
    if state is None:
        state = _plan(sites, to, in_place=in_place)
        first, obstacles = _find_obstacles(sites, state)
        require_no_obstacles(console, obstacles)
        console.log(_announce(inventory, state, first))
        require_confirmation(options, console, f"upgrade to PostgreSQL {to}?")
        console.show_spinner("upgrade")
        sides = Sides(site, state, sites.standby, skip_checksums=skip_checksums)
        waits = upgrade.start(sides, first)
    elif state.new.major != to or state.phase not in (RUNNING, CUTTING_OVER):
        raise Refused(
            f"an upgrade to PostgreSQL {state.new.major} is in progress",
            hint="end it with kbpg upgrade --finish or --undo",
        )
    else:
        sides = _resume(sites, state, skip_checksums=skip_checksums)
        if state.serving != to and not prepare:
            _require_standby(sites)
            console.log(format_obstacles([*check.protection_notes(inventory, state)]))
            console.log([_single_copy_warning(to, state.new.hosts[0])] * (len(state.new.hosts) == 1))
            require_confirmation(options, console, f"cut over to PostgreSQL {to}?")
            console.show_spinner("upgrade")
    if sides.state.serving != to:
        cutover.verify(sides)
        if prepare:
            _report(
                options,
                console,
                sides.state,
                waits,
                f"PostgreSQL {to} is following",
                f"kbpg upgrade --to {to} cuts over, --undo gives up",
            )
            return
        waits = cutover.cut_over(sides)
    site.say(f"PostgreSQL {to} serves clients")
    upgrade.complete_cutover(sides)
    console.log([Line(f"warning: {gap}", Style.WARNING) for gap in current_gaps(inventory, sides.state)])
    rest = f"converts {', '.join(sides.state.old.hosts)}" if sides.state.old.hosts else "removes the old data"
    hint = f"kbpg upgrade --finish {rest}; --undo returns to PostgreSQL {state.old.major}"
    _report(options, console, sides.state, waits, f"PostgreSQL {to} serves clients", hint)


def _resync(options: Options, console: Console, sides: Sides) -> None:
    state, other = sides.state, sides.state.other_side.major
    if state.in_place or state.phase != RUNNING:
        raise Refused(
            "--resync needs a live upgrade in which one version follows the other", hint="kbpg status"
        )
    question = (
        f"overwrite the rows of PostgreSQL {other} with those of {state.serving}, which serves clients?"
    )
    require_confirmation(options, console, question)
    console.show_spinner("upgrade --resync")
    upgrade.resync(sides)
    _report(options, console, sides.state, {}, f"PostgreSQL {other} is following", "")


def _end_upgrade(options: Options, console: Console, sides: Sides, *, finish: bool, force: bool) -> None:
    state, hint, waits = sides.state, "", Waits()
    if finish:
        where = f" at both sites, and clone site {sides.standby.cluster.name} again" if sides.standby else ""
        require_confirmation(
            options, console, f"remove the data of PostgreSQL {state.old.major}{where}? --undo needs it"
        )
        console.show_spinner("upgrade --finish")
        upgrade.finish(sides)
        files = "both inventories" if sides.standby else "the inventory"
        hint = f"versions.postgresql and cluster.namespace in {files} were updated: keep these changes"
        if state.old.major < SEARCH_PATH_TRACKED_SINCE <= state.new.major:
            hint += "; the next kbpg apply-all restarts PgBouncer, so that it tracks search_path"
    else:
        voters = state.old.voters(sides.inventory)
        if state.serving == state.new.major and len(voters) == 1:
            console.log([_single_copy_warning(state.old.major, voters[0])])
        if sides.inventory.topology.replica_only and state.serving == state.new.major:
            console.log([Line(REPLICAS_CLONED_AGAIN, Style.WARNING)])
        lossy = force or (state.in_place and state.serving == state.new.major)
        loss = f" writes that only PostgreSQL {state.new.major} has are no longer served" if lossy else ""
        require_confirmation(options, console, f"return to PostgreSQL {state.old.major}?{loss}")
        console.show_spinner("upgrade --undo")
        waits = upgrade.undo(sides, force=force)[1]
    _report(options, console, sides.state, waits, f"all db hosts run PostgreSQL {sides.state.serving}", hint)


def _report(options: Options, console: Console, state: Upgrade, waits: Waits, done: str, hint: str) -> None:
    console.stop_spinner()
    if options.json:
        hosts = {str(side.major): list(side.hosts) for side in (state.old, state.new) if side.hosts}
        console.print_json(
            {"serving": state.serving, "hosts": hosts, "waited": waits, "rows_compared": state.rows_compared}
        )
        return
    waited = f"; clients waited {max(waits.values()):.1f} s" if waits else ""
    console.print_result(
        [
            Line(done + waited, Style.GOOD),
            *skipped_checksums_warning(state.rows_compared),
            *([Line(hint, Style.HINT)] if hint else []),
        ]
    )
