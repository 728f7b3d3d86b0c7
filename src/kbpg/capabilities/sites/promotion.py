"""Promote a site without the other's help."""

from datetime import UTC, datetime, timedelta

from kbpg.capabilities.sites.cluster import SiteCluster, next_epoch
from kbpg.capabilities.sites.replay import Replayed
from kbpg.capabilities.sites.state import SiteReport
from kbpg.cluster.replicas import recovery_state_fact
from kbpg.cluster.single_copy import allow_single_copy, read_streaming_replicas
from kbpg.common.errors import Refused
from kbpg.operations.hooks import Recovery
from kbpg.services.patroni import read_nodes


def require_no_writes(other: SiteCluster, own: SiteCluster) -> None:
    """Raise `Refused` if this site's nodes, or the controller, see a primary at the other site."""
    context = other.runtime.context
    fact = recovery_state_fact(context)
    facts = other.runtime.refresh_facts(dict.fromkeys(context.db_names, (fact,)))
    answers = filter(None, (facts.get_or_none(fact, name) for name in context.db_names))
    if any(not rows[0][0] for rows in answers) or any(each.peer_writable for each in own.reports().values()):
        remedy = ("rejoin",) if own.read_state().fenced else ("switchover", "--to", own.name)
        raise Refused(
            f"site {other.name} accepts writes; nothing was changed",
            hint=f"run {own.command('site', *remedy)}, or power its db hosts off first",
        )


def require_stopped(other: SiteCluster) -> None:
    """Raise `Refused` if a node there could still become a primary. This site does not wait for another version."""
    if running := read_nodes(other.runtime, other.runtime.context.db_names):
        raise Refused(
            f"Patroni is running on {', '.join(running)} at site {other.name}, which could still accept writes",
            hint=f"repair that site with {other.command('diagnose')}, or power its db hosts off",
        )


def will_fence_itself(other: SiteCluster, state: SiteReport) -> bool:
    """Return whether all its nodes are in contact with this site, which then waits for them to stop."""
    names = other.runtime.context.db_names
    return bool(names) and state.peer_responding == len(names)


def describe_loss(other: str, state: SiteReport, replayed: Replayed) -> list[str]:
    if state.fenced:
        return [
            f"this site has the data from before site {other} was promoted: every commit made there is lost"
        ]
    lines = [replayed.describe(), f"every later commit at site {other} is lost"]
    if state.peer_seen is not None and state.peer_lsn:
        seen = datetime.now(UTC) - timedelta(seconds=state.peer_seen)
        ahead = max(0, state.peer_lsn - replayed.lsn)
        lines.append(
            f"it last responded at {seen:%Y-%m-%d %H:%M:%S} UTC, and had {ahead:,} more bytes of WAL then"
        )
    return lines


def find_lone_leader(own: SiteCluster) -> str | None:
    """Return the standby leader, if no replica that could confirm its commits is streaming from it."""
    leader, state = own.read()
    context = own.runtime.context
    if state.fenced or not context.inventory.has_synchronous_standby:  # a fenced site's nodes are stopped
        return None
    streaming = read_streaming_replicas(own.runtime, leader)
    return leader if streaming.keys().isdisjoint(context.topology.promotable) else None


def promote(own: SiteCluster, other: SiteCluster, recovery: Recovery, lone_leader: str | None = None) -> str:
    """Return the new primary. With `lone_leader`, the user has agreed that it commits alone."""
    require_no_writes(other, own)  # the prompt has no time limit
    epoch = next_epoch(*own.reports().values(), own.read_state())
    if recovery.loss:
        require_stopped(other)
        own.record(overrides=epoch)
    recovery.begin()
    if lone_leader:
        allow_single_copy(own.runtime, lone_leader)
    own.make_source(epoch)
    return own.await_writable()
