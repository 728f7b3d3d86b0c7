"""Additions to the core's steps."""

from collections.abc import Iterator

from kbpg.capabilities.cdc.publication_resources import ManagedPublication
from kbpg.capabilities.cdc.slot_resources import ManagedSlot, StandbySlots
from kbpg.capabilities.cdc.slots import lost_slots_config
from kbpg.engine.context import Context
from kbpg.engine.model import CLUSTER, Placed, Stage
from kbpg.steps.hooks import InstallHooks


def _database_stages(context: Context) -> Iterator[Stage]:
    """Yield the publications, then the slots: pgoutput fails on changes that are older than their publication."""
    databases = context.inventory.databases
    publications = [ManagedPublication(context, d.name, each) for d in databases for each in d.publications]
    if publications:
        yield Stage("publications", tuple(Placed(CLUSTER, each) for each in publications))
    if slots := [ManagedSlot(context, d.name, each) for d in databases for each in d.slots]:
        yield Stage("slots", tuple(Placed(CLUSTER, each) for each in slots))


def _standby_stages(context: Context) -> Iterator[Stage]:
    """This precedes Patroni's configuration, whose wal_level depends on the entries."""
    if context.inventory.site:
        yield Stage("slots of the source", (Placed(CLUSTER, StandbySlots(context)),))


INSTALL = InstallHooks(
    recovery_config=lost_slots_config, cleanup_stages=_standby_stages, database_stages=_database_stages
)
