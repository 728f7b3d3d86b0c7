"""A standby site's part in an upgrade. It follows the old cluster until the end, so an undo needs no clone.

Its proxies are routed with the source's (`routes.py`), and `cli/restrictions.py` takes consent for its promotion
once the new version may have commits.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from kbpg.capabilities.migration.operations import nodes, routes, settings
from kbpg.capabilities.migration.operations.sides import Sides, apply_stages
from kbpg.capabilities.migration.operations.standby_state import Standby
from kbpg.capabilities.migration.services import agent
from kbpg.capabilities.migration.services.state import (
    AWAITING_STANDBY,
    CUTTING_OVER,
    Upgrade,
    UpgradePhase,
    standby_context,
    united_context,
)
from kbpg.capabilities.sites.cluster import SiteCluster
from kbpg.cluster.combined_sites import await_source_position
from kbpg.common.errors import HostError, KbpgError, NotConverged, Refused
from kbpg.engine.model import Runtime
from kbpg.inventory.topology import SiteRole
from kbpg.on_host.migration.messages import CleanUp


def require_roles(source: SiteCluster, standby: Standby) -> None:
    """Raise `Refused` unless the sites can begin a cutover: all hosts are reachable, and the standby streams."""
    name = standby.cluster.name
    if standby.unreachable:
        raise Refused(
            f"cannot upgrade while {', '.join(standby.unreachable)} at site {name} is unreachable",
            hint=standby.cluster.command("diagnose"),
        )
    require_source(source)
    report = standby.cluster.read_state()
    if report.role != SiteRole.STANDBY or report.expects or report.releasing:
        raise Refused(f"site {name} is not the standby", hint=standby.cluster.command("diagnose"))


def require_source(source: SiteCluster) -> None:
    if source.read_state().role != SiteRole.SOURCE:
        raise Refused(
            f"site {source.name} is not the source",
            hint=f"run {source.command('site', 'rejoin')} if it is fenced, and kbpg upgrade undo",
        )


def prepare(sides: Sides, standby: Standby) -> None:
    """Before there are two primaries at the source: let the proxies tell them apart, and provide the new image."""
    standby.follow(sides.state)
    state = standby.state or standby.first_state(sides.state)
    context = standby.runtime.context
    apply_stages(replace(standby.runtime, context=standby_context(context, state)), 3)
    nodes.install_image(
        replace(standby.runtime, context=united_context(context, state.new)), context.db_names
    )


def catch_up(sides: Sides) -> None:
    """Tell the standby and its proxies how a cutover has ended, if that was settled without them."""
    state = sides.state
    theirs = sides.standby.state if sides.standby else None
    if theirs is None or state.phase in (CUTTING_OVER, AWAITING_STANDBY):
        return
    if theirs.phase == CUTTING_OVER or theirs.serving != state.serving:
        routes.route_to(sides, state.serving)
        sides.record()


@contextmanager
def _pending_on_error(standby: Standby, state: Upgrade, option: str) -> Iterator[None]:
    try:
        if standby.unreachable:
            raise HostError(", ".join(standby.unreachable), "is unreachable")
        yield
    except KbpgError as error:
        raise NotConverged(
            f"PostgreSQL {state.serving} serves clients, but the upgrade is pending at site {standby.cluster.name}",
            detail=error.lines(),
            hint=f"once that is fixed, run kbpg upgrade {option} again",
        ) from error


def confirm_cutover(sides: Sides, standby: Standby) -> None:
    """Raise `NotConverged` unless the standby knows of the cutover, and its proxies reach the new primary."""
    with _pending_on_error(standby, sides.state, f"--to {sides.state.serving}"):
        standby.follow(sides.state)
        routes.route_to(sides, sides.state.serving)
        routes.require_writes_through_proxies(sides.with_all_proxies(sides.state.serving))


def clean_up_after_promotion(former_source: Runtime, promoted: Standby) -> None:
    """Remove the upgrade from the catalogs, at the site that was promoted before the cutover."""
    host = promoted.runtime.hosts[promoted.cluster.await_writable()]
    agent.call_agent(host, CleanUp(agent.local_server(promoted.runtime.context)))
    await_source_position(promoted.runtime, [former_source])


def end(sides: Sides, standby: Standby) -> None:
    """Once the source is one cluster again, let the standby stream from it. Safe to repeat. Raises `NotConverged`."""
    state = sides.state
    with _pending_on_error(standby, state, state.ending_subcommand):
        standby.follow(state)
        if state.serving == state.new.major:
            _clone(sides, standby)
        else:
            _remove_traces(standby)
        standby.cluster.await_streaming()


def _clone(sides: Sides, standby: Standby) -> None:
    """Without its data and its state file, the standby is installed like a new one."""
    runtime = standby.runtime
    if state := standby.state:
        runtime = replace(runtime, context=united_context(runtime.context, state.new))
        settings.inventory_edit(runtime.context, state.new).write()
        nodes.install_image(runtime, runtime.context.db_names)
        _require_data_elsewhere(SiteCluster(sides.united), standby)
        for name in runtime.context.db_names:
            sides.begin(UpgradePhase.EMPTY_STANDBY, host=name, major=state.old.major)
            nodes.empty_host(runtime, name, state.stamp)
        standby.remove_state()
    sides.begin(UpgradePhase.CLONE_STANDBY, name=standby.cluster.name, major=sides.state.new.major)
    for step in (1, 3, 2, 7, 8, 9):
        apply_stages(runtime, step)


def _require_data_elsewhere(source: SiteCluster, standby: Standby) -> None:
    require_source(source)
    source.await_writable()
    if not all(report.standby for report in standby.cluster.reports().values()):
        raise Refused(f"site {standby.cluster.name} was promoted, so its data is not removed")


def _remove_traces(standby: Standby) -> None:
    runtime = standby.runtime
    if standby.state:
        runtime = replace(runtime, context=united_context(runtime.context, standby.state.old))
        standby.remove_state()
    apply_stages(runtime, 3)
