"""Remove what an upgrade has added to the catalogs, from data that was backed up during that upgrade."""

from __future__ import annotations

from kbpg.capabilities.migration.services.agent import call_agent, local_server
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import ABSENT, Change, Runtime, Want
from kbpg.on_host.migration import UPGRADE
from kbpg.on_host.migration.messages import CleanUp
from kbpg.services.sql_facts import RowsFact
from kbpg.steps.resources.databases import PrimaryResource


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
