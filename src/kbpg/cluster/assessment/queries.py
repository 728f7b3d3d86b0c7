"""The facts from which the cluster's health is assessed."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from kbpg.engine.context import Context
from kbpg.engine.facts import CallFact, Fact, FactsByHost, FactTimeout, SqlFact, merge_facts
from kbpg.engine.transport.host import Reader
from kbpg.engine.transport.sql import Login
from kbpg.inventory.types import STREAM_ROLE
from kbpg.services.consensus import consensus_store
from kbpg.services.haproxy import DirectUsageFact, HaproxyFact
from kbpg.services.layout import host_paths
from kbpg.services.machine import DiskFact
from kbpg.services.patroni import ClusterFact, NodeFact
from kbpg.services.pgbouncer import PoolerFact, console_login
from kbpg.services.quorum import MemberFact
from kbpg.services.virtual_ip import AddressesFact
from kbpg.services.volumes import MissingVolumesFact

LOCK_WAIT_SECONDS = 5
"""A longer wait for a lock counts as queueing. Advisory locks, and waits of CONCURRENTLY commands, do not."""
CHECKSUM_FAILURE_DAYS = 30
"""For how long a checksum failure is mentioned. PostgreSQL keeps its count after the repair."""
PORT_CONNECT_TIMEOUT = 1.5
"""Seconds for a proxy port to accept a connection; must be less than the deadline for all queries."""


@dataclass(frozen=True)
class PortFact(CallFact[bool]):
    port: int
    live = True

    def fetch(self, reader: Reader) -> bool:
        """Connect and disconnect. Raises `FactTimeout` if the connection is neither accepted nor refused in time."""
        try:
            reader.open_tcp(self.port, timeout=PORT_CONNECT_TIMEOUT).close()
        except ConnectionRefusedError:
            return False
        except TimeoutError:
            raise FactTimeout(f"no response within {PORT_CONNECT_TIMEOUT:g} s") from None
        return True


@dataclass(frozen=True)
class ReplicationConnection:
    """A row of the primary's `pg_stat_replication`. The lags are replay lags, None if unknown."""

    name: str
    state: str
    sync_state: str
    lag_bytes: int | None
    lag_seconds: float | None


@dataclass(frozen=True)
class PostgresStatus:
    """What a node's PostgreSQL reports. `commits_wait` is whether a commit waits for a standby."""

    read_only: bool
    version: str
    commits_wait: bool
    replay_paused: bool = False
    followers: tuple[ReplicationConnection, ...] = ()
    connections: tuple[int, int] = (0, 0)
    """Those in use, and how many PostgreSQL accepts from roles other than superusers."""
    lock_waiters: int = 0
    blocked_sessions: int = 0
    """Those that wait for a lock of any kind, in a statement that is over a second old."""
    last_checksum_failure: str | None = None


@dataclass(frozen=True)
class PostgresFact(SqlFact[PostgresStatus]):
    login: Login
    live = True
    query = f"""
select recovering, current_setting('server_version'), current_setting('synchronous_standby_names'),
       current_setting('synchronous_commit'), case when recovering then pg_is_wal_replay_paused() end,
       application_name, state, sync_state,
       case when recovering then greatest(pg_last_wal_replay_lsn() - replay_lsn, 0)
            else pg_wal_lsn_diff(pg_current_wal_lsn(), replay_lsn) end::bigint,
       extract(epoch from replay_lag)::float8, clients,
       current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int, waiters,
       blocked,
       (select max(failed)::timestamptz(0)::text
          from (select oid from pg_catalog.pg_database union all select 0) as databases,
               pg_stat_get_db_checksum_last_failure(oid) as failed
         where failed > now() - interval '{CHECKSUM_FAILURE_DAYS} days')
  from pg_is_in_recovery() as recovering
  cross join (
    select count(*) as clients,
           count(*) filter (where wait_event_type = 'Lock' and wait_event not in ('advisory', 'virtualxid')
                              and query_start < now() - interval '{LOCK_WAIT_SECONDS} s') as waiters,
           count(*) filter (where wait_event_type = 'Lock' and query_start < now() - interval '1 s') as blocked
      from pg_catalog.pg_stat_activity where backend_type = 'client backend') as sessions
  left join pg_catalog.pg_stat_replication on usename is distinct from '{STREAM_ROLE}'"""  # noqa: S608 (a constant)

    def parse(self, rows: Sequence[tuple[Any, ...]]) -> PostgresStatus:
        read_only, version, names, commit, paused = rows[0][:5]
        used, most, waiters, blocked, checksum_failure = rows[0][10:]
        # A commit is only guaranteed to be on a standby if it waits for one (PostgreSQL manual, 20.6.2 and 20.5.1)
        waits = bool(names) and commit not in ("off", "local")
        followers = tuple(ReplicationConnection(*row[5:10]) for row in rows if row[5] is not None)
        return PostgresStatus(
            read_only,
            str(version).split()[0],
            waits,
            bool(paused),
            followers,
            (used, most),
            waiters,
            blocked,
            checksum_failure,
        )


@dataclass(frozen=True)
class AssessmentQueries:
    """The facts to assess. What is None is neither queried nor judged; without `haproxy`, no proxy is."""

    node: NodeFact
    member: MemberFact | None = None
    postgres: PostgresFact | None = None
    cluster: ClusterFact | None = None
    haproxy: HaproxyFact | None = None
    pooler: PoolerFact | None = None
    addresses: AddressesFact | None = None
    haproxy_port: PortFact | None = None
    pgbouncer_port: PortFact | None = None
    direct: DirectUsageFact | None = None
    member_disk: DiskFact | None = None
    volumes: MissingVolumesFact | None = None

    @classmethod
    def for_nodes(cls, context: Context) -> AssessmentQueries:
        node = NodeFact(context.inventory.ports.patroni)
        store = consensus_store(context)
        postgres = PostgresFact(context.superuser_login())
        return cls(node, store.status_fact(), postgres, member_disk=store.disk_fact())

    @classmethod
    def for_cluster(cls, context: Context) -> AssessmentQueries:
        """Return all queries except the port tests, which a caller that logs in through those ports does not need."""
        inventory = context.inventory
        paths = host_paths(context)
        return replace(
            cls.for_nodes(context),
            cluster=ClusterFact(inventory.ports.patroni),
            haproxy=HaproxyFact(inventory.ports.stats),
            direct=DirectUsageFact(inventory.ports.stats),
            pooler=PoolerFact(console_login(context)),
            addresses=AddressesFact() if inventory.cluster.virtual_ip else None,
            volumes=MissingVolumesFact((paths.data_mount, paths.base)),
        )

    @property
    def db_host_facts(self) -> tuple[Fact[object], ...]:
        facts = (self.node, self.member, self.postgres, self.cluster, self.member_disk, self.volumes)
        return tuple(fact for fact in facts if fact)

    def by_host(self, context: Context) -> FactsByHost:
        on_proxies = (
            self.haproxy,
            self.direct,
            self.pooler,
            self.addresses,
            self.haproxy_port,
            self.pgbouncer_port,
        )
        return merge_facts(
            dict.fromkeys(context.db_names, self.db_host_facts),
            {name: [fact for fact in on_proxies if fact] for name in context.proxy_names if self.haproxy},
        )
