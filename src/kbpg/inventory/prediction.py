"""Predict the write outage (RTO) and data loss (RPO) of a fault from the configured timers alone.

The RTO is the gap between two acknowledged writes of one client that connects through PgBouncer and HAProxy. Each
prediction has a typical value and a range, from the best to the worst timing of the fault, and is a sum of phases:

detection
    - An unresponsive primary: its leader lock expires `ttl` after the last renewal, which happens every `loop_wait`,
      so between `ttl - loop_wait` and `ttl` after the fault (patroni/dcs/raft.py, `KVStoreTTL.__expire_keys`, every
      Raft tick of 50 ms; the deletion wakes the other nodes, `Raft._on_delete`).
    - A PostgreSQL crash: the watchdog wakes the primary's Patroni, which would otherwise notice in its next loop,
      within `loop_wait`. With `primary_start_timeout: 0` it releases the lock at once; otherwise it first tries to
      restart PostgreSQL for that long (patroni/ha.py, `Ha.recover`).
    - A Patroni crash: PostgreSQL stops with its container. Docker restarts Patroni, which finds that it holds the
      lock while PostgreSQL is down, and proceeds in the same way.
    - A hung Patroni on the primary: clients write until the watchdog kills it (ADR 0016), which is a Patroni crash.
    - A switchover: kbpg wakes the primary's Patroni, which stops PostgreSQL after a checkpoint. It waits one more
      second for the replicas if it sees the shutdown still in progress (patroni/ha.py, `Ha.demote`; ADR 0023).
    - A lost replica: with quorum commit, the other replicas acknowledge. Patroni before 4.0 names the synchronous
      standby, and picks another only when the lost member's key expires, `ttl` after it was last written.
    - A lost proxy: predicted only for clients with `kbpg uri --fast-detection`, as in the fault drills.
election
    The replicas query every member's WAL position, with a connection timeout of 2 s, or 1.2 s if patched
    (patroni/ha.py, `Ha.fetch_node_status`; ADR 0025).
promotion
    PostgreSQL exits recovery: `PROMOTION_SECONDS`.
routing
    HAProxy marks a server up after `check_rise` successful checks: up to one `check_interval` until the first, then
    `check_fast_interval` between the others (HAProxy's manual, "inter", "fastinter"). It marks the old primary down
    after `check_fall` failed checks, in the worst case counted from the same time. PgBouncer retries a failed login
    after `server_login_retry`.

tests/unit/inventory/test_prediction.py checks that measured gaps lie within the ranges.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from kbpg.inventory.client_timeouts import FAST_DETECTION_SECONDS
from kbpg.inventory.document import is_patroni_4_or_newer
from kbpg.inventory.model import Inventory
from kbpg.inventory.patches import CONNECT_TIMEOUT, POLL_INTERVAL, needed_patches

ELECTION_SECONDS = (0.1, 0.5)
"""Seconds until a replica acquires the lock if all other members respond: two Raft and REST round trips."""
MEMBER_CONNECT_TIMEOUT = 2.0
PATCHED_CONNECT_TIMEOUT = 1.2
"""Seconds a replica waits to connect to an unreachable member, without and with connect-timeout.patch."""
UNPATCHED_STOP_SECONDS = 1.0
"""Seconds after which Patroni notices a finished shutdown without poll-interval.patch."""
PROMOTION_SECONDS = (0.2, 1.0)
"""Seconds `pg_promote` takes; measured on the 2-core test machine."""
CRASH_DETECTION_SECONDS = 0.1
"""Seconds until the watchdog detects a PostgreSQL crash: `POLL_INTERVAL` in on_host/node/watchdog.py."""
SHUTDOWN_SECONDS = (0.1, 3.0)
"""Seconds for a clean shutdown after a checkpoint; the worst case includes a one-second sleep in Patroni."""
LOGIN_RETRY = 0.6
"""Seconds: `server_login_retry` in templates/pgbouncer/pgbouncer.ini.j2, plus PgBouncer's 1/3 s timer tick."""

RESTART_SECONDS = (1.0, 5.0)
"""Seconds until Patroni is back after its container exited; measured on the 2-core test machine."""
RECONNECT_SECONDS = (0.1, 0.6)
"""Seconds for a client to connect to the other PgBouncer, after a short pause."""

Range = tuple[float, float]


class Fault(StrEnum):
    """The faults for which a recovery time is predicted."""

    CRASH = "postgresql-crash"
    POWER = "leader-power-cut"
    NETWORK = "leader-network-cut"
    SWITCHOVER = "switchover"
    PATRONI = "patroni-crash"
    FROZEN = "patroni-frozen"
    STALL = "primary-stall"
    REPLICA = "replica-loss"
    PROXY = "proxy-power-cut"
    POOLER = "pgbouncer-crash"


FAULT_TITLES: Mapping[Fault, str] = {
    Fault.CRASH: "PostgreSQL crashes on the primary",
    Fault.POWER: "the primary's host loses power",
    Fault.NETWORK: "the primary's host is cut off from the network",
    Fault.SWITCHOVER: "planned switchover",
    Fault.PATRONI: "Patroni crashes on the primary",
    Fault.FROZEN: "Patroni hangs on the primary",
    Fault.STALL: "PostgreSQL hangs on the primary",
    Fault.REPLICA: "a replica is lost",
    Fault.PROXY: "a proxy loses power",
    Fault.POOLER: "PgBouncer crashes on a proxy",
}


PRIMARY_FAULTS = (Fault.CRASH, Fault.POWER, Fault.NETWORK, Fault.SWITCHOVER)
"""The faults that `kbpg status` and the report predict; each interrupts writes to the whole cluster."""


@dataclass(frozen=True)
class RecoveryPhase:
    """One phase of a recovery: its description, and its best-case and worst-case duration in seconds.

    `mostly` is the typical duration; None means the middle of the range.
    """

    what: str
    seconds: Range
    mostly: float | None = None

    @property
    def typical_seconds(self) -> float:
        return sum(self.seconds) / 2 if self.mostly is None else self.mostly


@dataclass(frozen=True)
class RecoveryPrediction:
    """The predicted write outage after a fault, as a sum of phases."""

    fault: Fault
    parts: tuple[RecoveryPhase, ...]

    @property
    def title(self) -> str:
        return FAULT_TITLES[self.fault]

    @property
    def best_case_seconds(self) -> float:
        return round(sum(part.seconds[0] for part in self.parts), 2)

    @property
    def worst_case_seconds(self) -> float:
        return round(sum(part.seconds[1] for part in self.parts), 2)

    @property
    def typical_seconds(self) -> float:
        return round(sum(part.typical_seconds for part in self.parts), 2)

    @property
    def summary(self) -> str:
        """The typical duration and the range: `12.0 s (10–14)`."""
        return format_prediction(self.typical_seconds, self.best_case_seconds, self.worst_case_seconds)

    @property
    def formula(self) -> str:
        return " + ".join(f"{part.what} {_format_seconds_range(part.seconds)}" for part in self.parts)

    def to_json(self, measured: float | None = None) -> dict[str, Any]:
        """Return the JSON form; `measured` is the outage in seconds that a drill measured, if any."""
        return {
            "fault": self.fault.value,
            "title": self.title,
            "usual_seconds": self.typical_seconds,
            "low_seconds": self.best_case_seconds,
            "high_seconds": self.worst_case_seconds,
            "formula": self.formula,
            "measured_seconds": measured,
        }


@dataclass(frozen=True)
class DataLoss:
    """The acknowledged commits that a failover can lose: at most `bytes` of WAL, or None if unbounded."""

    bytes: int | None
    text: str


def predict_recovery_times(inventory: Inventory) -> tuple[RecoveryPrediction, ...]:
    return tuple(predict_recovery_time(inventory, fault) for fault in PRIMARY_FAULTS)


def predict_recovery_time(inventory: Inventory, fault: Fault) -> RecoveryPrediction:
    return RecoveryPrediction(fault, _phases_by_fault(inventory)[fault])


def _phases_by_fault(inventory: Inventory) -> Mapping[Fault, tuple[RecoveryPhase, ...]]:
    timers = inventory.timers
    ttl, loop_wait = float(timers.ttl), float(timers.loop_wait)
    latest = ttl + inventory.store_profile.lock_extension
    lock = RecoveryPhase("leader lock expiry", (ttl - loop_wait, latest), ttl - loop_wait / 2)
    patches = needed_patches(inventory)
    connect = PATCHED_CONNECT_TIMEOUT if CONNECT_TIMEOUT in patches else MEMBER_CONNECT_TIMEOUT
    slow = RecoveryPhase(
        "election with one member unreachable",
        (ELECTION_SECONDS[0] + connect, ELECTION_SECONDS[1] + connect),
    )
    stall = RecoveryPhase("next probe and stall_timeout", (timers.stall_timeout, timers.stall_timeout + 6.0))
    quick = RecoveryPhase("election", ELECTION_SECONDS)
    promotion = RecoveryPhase("promotion", PROMOTION_SECONDS)
    routing = RecoveryPhase("HAProxy and PgBouncer", _routing_delay(inventory))
    detection = RecoveryPhase("detection by Patroni", (0.0, loop_wait), CRASH_DETECTION_SECONDS)
    restart = float(timers.primary_start_timeout)
    # The primary first tries to restart; if that succeeds, there is no election
    retry = (RecoveryPhase("restart attempt on the same host", (0.0, restart)),) if restart else ()
    usual_stop = SHUTDOWN_SECONDS[0] if POLL_INTERVAL in patches else UNPATCHED_STOP_SECONDS
    stop = RecoveryPhase("checkpoint and clean shutdown", SHUTDOWN_SECONDS, usual_stop)
    turn = RecoveryPhase("the candidate's next HA loop", (0.0, loop_wait), 0.0)
    keepalive = RecoveryPhase(
        "detection by a client with --fast-detection", (0.0, FAST_DETECTION_SECONDS + 0.3)
    )
    other = RecoveryPhase("reconnection to the other proxy", RECONNECT_SECONDS)
    container = RecoveryPhase("container and Patroni restart", RESTART_SECONDS)
    patroni_crash = (container, *retry, quick, promotion, routing)
    return {
        Fault.CRASH: (detection, *retry, quick, promotion, routing),
        Fault.POWER: (lock, slow, promotion, routing),
        Fault.NETWORK: (lock, slow, promotion, routing),
        Fault.SWITCHOVER: (detection, stop, turn, quick, promotion, routing),
        Fault.PATRONI: patroni_crash,
        Fault.FROZEN: patroni_crash,
        Fault.STALL: (stall, quick, promotion, routing),
        Fault.REPLICA: (_replica_loss_phase(inventory),),
        Fault.PROXY: (keepalive, other),
        Fault.POOLER: (RecoveryPhase("connection reset", (0.0, 0.1)), other),
    }


def _replica_loss_phase(inventory: Inventory) -> RecoveryPhase:
    timers = inventory.timers
    if inventory.cluster.synchronous != "off" and not is_patroni_4_or_newer(inventory.versions.patroni):
        until = float(timers.ttl + timers.loop_wait)
        return RecoveryPhase("commits wait until Patroni picks another synchronous standby", (0.0, until))
    return RecoveryPhase("commits continue with the other replica", (0.0, 1.5))


def predict_data_loss(inventory: Inventory, synchronous: int | None = None) -> DataLoss:
    """Predict the data loss of a failover; `synchronous` is the number of replicas that commits currently wait for.

    With synchronous commit, only a replica that has every acknowledged commit is promoted (Patroni's manual,
    replication modes), so none is lost, whatever the lag. A primary whose commits wait for no replica has them
    alone. With asynchronous replication, a replica may be promoted that is up to
    `maximum_lag_on_failover` behind the last position that the primary published (`Ha.is_lagging`, patroni/ha.py).
    The primary publishes it when it renews its lock; one that can no longer renew may write until the lock expires.
    """
    mode = inventory.cluster.synchronous
    timers = inventory.timers
    if mode == "off":
        limit = timers.maximum_lag_on_failover
        return DataLoss(
            None,
            f"up to {limit} bytes of WAL plus {timers.ttl} s of writes (asynchronous replication)",
        )
    if synchronous == 0:
        return DataLoss(
            None, "possibly acknowledged commits, because the primary currently has no synchronous standby"
        )
    if mode == "strict" and inventory.has_failover:
        return DataLoss(0, "no acknowledged commits; with no replica left, writes stop")
    return DataLoss(0, "no acknowledged commits, as long as one replica is streaming")


def _routing_delay(inventory: Inventory) -> Range:
    """Return the seconds until clients reach the new primary: HAProxy's checks, then PgBouncer's next login."""
    haproxy = inventory.haproxy
    fast_interval = haproxy.check_fast_interval / 1000
    most = (max(haproxy.check_rise, haproxy.check_fall) - 1) * fast_interval
    return (haproxy.check_rise - 1) * fast_interval, haproxy.check_interval / 1000 + most + LOGIN_RETRY


def format_prediction(usual: float, low: float, high: float) -> str:
    """Format a prediction as `12.0 s (10–14)`, with the range in whole seconds."""
    return f"{usual:.1f} s ({int(low)}–{math.ceil(high)})"


def _format_seconds_range(seconds: Range) -> str:
    low, high = (f"{value:g}" for value in (round(seconds[0], 2), round(seconds[1], 2)))
    return f"{low} s" if low == high else f"{low}–{high} s"
