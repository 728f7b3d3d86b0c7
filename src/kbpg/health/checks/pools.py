"""Why PgBouncer clients wait: which sessions occupy a pool, and whose they are."""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace

from kbpg.cluster.assessment import rules
from kbpg.health.check import Observation
from kbpg.health.checks.sessions import LISTED, sessions_on
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.model import Inventory
from kbpg.inventory.pools import pool_sizes
from kbpg.inventory.types import read_only_database_name
from kbpg.services.pgbouncer import ClientAddressesFact, Pool, ServerId, is_unanswered
from kbpg.services.postgres import UNLISTED_CONNECTIONS
from kbpg.services.psql_command import kbpg_psql_command
from kbpg.services.sessions import Backend, terminate_idle_statement
from kbpg.services.sql_facts import RowsFact

LONG_SECONDS = 5
"""From this age on, a transaction is long. From this idle time on, it no longer waits for a client's next query."""


@dataclass(frozen=True)
class Occupant:
    """A session in a transaction on `host`, whose server connection is linked to the PgBouncer client at `client`."""

    host: str
    session: Backend
    client: str

    @property
    def is_idle(self) -> bool:
        return self.session.is_idle_in_transaction and self.session.state_seconds >= LONG_SECONDS

    @property
    def age(self) -> int:
        """PostgreSQL does not show when an aborted transaction began."""
        return max(self.session.open_seconds, int(self.session.state_seconds))


@dataclass(frozen=True)
class Occupancy:
    """`connections` are in use. `occupants` are those of them that PostgreSQL confirms to be in a transaction."""

    connections: int
    occupants: Sequence[Occupant]

    def majority(self, condition: Callable[[Occupant], bool]) -> list[Occupant]:
        """Return the occupants that meet the condition, if they have at least half of the connections."""
        found = [each for each in self.occupants if condition(each)]
        return found if 2 * len(found) >= self.connections else []


def _nodes_behind(snapshot: Snapshot, port: int) -> list[str]:
    """At a standby site, the read-write port leads to the other site."""
    if port == snapshot.inventory.ports.replicas:
        return snapshot.connected_db_hosts
    return [snapshot.primary] if snapshot.primary and not snapshot.health.state.source_nodes else []


def _read_occupancy(snapshot: Snapshot, proxy: str, pool: Pool) -> Occupancy:
    console = snapshot.facts.get(snapshot.ask.pooler, proxy)
    clients = snapshot.if_queried(ClientAddressesFact(snapshot.ask.pooler.login), proxy)
    sessions = {
        host: {each.pid: each for each in sessions_on(snapshot, host) if each.state not in ("idle", "")}
        for host in snapshot.connected_db_hosts
    }
    database = console.target_database(pool.database)
    servers = console.servers_in_use(pool)
    occupants = []
    for row in servers:
        server = ServerId.from_row(row)
        matches = [
            Occupant(host, session, (clients or {}).get(server, "unknown"))
            for host in _nodes_behind(snapshot, server.port)
            if (session := sessions.get(host, {}).get(server.pid))
            and (session.role, session.database) == (row["user"], database)
        ]
        if len(matches) == 1:  # PgBouncer does not know the node, and a pid may exist on several
            occupants += matches
    return Occupancy(len(servers), occupants)


def waits_for_full_pool(snapshot: Snapshot, view: RowsFact, proxy: str) -> bool:
    """Return whether kbpg's query through PgBouncer failed only because transactions occupy its pool.

    Connections that hang on their way to PostgreSQL fill a pool too, but their sessions are idle or gone.
    """
    console = snapshot.pgbouncer_status(proxy)
    if not (view.pooled and console and is_unanswered(snapshot.facts.get_error(view, proxy))):
        return False
    pool = Pool.for_login(view.login)
    return console.is_full(pool) and bool(_read_occupancy(snapshot, proxy, pool).majority(lambda _: True))


def check_waiting_clients(snapshot: Snapshot) -> Iterable[Observation]:
    views = snapshot.ask.views
    for proxy in snapshot.health.state.proxies:
        waits = {Pool(each.database, each.user): each for each in rules.saturated_pools(proxy)}
        unusable = [
            Pool.for_login(view.login)
            for view in (views.pooled, views.reads)
            if waits_for_full_pool(snapshot, view, proxy.name)
        ]
        for pool in dict.fromkeys([*unusable, *waits]):
            occupancy = _read_occupancy(snapshot, proxy.name, pool)
            seen = f"a query as {pool} got no server connection"
            active = occupancy.connections
            if status := waits.get(pool):
                oldest = f"the oldest for {status.max_wait_seconds:.0f} s"
                seen = f"{status.clients_waiting} clients of {pool} are waiting, {oldest}"
                active = status.servers_active
            size, remedy = _size_and_how_to_raise_it(snapshot.inventory, pool.database)
            waiting = Observation(
                proxy.name,
                seen,
                (f"{active} server connections are active, pool size {size}",),
                remedy,
                severity=Severity.CRITICAL if pool in unusable else None,
                subject=str(pool),
            )
            yield _with_cause(snapshot, waiting, occupancy)


def _with_cause(snapshot: Snapshot, waiting: Observation, occupancy: Occupancy) -> Observation:
    if found := occupancy.majority(lambda each: each.is_idle):
        cause = "are idle in a transaction"
        why = (
            "an application begins transactions and does not finish them, so a larger pool would fill up too"
        )
        advice = _timeout_advice(snapshot.inventory, found, "idle_in_transaction_timeout")
        remedy = _terminate_idle_command(found)
        advice.append("terminating them rolls their transactions back")
    elif found := occupancy.majority(lambda each: each.age >= LONG_SECONDS):
        cause = "are in long transactions"
        why = (
            "each holds its server connection until it ends: make them shorter or fewer, or enlarge the pool"
        )
        running = [each for each in found if each.session.state == "active"]
        advice = _timeout_advice(snapshot.inventory, running, "statement_timeout")
        remedy = "{kbpg} top" if {each.host for each in found} == {snapshot.primary} else waiting.remedy
    else:
        return waiting
    return replace(
        waiting,
        seen=f"{waiting.seen}: {len(found)} of {occupancy.connections} server connections {cause}",
        evidence=(*_describe_occupants(found), *waiting.evidence, *advice),
        why=why,
        remedy=remedy,
    )


def _describe_occupants(occupants: Sequence[Occupant]) -> list[str]:
    groups: dict[str, list[Occupant]] = {}
    for each in occupants:
        application = each.session.application or "(no name)"
        who = f"role {each.session.role}, client {each.client}, application {application}"
        groups.setdefault(who, []).append(each)
    lines = []
    for who, group in sorted(groups.items(), key=lambda item: -len(item[1]))[:LISTED]:
        states = Counter(each.session.state for each in group)
        counts = ", ".join(f"{count} {state}" for state, count in states.items())
        lines.append(f"{who}: {counts}; the oldest for {max(each.age for each in group)} s")
    if len(groups) > LISTED:
        lines.append(f"and {len(groups) - LISTED} more clients")
    return lines


def _terminate_idle_command(occupants: Sequence[Occupant]) -> str:
    by_host: dict[str, list[Backend]] = {}
    for each in occupants:
        by_host.setdefault(each.host, []).append(each.session)
    return " && ".join(
        kbpg_psql_command(terminate_idle_statement(sessions), host=host) for host, sessions in by_host.items()
    )


def _timeout_advice(inventory: Inventory, occupants: Sequence[Occupant], key: str) -> list[str]:
    lines = []
    for role in dict.fromkeys(each.session.role for each in occupants):
        setting = (
            f"postgresql.app_{key}"
            if role == inventory.cluster.app_user
            else f"{key} for {role} under roles:"
        )
        lines.append(f"to prevent this, set {setting} in the inventory; then run apply-all and reconnect")
    return lines


def _size_and_how_to_raise_it(inventory: Inventory, database: str) -> tuple[int, str]:
    """`database` is a name in pgbouncer.ini. The remedy is "" where the check's default applies."""
    for name, sizes in pool_sizes(inventory).items():
        if database in (name, read_only_database_name(name)):
            size = sizes.write if database == name else sizes.read
            return size, "give this database a larger pool_size in the inventory, then {kbpg} apply-all"
    if database == read_only_database_name(inventory.cluster.database):
        remedy = "raise pgbouncer.read_pool_size in the inventory, then {kbpg} apply-all"
        return inventory.pgbouncer.read_pool_size, remedy
    if database in (inventory.cluster.database, "postgres", read_only_database_name("postgres")):
        return inventory.pgbouncer.pool_size, ""
    remedy = "add the database to databases: in the inventory with a pool_size, then {kbpg} apply-all"
    return UNLISTED_CONNECTIONS, remedy
