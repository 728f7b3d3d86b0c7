"""Combine query results into the cluster's state: which source is trusted for what."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from kbpg.cluster.assessment.queries import AssessmentQueries, PortFact
from kbpg.cluster.assessment.state import (
    REPLAYING,
    ClusterState,
    MemberStatus,
    PoolStatus,
    ProxyStatus,
    VirtualIpStatus,
)
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, FactTimeout, LoginRejected, NotKnown
from kbpg.engine.transport.sql import AUTHENTICATION_FAILED
from kbpg.inventory.hosts import DbHost, Host
from kbpg.inventory.load import UNKNOWN_SITE
from kbpg.services.consensus import consensus_store
from kbpg.services.damaged_pages import damaged_pages
from kbpg.services.haproxy import Server
from kbpg.services.patroni import (
    LEADER_ROLES,
    SYNCHRONOUS_STATES,
    Member,
    NodeStatus,
    hosts_by_member,
    max_lag_on_failover,
    member_name,
    streaming_replicas,
)
from kbpg.services.pgbouncer import PgBouncerStatus
from kbpg.services.quorum import Consensus
from kbpg.services.virtual_ip import client_errors, foreign_holder, holders


class StateReader:
    """Reads the results of `ask` from `facts`, without contacting a host. `lost` has why hosts are unreachable."""

    def __init__(
        self, context: Context, facts: Facts, ask: AssessmentQueries, lost: Mapping[str, str]
    ) -> None:
        self._context = context
        self._facts = facts
        self._ask = ask
        self._lost = lost
        names = context.db_names
        self._nodes = self._values(ask.node, names)
        self._postgres = self._values(ask.postgres, names)
        self._views = self._values(ask.cluster, names)
        self._servers = self._values(ask.haproxy, context.proxy_names)
        self._consoles = self._values(ask.pooler, context.proxy_names)
        self._leaders = [name for name, node in self._nodes.items() if node.is_primary]
        self._leader = self._leaders[0] if len(self._leaders) == 1 else None
        self._reported = None if self._leaders else self._primary_reported_by_others()
        streaming = streaming_replicas(facts, ask.node, self._leader, names) if self._leader else {}
        self._sync_states = {name: each.sync_state for name, each in streaming.items()}

    def read(self) -> ClusterState:
        inventory = self._context.inventory
        leader = self._leader or self._reported
        store = self._read_store()
        # If nothing responds on the db hosts, the store may well have a quorum
        known = store.responding_members or (store.seen and self._nodes)
        return ClusterState(
            leader=leader,
            problem=None if leader else self._describe_why_no_primary(),
            members=tuple(
                self._with_lag(self._with_role(self._read_member(host), host))
                for host in self._context.db_hosts
            ),
            proxies=tuple(self._read_proxy(host) for host in inventory.proxies if self._ask.haproxy),
            consensus=consensus_store(self._context).summarize(store.responding_members) if known else None,
            rpo_zero=None if self._source_nodes() else self._is_rpo_zero(),
            synchronous=inventory.has_synchronous_standby,
            paused=any(node.paused for node in self._nodes.values()) if self._nodes else None,
            failover=inventory.has_failover,
            virtual_ip=self._read_virtual_ip(),
            max_lag=inventory.haproxy.replica_max_lag,
            max_failover_lag=max_lag_on_failover(inventory),
            sync_states=self._sync_states,
            primary_seen_by={name: self._primary_in(view) for name, view in self._views.items()},
            store=store,
            servers=self._servers,
            progress={name: node.progress for name, node in self._nodes.items()},
            max_delay=inventory.haproxy.replica_max_delay,
            connections={name: each.connections for name, each in self._postgres.items()},
            direct=self._values(self._ask.direct, list(self._servers)),
            without_reads=self._nodes_without_reads(),
            source_nodes=self._source_nodes(),
            lock_waiters=self._postgres[leader].lock_waiters if leader in self._postgres else 0,
            blocked_sessions=self._postgres[leader].blocked_sessions if leader in self._postgres else 0,
            pool_size=inventory.pgbouncer.pool_size,
            missing_volumes=self._values(self._ask.volumes, self._context.db_names),
            damaged_nodes=tuple(name for name in self._context.db_names if damaged_pages(self._facts, name)),
        )

    # --- db hosts ---

    def _nodes_without_reads(self) -> frozenset[str]:
        """After an upgrade's cutover, that is all of a standby site."""
        inventory = self._context.inventory
        is_outdated = self._context.serving_major != inventory.versions.postgresql
        return frozenset(host.name for host in inventory.db if is_outdated or not host.serves_reads)

    def _source_nodes(self) -> tuple[str, ...]:
        """Without the other site's inventory, only the proxies know them."""
        inventory = self._context.inventory
        if not (inventory.peer and self._leader and self._nodes[self._leader].is_standby_leader):
            return ()
        if not inventory.peer_is_missing:
            return tuple(host.name for host in inventory.peer.db)
        routes = {
            each.name for servers in self._servers.values() for each in servers if each.proxy == "primary"
        }
        return tuple(sorted(routes - {host.name for host in inventory.db})) or (UNKNOWN_SITE,)

    def _primary_reported_by_others(self) -> str | None:
        """Return the primary as reported by others, if that node itself did not respond in time.

        HAProxy takes precedence: it polls every node constantly, while Patroni members remember a dead leader for
        `ttl` seconds. Their view is used only if no HAProxy responds and kbpg is connected to the primary's host.
        """
        named = {name for servers in self._servers.values() for name in _servers_up(servers, "primary") or ()}
        if not self._servers:
            members = (member for view in self._views.values() for member in view)
            named = {m.name for m in members if m.role in LEADER_ROLES and m.state == "running"}
        unresponsive = {
            n for n in self._context.db_names if isinstance(self._error(self._ask.node, n), FactTimeout)
        }
        unresponsive |= self._lost.keys() if self._servers else set()
        return named.pop() if len(named) == 1 and named <= unresponsive else None

    def _primary_in(self, view: Sequence[Member]) -> str:
        """Return the primary in a node's view of the cluster, under its name in the inventory, or ""."""
        name = next((member.name for member in view if member.holds_leader_lock), "")
        return hosts_by_member(self._facts, self._ask.node, self._nodes).get(name, name)

    def _describe_why_no_primary(self) -> str:
        if self._leaders:
            return f"{' and '.join(self._leaders)} each claim to be the primary"
        return "no node claims to be the primary" if self._nodes else "Patroni is not responding on any host"

    def _read_member(self, host: Host) -> MemberStatus:
        name = host.name
        address = str(host.address)
        role = "leader" if name == self._reported else "unknown"
        if name in self._lost:
            return MemberStatus(name, address, role, "unreachable", problem=self._lost[name])
        if error := self._error(self._ask.node, name):
            state = "late" if isinstance(error, FactTimeout) else "no answer"
            return self._with_postgres(MemberStatus(name, address, role, state, problem=error.reason))
        node = self._nodes[name]
        # Both ends must agree: each keeps a dead connection until its timeout has passed
        streaming = node.receiving and (name in self._sync_states or not self._leader)
        member = MemberStatus(
            name,
            address,
            _role_of_node(node),
            "streaming" if streaming else node.state,
            node.timeline or None,
            patroni=node.version,
            pending_restart=node.pending_restart,
        )
        return self._with_postgres(member)

    def _with_role(self, member: MemberStatus, host: DbHost) -> MemberStatus:
        """A delayed replica gets kbpg's password late, so its Patroni's report has to suffice."""
        member = replace(member, replica_only=not host.is_voter, delay_seconds=host.delay or 0)
        node = self._nodes.get(host.name)
        if not (host.delay and node):
            return member
        return replace(
            member,
            state=REPLAYING if node.is_replaying_backlog else member.state,
            refused=None if AUTHENTICATION_FAILED in (member.refused or "") else member.refused,
            replay_paused=node.replay_paused,
        )

    def _with_postgres(self, member: MemberStatus) -> MemberStatus:
        if postgres := self._postgres.get(member.name):
            return replace(
                member,
                answers=True,
                read_only=postgres.read_only,
                postgresql=postgres.version,
                replay_paused=postgres.replay_paused,
            )
        error = self._error(self._ask.postgres, member.name)
        if isinstance(error, LoginRejected):
            return replace(member, answers=True, refused=error.reason)
        if isinstance(error, FactTimeout):
            return replace(member, refused=error.reason)
        return replace(member, answers=False if error else None)

    def _with_lag(self, member: MemberStatus) -> MemberStatus:
        """Add the lag and synchronous state, taken from the primary because only its view is current."""
        if self._leader is None or member.is_primary:
            return member
        member = replace(member, sync=self._sync_states.get(member.name) in SYNCHRONOUS_STATES)
        leader = self._postgres.get(self._leader)
        called = member_name(self._facts, self._ask.node, member.name)
        for follower in leader.followers if leader else ():
            if follower.name == called:
                seconds = follower.lag_seconds
                if seconds is None and follower.lag_bytes == 0:
                    seconds = 0.0  # replay_lag becomes NULL when nothing has been written for a while
                # PostgreSQL updates replay_lag only when replay advances
                if (node := self._nodes.get(member.name)) and node.progress.delay > (seconds or 0):
                    seconds = node.progress.delay
                return replace(member, lag_bytes=follower.lag_bytes, lag_seconds=seconds)
        lags = {each.name: each.lag for each in self._views.get(self._leader, ())}
        return replace(member, lag_bytes=lags.get(called))

    def _is_rpo_zero(self) -> bool | None:
        if self._leader is None:
            return None
        if leader := self._postgres.get(self._leader):
            return leader.commits_wait
        return any(state in SYNCHRONOUS_STATES for state in self._sync_states.values())

    # --- The consensus store ---

    def _read_store(self) -> Consensus:
        """A node that is to get a vote has no member before its restart. The others report it as missing."""
        fact = self._ask.member
        joining = {name for name, node in self._nodes.items() if node.progress.replica_only}
        store = consensus_store(self._context)
        seen = {
            name: store.read_member(fact, self._facts, name)
            for name in self._context.topology.voters
            if fact and not (name in joining and self._error(fact, name))
        }
        return store.combine(seen)

    # --- Proxies ---

    def _read_proxy(self, host: Host) -> ProxyStatus:
        name = host.name
        address = str(host.address)
        ask = self._ask
        if name in self._lost:
            return ProxyStatus(name, address, None, None, problem=self._lost[name])
        servers = self._servers.get(name)
        console = self._consoles.get(name)
        return ProxyStatus(
            name,
            address,
            self._is_open(ask.haproxy_port, name, responds=servers is not None),
            self._is_open(ask.pgbouncer_port, name, responds=console is not None),
            _servers_up(servers, "primary"),
            _servers_up(servers, "replicas"),
            console.is_paused or bool(held_databases(console)) if console else None,
            _parse_pools(console) if console else None,
            console.version if console else None,
            self._reason(ask.haproxy, name),
            self._reason(ask.pooler, name),
        )

    def _is_open(self, port: PortFact | None, host: str, *, responds: bool) -> bool | None:
        """A port that was not tested counts as open if its service `responds`."""
        return self._facts.get_or_none(port, host) if port else responds or None

    def _read_virtual_ip(self) -> VirtualIpStatus | None:
        context = self._context
        if not (address := context.inventory.cluster.virtual_ip) or not self._ask.addresses:
            return None
        unchecked = tuple(name for name in context.proxy_names if self._error(self._ask.addresses, name))
        found = tuple(holders(context, self._facts))
        other = foreign_holder(context, self._facts)
        errors = (
            f"from {name}: {why}"
            for name, why in client_errors(context, self._facts).items()
            if self._leader and name in self._nodes
        )
        return VirtualIpStatus(address, found, unchecked, str(other) if other else None, next(errors, None))

    # --- Query results ---

    def _values[T](self, fact: Fact[T] | None, hosts: Sequence[str]) -> dict[str, T]:
        answers = {name: self._facts.get_or_none(fact, name) for name in hosts if fact}
        return {name: answer for name, answer in answers.items() if answer is not None}

    def _reason(self, fact: Fact[Any] | None, host: str) -> str | None:
        error = self._error(fact, host)
        return error.reason if error else None

    def _error(self, fact: Fact[Any] | None, host: str) -> NotKnown | None:
        return self._facts.get_error(fact, host) if fact else None


def _role_of_node(node: NodeStatus) -> str:
    """Return a node's role; a Patroni leader whose PostgreSQL is not running is `unknown`."""
    if node.is_primary:
        return "leader"
    return "unknown" if node.role in LEADER_ROLES else "replica"


def _servers_up(servers: Sequence[Server] | None, proxy: str) -> tuple[str, ...] | None:
    """Return the nodes that are up in the HAProxy backend `proxy`, or None if HAProxy did not respond."""
    return None if servers is None else tuple(s.name for s in servers if s.proxy == proxy and s.is_up)


def held_databases(console: PgBouncerStatus) -> list[str]:
    held = (str(row["name"]) for row in console.databases if _sum_columns([row], "paused", "disabled"))
    return list(dict.fromkeys(held))


def _parse_pools(console: PgBouncerStatus) -> tuple[PoolStatus, ...]:
    """Return each pool's totals over all processes, except the admin console's (PgBouncer's manual, SHOW POOLS)."""
    by_pool: dict[tuple[str, str], list[Mapping[str, Any]]] = {}
    for row in console.pools:
        by_pool.setdefault((str(row["database"]), str(row["user"])), []).append(row)
    return tuple(
        PoolStatus(
            database,
            user,
            _sum_columns(rows, "cl_active"),
            _sum_columns(rows, "cl_waiting"),
            _sum_columns(rows, "sv_active", "sv_active_cancel", "sv_being_canceled"),
            _sum_columns(rows, "sv_idle", "sv_used", "sv_tested", "sv_login"),
            max(map(_longest_wait, rows)),
            _sum_columns(rows, "sv_login"),
        )
        for (database, user), rows in by_pool.items()
        if database != "pgbouncer"
    )


def _longest_wait(pool: Mapping[str, Any]) -> float:
    return int(pool.get("maxwait") or 0) + int(pool.get("maxwait_us") or 0) / 1e6


def _sum_columns(rows: Sequence[Mapping[str, Any]], *names: str) -> int:
    return sum(int(row.get(name) or 0) for row in rows for name in names)
