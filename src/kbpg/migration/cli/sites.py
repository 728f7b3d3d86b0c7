"""Open the sessions of `kbpg upgrade`, which works with the inventory of either site."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from kbpg.cli.console import Console
from kbpg.cli.session_setup import open_session_with_spinner, peer_options, site_for_session
from kbpg.engine.model import Site
from kbpg.engine.options import Options
from kbpg.errors import Refused
from kbpg.migration.cli.restrictions import SOURCE_LOST
from kbpg.migration.operations.standby_state import Standby
from kbpg.migration.services.state import STANDBY, Upgrade, find_upgrade, read_state_files
from kbpg.needs import Needs
from kbpg.sites.operations.cluster import SiteCluster


@dataclass(frozen=True)
class UpgradeSites:
    """`site` is the one that is upgraded first, and `state` its upgrade in progress."""

    site: Site
    state: Upgrade | None
    standby: Standby | None = None


def _read_state(site: Site) -> Upgrade | None:
    return find_upgrade(site.context, read_state_files(site))


def _is_standby(site: Site, other: Site) -> bool:
    """During an upgrade, the sites keep the parts that they had at its beginning."""
    if state := _read_state(site):
        return state.role == STANDBY
    if state := _read_state(other):
        return state.role != STANDBY
    return any(report.standby for report in SiteCluster(site).reports().values())


def order_sites(own: Site, other: Site) -> UpgradeSites:
    """Raises `Refused` if only the standby is known to take part in an upgrade."""
    source, follower = (other, own) if _is_standby(own, other) else (own, other)
    found = UpgradeSites(source, _read_state(source), standby := Standby(follower))
    if standby.state and not found.state:
        raise Refused(
            f"site {SiteCluster(source).name} is unreachable, or has no record of the upgrade",
            hint=f"bring it back, and run the same command again; {SOURCE_LOST}",
        )
    return found


@contextmanager
def open_upgrade_sites(options: Options, console: Console, needs: Needs) -> Iterator[UpgradeSites]:
    with open_session_with_spinner(options, console, "upgrade", needs) as session:
        own = site_for_session(session, console)
        peer = own.context.inventory.peer
        if peer is None:
            yield UpgradeSites(own, _read_state(own))
            return
        with open_session_with_spinner(peer_options(options, peer), console, "upgrade", needs) as theirs:
            yield order_sites(own, site_for_session(theirs, console))
