"""Open the sessions of `kbpg upgrade`, which works with the inventory of either site."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from kbpg.capabilities.migration.cli.restrictions import SOURCE_LOST
from kbpg.capabilities.migration.operations.recovery import describe_separation
from kbpg.capabilities.migration.operations.standby_state import Standby
from kbpg.capabilities.migration.services.state import STANDBY, Upgrade, read_upgrade
from kbpg.capabilities.sites.cluster import SiteCluster
from kbpg.cli.console import Console
from kbpg.cli.session_setup import open_session_with_spinner, peer_options, runtime_for_session
from kbpg.common.errors import Refused
from kbpg.engine.model import Runtime
from kbpg.engine.needs import Needs
from kbpg.engine.options import Options
from kbpg.engine.transport.options import SHORT_DEADLINE


@dataclass(frozen=True)
class UpgradeSites:
    """`runtime` is the one that is upgraded first, and `state` its upgrade in progress."""

    runtime: Runtime
    state: Upgrade | None
    standby: Standby | None = None


def _is_standby(runtime: Runtime, other: Runtime) -> bool:
    """During an upgrade, the sites keep the parts that they had at its beginning."""
    if state := read_upgrade(runtime):
        return state.role == STANDBY
    if state := read_upgrade(other):
        return state.role != STANDBY
    return any(report.standby for report in SiteCluster(runtime).reports().values())


def order_sites(own: Runtime, other: Runtime) -> UpgradeSites:
    """Raises `Refused` if only the standby is known to take part in an upgrade, or if it has taken over."""
    source, follower = (other, own) if _is_standby(own, other) else (own, other)
    found = UpgradeSites(source, read_upgrade(source), standby := Standby(follower))
    if standby.state and standby.state.lossy:
        raise Refused(
            f"site {standby.cluster.name} was promoted after the cutover, which has ended the upgrade",
            hint=describe_separation(follower, standby.state),
        )
    if standby.state and not found.state:
        raise Refused(
            f"site {SiteCluster(source).name} is unreachable, or has no record of the upgrade",
            hint=f"bring it back, and run the same command again; {SOURCE_LOST}",
        )
    return found


@contextmanager
def open_upgrade_sites(options: Options, needs: Needs) -> Iterator[tuple[Console, UpgradeSites]]:
    with (
        Console.from_options(options) as console,
        open_session_with_spinner(options, console, "upgrade", needs) as session,
    ):
        own = runtime_for_session(session, console)
        peer = own.context.inventory.peer
        if peer is None:
            yield console, UpgradeSites(own, read_upgrade(own))
            return
        peer_needs = needs.with_deadline(SHORT_DEADLINE)
        with open_session_with_spinner(peer_options(options, peer), console, "upgrade", peer_needs) as theirs:
            yield console, order_sites(own, runtime_for_session(theirs, console))
