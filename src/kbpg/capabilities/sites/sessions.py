"""Open sessions with both sites."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace

from kbpg.capabilities.sites.cluster import SiteCluster
from kbpg.capabilities.sites.state import peer_of, site_name
from kbpg.cli.console import Console
from kbpg.cli.session import Session
from kbpg.cli.session_setup import (
    open_session_with_spinner,
    peer_options,
    runtime_for_session,
    warning_printer,
)
from kbpg.common.errors import InputError, UsageError
from kbpg.engine.model import Runtime
from kbpg.engine.needs import Needs, Situation
from kbpg.engine.options import Options
from kbpg.engine.transport.options import SHORT_DEADLINE
from kbpg.inventory.load import load
from kbpg.inventory.model import Inventory


def load_paired(options: Options) -> Inventory:
    inventory = load(options.inventory_path)
    if not inventory.site:
        raise UsageError(
            f"{inventory.path} has no `site:`", hint="docs/sites.md explains how to add a second site"
        )
    return inventory


@contextmanager
def open_sites(
    options: Options, doing: str, needs: Needs, peer_needs: Needs
) -> Iterator[tuple[Console, SiteCluster, SiteCluster]]:
    """Yield the console, the inventory's site and the other.

    If the other site is only read, and its files are unusable, it is yielded with all its hosts unreachable.
    """
    inventory = load_paired(options)
    if inventory.pair_error and inventory.peer_is_missing and not _tolerates_loss(peer_needs):
        raise inventory.pair_error
    with (
        Console.from_options(options) as console,
        open_session_with_spinner(options, console, doing, needs) as own,
        _open_peer(options, console, doing, peer_needs, own) as other,
    ):
        yield console, SiteCluster(runtime_for_session(own, console)), SiteCluster(other)


def _tolerates_loss(needs: Needs) -> bool:
    return not needs.takes_lock and not needs.is_refused_by(Situation.UNREACHABLE_HOST)


@contextmanager
def _open_peer(
    options: Options, console: Console, doing: str, needs: Needs, own: Session
) -> Iterator[Runtime]:
    inventory = own.context.inventory
    peer = peer_of(inventory)
    with ExitStack() as stack:
        session = replace(own, context=replace(own.context, inventory=peer), hosts={})
        try:
            if not inventory.peer_is_missing:
                theirs = peer_options(options, peer)
                opening = open_session_with_spinner(
                    theirs, console, doing, needs.with_deadline(SHORT_DEADLINE)
                )
                session = stack.enter_context(opening)
        except InputError as error:
            if not _tolerates_loss(needs):
                raise
            warning_printer(console)(f"warning: cannot query site {site_name(peer)}: {error.message}")
        yield runtime_for_session(session, console)
