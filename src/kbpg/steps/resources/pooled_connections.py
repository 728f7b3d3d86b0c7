"""PostgreSQL checks pg_hba.conf at login, but PgBouncer reuses a server connection for up to an hour."""

from collections.abc import Iterable

from kbpg.cluster.pooler_reconnect import reconnect_servers
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts
from kbpg.engine.model import Change, Impact, Resource, Runtime, Want
from kbpg.inventory import access_rules
from kbpg.inventory.hba import Connection, first_match
from kbpg.services import pgbouncer
from kbpg.services.patroni import NodeFact, primary_from_facts
from kbpg.services.pgbouncer import Pool
from kbpg.steps.resources.roles import role_attributes_fact


class OpenPoolsFact(pgbouncer.ConsoleFact[frozenset[Pool]]):
    """PgBouncer's pools with a server connection that it will use again."""

    def read(self, console: pgbouncer.AdminConsole) -> frozenset[Pool]:
        servers = console.show("SERVERS")
        reusable = (row for row in servers if row["state"] != "new" and not row["close_needed"])
        return frozenset(Pool(row["database"], row["user"]) for row in reusable)


class NoRejectedServerConnections(Resource):
    """This PgBouncer has no server connection that pg_hba.conf would now reject.

    A role's own rule is in PgBouncer's files too, but a custom line or a new membership changes none of them.
    """

    id = "pgbouncer:server connections"

    def __init__(self, context: Context) -> None:
        self._context = context
        self._pools = OpenPoolsFact(pgbouncer.console_login(context))
        self._node = NodeFact(context.inventory.ports.patroni)
        self._attributes = role_attributes_fact(context)

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        yield place, self._pools
        yield from ((name, fact) for name in context.db_names for fact in (self._node, self._attributes))

    def want(self, facts: Facts) -> Want:
        return {"rejected by pg_hba.conf": "none"}

    def have(self, facts: Facts) -> Want:
        context = self._context
        inventory = self._context.inventory
        primary = primary_from_facts(facts, self._node, context.db_names)
        groups = {row[0]: row[6] for row in facts.get(self._attributes, primary)}
        records = access_rules.pg_hba_records(inventory, context.tls.hba_record_type)
        databases = access_rules.pooled_databases(inventory)
        address = inventory.host(facts.here).address

        def is_admitted(pool: Pool) -> bool:
            database = databases.get(pool.database, pool.database)
            uses_tls = inventory.tls.mode == "require"
            login = Connection(
                pool.user, database, address, uses_tls, access_rules.all_groups(groups, pool.user)
            )
            return access_rules.admits_pooler(first_match(records, login))

        pools = facts.get(self._pools)
        rejected = sorted(f"{pool.user} in {pool.database}" for pool in pools if not is_admitted(pool))
        return {"rejected by pg_hba.conf": ", ".join(rejected) or "none"}

    def impact(self, change: Change, facts: Facts) -> Impact:
        return Impact.RELOAD

    def fix(self, runtime: Runtime, change: Change) -> None:
        reconnect_servers(runtime.context, runtime.host)

    def failure_hint(self, facts: Facts) -> str:
        return "PostgreSQL still has the previous rules: run kbpg apply-all without --host, at the source site first"
