"""Remove what an upgrade has added to the catalogs, from data that was backed up during that upgrade."""

from collections.abc import Iterator

from kbpg.capabilities.migration.services.agent import call_agent, local_server
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import ABSENT, CLUSTER, Change, Placed, Runtime, Stage, Want, on_each
from kbpg.on_host.migration import UPGRADE
from kbpg.on_host.migration.messages import CleanUp
from kbpg.services.sql_facts import RowsFact
from kbpg.services.state_file import UPGRADE_STATE
from kbpg.steps.hooks import InstallHooks
from kbpg.steps.resources.databases import PrimaryResource
from kbpg.steps.resources.identity import RemovedFile


class NoUpgradeLeftovers(PrimaryResource):
    """The cluster is not fenced, does not block DDL, and has none of an upgrade's publications and subscriptions."""

    id = "upgrade leftovers"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        query = f"select nspname from pg_catalog.pg_namespace where nspname = '{UPGRADE}'"  # noqa: S608 (a constant)
        self._fact = RowsFact(context.superuser_login(), "upgrade leftovers", query)
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        return ABSENT

    def have(self, facts: Facts) -> Want:
        return {"leftovers": True} if self.on_primary(facts, self._fact) else ABSENT

    def fix(self, runtime: Runtime, change: Change) -> None:
        # A restored copy has no replicas yet
        server = {**local_server(runtime.context), "options": "-c synchronous_commit=local"}
        call_agent(runtime.hosts[self.find_primary(runtime.facts)], CleanUp(server))


def _leftover_stages(context: Context) -> Iterator[Stage]:
    """Yield the stage that opens data which was restored from the time of an upgrade, unless one is in progress."""
    if context.sibling:
        return
    yield Stage("upgrade leftovers", (Placed(CLUSTER, NoUpgradeLeftovers(context)),))
    if not context.inventory.site:
        # A site that was separated from the other one during an upgrade still has that one's state
        yield Stage("upgrade state", on_each(context.db_names, RemovedFile(UPGRADE_STATE.path(context))))


INSTALL = InstallHooks(cleanup_stages=_leftover_stages)
