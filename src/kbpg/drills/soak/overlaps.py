"""Soak events with overlapping faults. They destroy no data, so no acknowledged commit may be lost.

Random faults seldom promote a node that is behind. So each round lets a replica fall behind while it still counts as
streaming, and then gives it the chance to become the primary.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from math import inf
from random import Random

from psycopg.sql import SQL

from kbpg.common.errors import KbpgError, NotConverged, Refused
from kbpg.common.parallel import awaited_pool
from kbpg.common.wait import Poll
from kbpg.drills import host_faults, stalls
from kbpg.drills.soak import checks, cluster
from kbpg.drills.soak.commands import Incomplete
from kbpg.drills.soak.faults import stop_container
from kbpg.drills.soak.state import Soak
from kbpg.drills.undo import UndoKind, UndoStep
from kbpg.services.layout import PATRONI, PATRONI_STOP_TIMEOUT

MAX_GAP = 8
"""Seconds between two steps whose timing is random."""
COMMITS = 20
"""How many acknowledged commits a round waits for before its next fault."""
COMMIT_TIMEOUT = 15.0
"""Seconds for those. The round then continues, because commits may rightly wait for a replica."""
CHECKPOINT_DELAY = 30
"""Seconds, at most. A replica starts and becomes synchronous within that time."""
PROMOTION_MARGIN = 15.0
"""Seconds on top of `ttl` for which the faults last if no replica is promoted."""

_STANDBYS = SQL("""
select application_name, client_port, ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int
  from pg_stat_replication
 where state = 'streaming' and sync_state in ('quorum', 'sync')
 order by 1
""")
_WAL_POSITION = SQL("select pg_current_wal_flush_lsn()::text")
_BEHIND = SQL("select application_name from pg_stat_replication where flush_lsn < {}::pg_lsn")


# --- The events ---


def switch_over_to_lagging_replica(soak: Soak, random: Random) -> str:
    with _round(soak, random) as current:
        stream = current.choose_stream()
        current.run_while_falling_behind(stream, "switchover", "--to", stream.replica)
    return current.outcome


def restart_with_lagging_replica(soak: Soak, random: Random) -> str:
    """The lagging replica is not restarted, because it would then catch up over a new connection."""
    with _round(soak, random) as current:
        stream = current.choose_stream()
        hosts = current.voters_except(stream.replica)
        current.run_while_falling_behind(stream, "restart", "--host", ",".join(hosts))
    return current.outcome


def fail_over_to_lagging_replica(soak: Soak, random: Random) -> str:
    """The replicas that have the latest commits are stopped, as in a restart, and then the primary loses power."""
    with _round(soak, random) as current:
        stream = current.choose_stream()
        current.drop_packets(stream)
        current.let_clients_commit()
        for name in current.voters_except(stream.primary, stream.replica):
            current.stop_patroni(name)
        current.let_patroni_react()
        current.power_off(stream.primary)
    return current.outcome


def fail_over_to_rejoined_replica(soak: Soak, random: Random) -> str:
    """A replica returns to a primary that is alone, during a slow checkpoint. Then the primary loses power.

    Commits begin to wait for a standby only when the checkpointer has reloaded `synchronous_standby_names`.
    """
    with _round(soak, random) as current:
        primary = soak.drill_cluster.current_primary()
        replicas = current.voters_except(primary)
        for name in replicas:
            current.stop_patroni(name)
        current.let_clients_commit()
        current.delay_checkpoints(primary, CHECKPOINT_DELAY)
        for name in random.sample(replicas, len(replicas) // 2):  # with the primary, a majority
            current.heal(UndoStep(UndoKind.START, name))
        stream = current.choose_stream()
        current.let_patroni_react()
        current.drop_packets(stream)
        current.let_clients_commit()
        current.power_off(stream.primary)
    return current.outcome


# --- One round ---


@dataclass(frozen=True)
class Stream:
    """The replication connection of a synchronous standby. `port` is the replica's."""

    primary: str
    replica: str
    port: int
    timeline: int


@contextmanager
def _round(soak: Soak, random: Random) -> Iterator[Round]:
    """Begin, at times on a primary that has just been promoted. After the faults, heal and check the cluster."""
    began = soak.clients.clock()
    current = Round(soak, random)
    if random.random() < 1 / 3:
        current.crash_primary()
    yield current
    current.finish()
    checks.check_live_rows(soak)
    checks.check_single_primary(soak, began)


class Round:
    """The steps of a round, each of which is reported. `drop_packets` must be one of them."""

    def __init__(self, soak: Soak, random: Random) -> None:
        self._soak = soak
        self._random = random
        self._cluster = soak.drill_cluster
        self._inventory = soak.drill_cluster.context.inventory
        self._report = soak.drill_cluster.report
        self._dropped: Stream
        self._dropped_at = inf
        self.outcome = ""

    def voters_except(self, *names: str) -> list[str]:
        return [name for name in self._cluster.context.topology.voters if name not in names]

    def choose_stream(self) -> Stream:
        """Wait until the primary has a synchronous standby, and return the connection of one."""
        streams = Poll(cluster.RECOVERY_TIMEOUT, cluster.POLL_INTERVAL).until(self._read_streams, KbpgError)
        if not streams:
            raise NotConverged(
                f"timed out after {cluster.RECOVERY_TIMEOUT:g} s waiting for a synchronous standby"
            )
        return streams[int(self._random.random() * len(streams))]  # one draw, however many there are

    def crash_primary(self) -> None:
        primary = self._cluster.current_primary()
        self._report(f"{primary}: killing the postmaster")
        self._cluster.links.call_on_host(primary, host_faults.crash_postmaster)
        self._soak.clients.await_commits()

    def drop_packets(self, stream: Stream, after: float = 0.0) -> None:
        """Both ends still report that the replica streams, and new connections work."""
        time.sleep(after)
        self._report(f"{stream.replica}: dropping the packets of its replication connection")
        block = partial(
            host_faults.block_connection,
            server=str(self._inventory.host(stream.primary).address),
            server_port=self._inventory.ports.postgresql,
            client_port=stream.port,
        )
        self._soak.faults.begin_outage({UndoStep(UndoKind.REJOIN, stream.replica): block})
        self._dropped = stream
        self._dropped_at = self._soak.clients.clock()

    def delay_checkpoints(self, name: str, seconds: int) -> None:
        self._report(f"{name}: stopping the checkpointer for {seconds} s")
        freeze = partial(stalls.freeze_checkpointer, seconds=seconds)
        self._soak.faults.begin_outage({UndoStep(UndoKind.STALL, name): freeze})

    def stop_patroni(self, name: str) -> None:
        self._report(f"{name}: stopping Patroni")
        stop = partial(stop_container, name=PATRONI, seconds=PATRONI_STOP_TIMEOUT)
        self._soak.faults.begin_outage({UndoStep(UndoKind.START, name): stop})

    def power_off(self, name: str) -> None:
        self._report(f"{name}: powering off")
        self._soak.faults.power_off(name)

    def heal(self, step: UndoStep, after: float = 0.0) -> None:
        time.sleep(after)
        self._report(f"undo step: {step.describe(self._cluster.context.capabilities)}")
        self._soak.faults.end(step)

    def let_clients_commit(self) -> None:
        """Any clients will do: some may still wait for a commit that began before the last fault."""
        clients = self._soak.clients
        since = clients.clock()
        Poll(COMMIT_TIMEOUT, cluster.POLL_INTERVAL).until(
            lambda: len(clients.acknowledged_since(since)) >= COMMITS
        )

    def let_patroni_react(self) -> None:
        """Patroni changes the synchronous standbys in PostgreSQL and in the consensus store, one per HA cycle."""
        time.sleep(self._random.uniform(2, 3) * self._inventory.timers.loop_wait)

    def run_while_falling_behind(self, stream: Stream, *words: str) -> None:
        """Run a command during a slow checkpoint. The replica falls behind before it, or after its first checks.

        The delay is short, because the replica counts as streaming only for `wal_sender_timeout`.
        """
        slow = self._random.choice(self.voters_except())
        self.delay_checkpoints(slow, self._random.randint(1, MAX_GAP))
        if self._random.random() < 0.5:
            self.drop_packets(stream)
            self.let_clients_commit()
            self._run(*words)
            return
        with awaited_pool(1) as pool:
            dropping = pool.submit(self.drop_packets, stream, self._random.uniform(0, MAX_GAP))
            self._run(*words)
        dropping.result()

    def finish(self) -> None:
        """Leave time for a promotion, heal the faults in a random order, and wait for the cluster to recover."""
        stream = self._dropped
        missed = self._count_missed_commits()
        self._report(
            f"{missed} commits were acknowledged on {stream.primary} after {stream.replica} fell behind"
        )
        counts = self._soak.lagging_promotions
        counts.tried += missed > 0
        primaries = [self._await_promotion()]
        try:
            self._heal_all()
            cluster.await_healthy(self._cluster)
            primaries.append(self._cluster.current_primary())
        finally:
            counts.moved += missed > 0 and stream.replica in primaries
        self._await_replicas_caught_up()
        self.outcome = f"{missed} commits after {stream.replica} fell behind; {primaries[-1]} is the primary"

    def _read_streams(self) -> list[Stream]:
        primary = self._cluster.current_primary()
        return [Stream(primary, *row) for row in cluster.query(self._cluster, _STANDBYS)]

    def _run(self, *words: str) -> None:
        """The command may refuse or fail, but not crash or hang."""
        self._report(f"running kbpg {' '.join(words)}")
        try:
            self._soak.kbpg(*words)
        except (Refused, Incomplete) as error:
            reasons = [line for line in error.detail if line.startswith("error: ")]
            self._report("; ".join([error.message, *reasons]))

    def _count_missed_commits(self) -> int:
        commits = self._soak.clients.acknowledged_since(self._dropped_at)
        return sum(each.timeline == self._dropped.timeline for each in commits)

    def _await_promotion(self) -> str | None:
        """Return the new primary, if there is one in time. A switchover may take effect after its command failed."""

        def new_primary() -> str | None:
            primary = self._cluster.current_primary()
            return None if primary == self._dropped.primary else primary

        seconds = self._inventory.timers.ttl + PROMOTION_MARGIN
        return Poll(seconds, cluster.POLL_INTERVAL).until(new_primary, KbpgError)

    def _heal_all(self) -> None:
        steps = self._soak.faults.undo_steps
        self._random.shuffle(steps)
        for step in steps:
            self.heal(step, after=self._random.uniform(0, MAX_GAP))

    def _await_replicas_caught_up(self) -> None:
        """TCP retransmits late after a long silence. In the next round, such a replica would confirm no commit."""
        ((position,),) = cluster.query(self._cluster, _WAL_POSITION)
        for _ in Poll(cluster.RECOVERY_TIMEOUT, cluster.POLL_INTERVAL):
            rows = cluster.query(self._cluster, _BEHIND.format(position))
            if not (behind := [name for (name,) in rows if name in self.voters_except()]):
                return
        raise NotConverged(f"{', '.join(behind)} did not catch up within {cluster.RECOVERY_TIMEOUT:g} s")
