"""Promote a site without the other's help."""

from __future__ import annotations

import time
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from kbpg.cluster.replicas import recovery_state_fact
from kbpg.errors import Refused
from kbpg.services.sql_facts import RowsFact
from kbpg.sites.operations.cluster import SiteCluster, next_epoch
from kbpg.sites.services.state import SiteReport
from kbpg.wal import format_lsn

QUIET_SECONDS, REPLAY_TIMEOUT = 3.0, 3600.0
"""Replay has ended once its position stands still for this long."""
FALLBACK_TIMEOUT = 30.0
"""Seconds for the standby to give up its stream and turn to the archive."""
_REPLAY_QUERY = """
select (pg_last_wal_replay_lsn() - '0/0')::bigint, pg_last_xact_replay_timestamp(),
       current_setting('restore_command') <> ''
       and not exists (select from pg_stat_wal_receiver where status = 'streaming')
"""


@dataclass(frozen=True)
class Replayed:
    """`last_commit` is unknown if PostgreSQL has replayed none since it started."""

    lsn: int = 0
    last_commit: datetime | None = None
    reads_archive: bool = False

    def describe(self) -> str:
        when = (
            f"{self.last_commit.astimezone(UTC):%Y-%m-%d %H:%M:%S.%f} UTC" if self.last_commit else "unknown"
        )
        return f"last replayed commit: {when}; WAL up to {format_lsn(self.lsn)}"


def require_no_writes(other: SiteCluster, own: SiteCluster) -> None:
    """Raise `Refused` if this site's nodes, or the controller, see a primary at the other site."""
    context = other.site.context
    fact = recovery_state_fact(context)
    facts = other.site.refresh_facts(dict.fromkeys(context.db_names, (fact,)))
    answers = filter(None, (facts.get_or_none(fact, name) for name in context.db_names))
    if any(not rows[0][0] for rows in answers) or any(each.peer_writable for each in own.reports().values()):
        remedy = ("rejoin",) if own.read_state().fenced else ("switchover", "--to", own.name)
        raise Refused(
            f"site {other.name} accepts writes; nothing was changed",
            hint=f"run {own.command('site', *remedy)}, or power its db hosts off first",
        )


def will_fence_itself(other: SiteCluster, state: SiteReport) -> bool:
    """Return whether all its nodes are in contact with this site, which then waits for them to stop."""
    return state.peer_responding == len(other.site.context.db_names)


def read_replayed(own: SiteCluster, host: str) -> Replayed:
    fact = RowsFact(own.site.context.superuser_login(), "last replayed commit", _REPLAY_QUERY, live=True)
    rows = own.site.read(fact, host)
    return Replayed(*rows[0]) if rows and rows[0][0] else Replayed()


def await_end_of_replay(own: SiteCluster) -> Replayed:
    """Wait until the standby leader has replayed what it has received, and what the archive has."""
    leader, _ = own.await_leader("have a standby leader", lambda report: report.lsn)
    if own.site.context.inventory.backup:
        own.site.say("reading the remaining WAL from the archive")
        own.site.poll(FALLBACK_TIMEOUT, each=[leader]).until(lambda: read_replayed(own, leader).reads_archive)
    last, changed = Replayed(), time.monotonic()
    for _ in own.site.poll(REPLAY_TIMEOUT, each=[leader]):
        if (found := read_replayed(own, leader)).lsn != last.lsn:
            last, changed = found, time.monotonic()
        elif time.monotonic() - changed > QUIET_SECONDS:
            break
    if not last.lsn:
        raise Refused(f"could not read the replay position of {leader}", hint=own.command("diagnose"))
    return last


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


def promote(own: SiteCluster, other: SiteCluster) -> str:
    """Return the new primary."""
    require_no_writes(other, own)  # the prompt has no time limit
    own.make_source(next_epoch(*own.reports().values(), own.read_state()))
    return own.await_writable()
