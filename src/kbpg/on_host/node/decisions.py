"""Whether a node is promoted, yields an election, is fenced or stopped, or is too stale to serve reads.

These functions are pure: they read no clock, file or socket. All durations are in seconds.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto

# --- Promote (docs/adr/0034-first-primary.md, docs/adr/0036-two-sites.md) ---

STARTUP_WAIT = 15.0
"""For how long a node that has just started waits for a host whose Patroni is not listening yet."""


def is_unlisted(address: str, host_lists: Sequence[Sequence[str] | None]) -> bool:
    """Return whether all of these nodes, and at least one, list the db hosts without `address`.

    None stands for a node that publishes no list.
    """
    return bool(host_lists) and all(hosts is not None and address not in hosts for hosts in host_lists)


class EmptyStoreRule(Enum):
    PATRONI_DECIDES = auto()
    WAIT = auto()
    LEAD_UNLESS_PRIMARY_EXISTS = auto()


def empty_store_rule(
    *, is_failover_candidate: bool, may_be_primary: bool, is_paused: bool, is_chosen: bool
) -> EmptyStoreRule:
    """An empty store has no record of which nodes have every commit, so Patroni would promote the first to start."""
    if is_failover_candidate or may_be_primary or is_paused:
        return EmptyStoreRule.PATRONI_DECIDES
    if is_chosen:
        # Patroni would compare LSNs without their timelines, and could wait for a node that has diverged
        return EmptyStoreRule.LEAD_UNLESS_PRIMARY_EXISTS
    return EmptyStoreRule.WAIT


@dataclass(frozen=True)
class TimelineReport:
    """`refused` means that the host is up, but Patroni is not listening."""

    timeline: int = 0
    identifier: str | None = None
    refused: bool = False


def find_later_timeline(own: TimelineReport, others: Mapping[str, TimelineReport]) -> str | None:
    """Return why this node must not be promoted, if another one has a later timeline of the same cluster."""
    for host, other in others.items():
        if other.identifier == own.identifier and other.timeline > own.timeline:
            return f"{host} has timeline {other.timeline}, and this node only {own.timeline}"
    return None


def hosts_to_wait_for(
    others: Mapping[str, TimelineReport], *, has_seen_primary: bool, waited: float
) -> list[str]:
    """Once there has been a primary, a Patroni that is not listening is more likely down than starting."""
    if has_seen_primary or waited >= STARTUP_WAIT:
        return []
    return [host for host, other in others.items() if other.refused]


def is_sync_quorum(names: Sequence[str], *, members: Sequence[str], quorum: int) -> bool:
    """Any `quorum` + 1 members of Patroni's /sync key together have every commit. Patroni ignores their case."""
    present = {name.lower() for name in names}
    return sum(member.lower() in present for member in members) > quorum


def why_not_promote_at_site(
    *, is_fenced: bool, is_paired: bool, peer_was_checked: bool, peer_may_write: bool
) -> str | None:
    if is_fenced:
        return "the other site was promoted"
    if is_paired and not peer_was_checked:
        return "the other site has not been checked yet"
    if is_paired and peer_may_write:
        return "the other site has not stopped accepting writes"
    return None


def has_checkpoint(checkpoint: int, *, own: int, replicas: Sequence[int], synchronous_count: int) -> bool:
    """Return whether a standby site, whose nodes are at these LSNs, has the source's shutdown checkpoint.

    The replicas must have it too: one of them is promoted if the standby leader fails now.
    """
    copies = sum(lsn > checkpoint for lsn in replicas)
    return own > checkpoint and copies >= min(len(replicas), synchronous_count)


# --- Fence (docs/adr/0035-stall-detection.md) ---

STALL_THRESHOLD = 5.0
"""This long without progress counts as a stall."""
FULL_DISK_TIMEOUT = 4.0
"""A query whose temporary files fill the disk fails, and frees the space, sooner than this."""
MAX_FENCINGS = 2
FENCING_WINDOW = 600.0
"""If the third primary stalls too within this time, the cause is not the host."""
FENCING_CAUSES = {
    "full": "its disk is full",
    "disk": "its disk does not complete writes",
    "wal": "PostgreSQL cannot flush WAL",
    "postmaster": "the postmaster does not accept connections",
}


@dataclass(frozen=True)
class Stall:
    cause: str
    seconds: float


def find_stall(durations: Mapping[str, float]) -> Stall | None:
    """`durations` has how long each kind of stall has lasted, causes before their effects."""
    for cause, seconds in durations.items():
        threshold = 0 if cause == "full" else STALL_THRESHOLD
        if seconds > threshold:
            return Stall(cause, seconds)
    return None


def _fencing_timeout(cause: str, stall_timeout: float) -> float:
    return FULL_DISK_TIMEOUT if cause == "full" else stall_timeout


def suspected_causes(durations: Mapping[str, float], stall_timeout: float) -> list[str]:
    """Return the stalls that have lasted long enough to check whether a replica could take over."""
    return [
        cause for cause in FENCING_CAUSES if durations[cause] > _fencing_timeout(cause, stall_timeout) / 4
    ]


def why_failover_is_forbidden(*, is_paused: bool, in_failsafe_mode: bool) -> str | None:
    if is_paused:
        return "Patroni is paused"
    if in_failsafe_mode:
        return "the consensus store is unavailable"
    return None


def why_failover_would_not_help(*, replica_can_take_over: bool, recent_fencings: int) -> str | None:
    if not replica_can_take_over:
        return "no replica can take over"
    if recent_fencings >= MAX_FENCINGS:
        return f"stalls have caused {MAX_FENCINGS} failovers within {FENCING_WINDOW / 60:g} minutes"
    return None


def must_fence(stall: Stall, *, stall_timeout: float, takeover_possible_for: float) -> bool:
    """A replica must be able to take over for half of the timeout: shared storage recovers host by host."""
    timeout = _fencing_timeout(stall.cause, stall_timeout)
    return stall.seconds >= timeout and takeover_possible_for >= timeout / 2


def may_end_fencing(*, has_leader: bool, disk_works: bool, fenced_for: float, ttl: float) -> bool:
    """With a new primary, pg_rewind follows. On a disk that is full or failing, it would destroy the data."""
    return disk_works if has_leader else fenced_for > ttl


def is_site_superseded(*, epoch: int, peer_epoch: int, is_standby: bool, released_for: int | None) -> bool:
    """Return whether the other site was promoted without this one's last commits."""
    if peer_epoch <= epoch:
        return False
    return not is_standby or released_for not in (None, peer_epoch)


# --- Finish a shutdown ---

SMART_SHUTDOWN_TIMEOUT = 5.0
"""For open transactions to finish. No client can log in meanwhile."""


def must_shut_down_fast(*, stopping_for: float, patroni_state: str, is_paused: bool) -> bool:
    """A smart shutdown waits for Patroni's own sessions, while Patroni waits for the postmaster to exit.

    Patroni takes a server that rejects its login for one that is starting. In a pause, a person is in charge.
    """
    is_unexpected = patroni_state in ("running", "starting")
    return is_unexpected and not is_paused and stopping_for > SMART_SHUTDOWN_TIMEOUT


# --- Yield ---

ELECTION_DELAY = 5.0
"""For how long a stalled replica leaves the leader lock to the others."""


def is_impaired(stall: Stall | None) -> bool:
    """A WAL receiver without progress may be the primary's fault."""
    return stall is not None and stall.cause in (*FENCING_CAUSES, "replay")


def yields_election(stall: Stall | None, *, is_replica: bool, unlocked_for: float) -> bool:
    return is_replica and is_impaired(stall) and unlocked_for < ELECTION_DELAY


# --- Stale (docs/adr/0013-read-routing.md) ---


def is_stale(
    limit: float, *, delay: float, postmaster_blocked_for: float, unverified_for: float, primary_exists: bool
) -> bool:
    """`unverified_for` is how long a primary could have been writing without this replica's knowledge."""
    if primary_exists and unverified_for >= limit:
        return True
    return delay >= limit or postmaster_blocked_for >= limit


def is_cut_off(limit: float, *, without_contact_for: float, ttl: float) -> bool:
    """Return whether a replica has heard from neither the store nor the primary, and is no member any more."""
    return without_contact_for > max(limit, ttl)


def is_site_stale(limit: float, *, lag: float | None, primary_exists: bool) -> bool:
    """A standby site that is out of date leaves reads to the source, as long as the proxy can reach that."""
    return primary_exists and (lag is None or lag > limit)
