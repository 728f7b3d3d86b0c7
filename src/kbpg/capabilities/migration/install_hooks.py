"""Additions to the core's steps."""

from __future__ import annotations

from collections.abc import Iterator

from kbpg.capabilities.migration.leftovers import NoUpgradeLeftovers
from kbpg.engine.context import Context
from kbpg.engine.model import CLUSTER, Placed, Stage, on_each
from kbpg.services.state_file import UPGRADE_STATE
from kbpg.steps.hooks import InstallHooks
from kbpg.steps.resources.identity import RemovedFile


def _leftover_stages(context: Context) -> Iterator[Stage]:
    """Yield the stage that opens data which was restored from the time of an upgrade, unless one is in progress."""
    if context.sibling:
        return
    yield Stage("upgrade leftovers", (Placed(CLUSTER, NoUpgradeLeftovers(context)),))
    if not context.inventory.site:
        # A site that was separated from the other one during an upgrade still has that one's state
        yield Stage("upgrade state", on_each(context.db_names, RemovedFile(UPGRADE_STATE.path(context))))


INSTALL = InstallHooks(cleanup_stages=_leftover_stages)
