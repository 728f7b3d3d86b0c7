"""Additions to the core's steps."""

from __future__ import annotations

from collections.abc import Iterator

from kbpg.engine.context import Context
from kbpg.engine.model import CLUSTER, Placed, Stage
from kbpg.migration.resources.leftovers import NoUpgradeLeftovers
from kbpg.steps.hooks import InstallHooks


def _leftover_stages(context: Context) -> Iterator[Stage]:
    """Yield the stage that opens data which was restored from the time of an upgrade, unless one is in progress."""
    if not context.sibling:
        yield Stage("upgrade leftovers", (Placed(CLUSTER, NoUpgradeLeftovers(context)),))


INSTALL = InstallHooks(cleanup_stages=_leftover_stages)
