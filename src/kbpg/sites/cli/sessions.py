"""Open sessions with both sites."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from kbpg.cli.console import Console
from kbpg.cli.session_setup import (
    open_session_with_spinner,
    peer_options,
    site_for_session,
)
from kbpg.engine.options import Options
from kbpg.errors import UsageError
from kbpg.inventory.load import load
from kbpg.inventory.model import Inventory
from kbpg.session import (
    SessionRequirements,
)
from kbpg.sites.operations.cluster import SiteCluster
from kbpg.sites.services.state import peer_of


def load_paired(options: Options) -> Inventory:
    inventory = load(options.inventory_path)
    if not inventory.site:
        raise UsageError(
            f"{inventory.path} has no `site:`", hint="docs/sites.md explains how to add a second site"
        )
    return inventory


@contextmanager
def open_sites(
    options: Options, doing: str, needs: SessionRequirements, peer_needs: SessionRequirements
) -> Iterator[tuple[Console, SiteCluster, SiteCluster]]:
    """Yield the console, the inventory's site and the other."""
    theirs = peer_options(options, peer_of(load_paired(options)))
    with (
        Console.from_options(options) as console,
        open_session_with_spinner(options, console, doing, needs) as own,
        open_session_with_spinner(theirs, console, doing, peer_needs) as other,
    ):
        yield (
            console,
            SiteCluster(site_for_session(own, console)),
            SiteCluster(site_for_session(other, console)),
        )
