"""Query all hosts in parallel with a timeout. A query that hangs is abandoned, and its result is unknown."""

import time
from collections.abc import Callable, Mapping, Sequence

from kbpg.common.wait import Poll
from kbpg.engine.facts import Fact, Facts, FactsByHost, FactStore, SqlFact
from kbpg.engine.model import CLUSTER
from kbpg.engine.transport.host import Reader
from kbpg.engine.transport.sql import Login
from kbpg.health.late_answers import LateAnswers, timed_out_queries
from kbpg.health.query_threads import QueryBatch
from kbpg.health.slowness import ResponseTimeouts, find_slow_hosts
from kbpg.services.haproxy import HaproxyFact
from kbpg.services.path_mtu import has_narrow_path
from kbpg.services.patroni import NodeFact
from kbpg.services.pgbouncer import PoolerFact
from kbpg.services.quorum import ConsensusMember, MemberFact
from kbpg.services.virtual_ip import ClientQueryFact

QUERY_TIMEOUT = 5.0
"""Seconds for one round of queries, based on measurements of a healthy five-host cluster on 2 cores (bench/)."""

LOG_READ_TIMEOUT = 1.0
"""Seconds for reading container logs in an interactive command, in addition to the unused query time (ADR 0024).
Measured: 0.2 s."""

ELECTION_TIMEOUT = 2.0
"""Seconds to keep polling members that report different leaders. An election takes at most 1.4 s
(raftMaxTimeout, pysyncobj/config.py); a longer disagreement is reported."""
ELECTION_POLL_INTERVAL = 0.25
"""Seconds between those polls."""

RETRY_DELAY = 2.0
"""Seconds to wait before a retry. On a busy host, kbpg's other queries may have caused the timeout."""
RETRY_TIMEOUT = 10.0
"""Seconds allowed for that retry: twice libpq's connection timeout (`sql.CONNECT_TIMEOUT`). Only PostgreSQL and its
Patroni are queried, so that a slow server is not reported as unresponsive."""
SLOW_HOST_MIN_TIMEOUT = 6.0
"""Seconds for each request of that retry if a host is known to be slow. A peer's probe must not fail for that."""


def query_hosts(
    readers: Mapping[str, Reader],
    queries: FactsByHost,
    *,
    deadline: float = QUERY_TIMEOUT,
    retry_all: bool = True,
    late: ResponseTimeouts | None = None,
    before_waiting: Callable[[Facts], None] = lambda facts: None,
) -> Facts:
    """Run the queries in parallel, and wait up to `deadline` seconds for results.

    Within that time, the members are polled again if an election is in progress. Afterwards, where Patroni
    responded, PostgreSQL and the member are retried, as is a member that is disconnected from a live one. That adds
    up to `RETRY_DELAY` + `RETRY_TIMEOUT` seconds. Only if `retry_all` is PostgreSQL retried, and an HAProxy that is
    about to route to a new primary. With `late`, queries that time out are waited for that long instead.
    `before_waiting` gets the results so far, ahead of any such wait or retry.
    Nothing is awaited or retried on a network that is known to drop full-size packets.
    Hung queries stay in threads that exit when the connections close; their late results are ignored. Errors that do
    not come from a host, such as the `KbpgError` for an unwritable journal, are raised.
    """
    batch = QueryBatch()
    batch.start_queries(readers, queries)
    started = time.monotonic()
    ends = started + deadline
    members = {
        name: fact for name, facts in queries.items() for fact in facts if isinstance(fact, MemberFact)
    }
    elected = _wait_for_election(readers, members, batch, ends, deadline)
    knowledge = batch.collect_results(ends, deadline)
    for name, status in elected.items():
        knowledge.put(name, {members[name].key: status})
    seen = Facts(knowledge, CLUSTER)
    before_waiting(seen)

    overdue: FactsByHost = {}
    if late:
        overdue = _overdue_queries(seen, queries)
        LateAnswers(readers, batch, started, knowledge, late).wait_for(overdue)

    retries = _select_retries(seen, queries, overdue, members, retry_all=retry_all)
    if retries and not has_narrow_path(seen, queries):
        knowledge.update_from(_retry(readers, retries, seen))
    return seen


def _select_retries(
    seen: Facts,
    queries: FactsByHost,
    overdue: FactsByHost,
    members: Mapping[str, MemberFact],
    *,
    retry_all: bool,
) -> FactsByHost:
    """Return the queries to retry, except the `overdue` ones that have timed out again."""
    cut_off = _members_missing_a_live_partner(seen, members)
    retries: dict[str, list[Fact[object]]] = {}
    for name, facts in queries.items():
        given_up = {fact.key for fact in timed_out_queries(seen, name, overdue.get(name, ()))}
        others = [fact for fact in facts if fact.key not in given_up]
        found = [*_queries_to_retry(seen, name, others, sql=retry_all), *cut_off.get(name, ())]
        if retry_all:
            found += [fact for fact in facts if _is_about_to_route(seen, name, fact)]
        if found:
            retries[name] = found
    return retries


def _is_about_to_route(seen: Facts, host: str, fact: Fact[object]) -> bool:
    if not isinstance(fact, HaproxyFact):
        return False
    return any(each.proxy == "primary" and each.is_coming_up for each in seen.get_or_none(fact, host) or ())


def _retry(readers: Mapping[str, Reader], retries: FactsByHost, seen: Facts) -> FactStore:
    """Return the results that replace the earlier ones."""
    time.sleep(RETRY_DELAY)
    if find_slow_hosts(seen, readers):
        readers = {name: each.with_min_timeout(SLOW_HOST_MIN_TIMEOUT) for name, each in readers.items()}
    batch = QueryBatch()
    batch.start_queries(readers, retries)
    newer = batch.collect_results(time.monotonic() + RETRY_TIMEOUT, RETRY_TIMEOUT)
    for name, facts in retries.items():
        # The retry was not meant for Patroni, so keep its earlier response
        nodes = [fact for fact in facts if isinstance(fact, NodeFact)]
        newer.invalidate_keys(name, {f.key for f in nodes if Facts(newer, name).get_error(f, name)})
    return newer


def _overdue_queries(seen: Facts, queries: FactsByHost) -> FactsByHost:
    """Return the queries that timed out. SQL is left out while a pause or a missing primary holds it."""
    overdue = {name: timed_out_queries(seen, name, facts) for name, facts in queries.items()}
    paused = [name for name, facts in queries.items() if _is_pooler_paused(seen, name, facts)]
    for name in queries:
        overdue[name] = [fact for fact in overdue[name] if not _may_be_held(fact, name, paused)]
    nodes = [(name, fact) for name, facts in queries.items() for fact in facts if isinstance(fact, NodeFact)]
    has_primary = any((node := seen.get_or_none(fact, name)) and node.is_primary for name, fact in nodes)
    if has_primary or any(fact in overdue[name] for name, fact in nodes):
        return overdue
    return {
        name: [fact for fact in facts if not isinstance(fact, SqlFact | ClientQueryFact)]
        for name, facts in overdue.items()
    }


def _may_be_held(fact: Fact[object], host: str, paused_proxies: Sequence[str]) -> bool:
    if isinstance(fact, ClientQueryFact):  # any proxy may have the virtual IP address
        return bool(paused_proxies)
    return isinstance(fact, SqlFact) and fact.pooled and host in paused_proxies


def _is_pooler_paused(seen: Facts, host: str, facts: Sequence[Fact[object]]) -> bool:
    consoles = (seen.get_or_none(fact, host) for fact in facts if isinstance(fact, PoolerFact))
    return any(console and console.is_paused for console in consoles)


def _wait_for_election(
    readers: Mapping[str, Reader],
    members: Mapping[str, MemberFact],
    batch: QueryBatch,
    ends: float,
    deadline: float,
) -> Mapping[str, ConsensusMember]:
    """If the members are holding an election, poll until they agree and return their status; otherwise return {}.

    Polling lasts at most `ELECTION_TIMEOUT` seconds while the other queries continue. It goes beyond `ends` only if
    the election was reported by a slow member. A hung member does not use up the others' time, and a member that
    stops responding keeps its previous status.
    """

    def collect_member_status(asked: QueryBatch, until: float) -> dict[str, ConsensusMember]:
        facts = Facts(asked.collect_results(until, deadline, members), CLUSTER)
        return {name: status for name, fact in members.items() if (status := facts.get_or_none(fact, name))}

    found = collect_member_status(batch, ends - min(ELECTION_TIMEOUT, deadline / 2))
    if not _is_electing(found):
        found = collect_member_status(batch, ends)
        if not _is_electing(found):
            return {}
        ends = max(ends, time.monotonic() + ELECTION_TIMEOUT)
    until = min(ends - ELECTION_POLL_INTERVAL, time.monotonic() + ELECTION_TIMEOUT)
    for _ in Poll(until - time.monotonic(), ELECTION_POLL_INTERVAL):
        retry = QueryBatch()
        retry.start_queries(readers, {name: [members[name]] for name in found})
        found |= collect_member_status(retry, ends)
        if not _is_electing(found):
            break
    return found


def _is_electing(members: Mapping[str, ConsensusMember]) -> bool:
    """Return whether the members report different leaders, or have a quorum but no leader."""
    leaders = {status.leader for status in members.values()}
    return len(leaders) > 1 or any(status.has_quorum and not status.has_leader for status in members.values())


def _members_missing_a_live_partner(seen: Facts, members: Mapping[str, MemberFact]) -> FactsByHost:
    """Return the members that are disconnected from one that responded. On busy hosts, reconnecting takes seconds."""
    found = {name: status for name, fact in members.items() if (status := seen.get_or_none(fact, name))}
    live = {status.address for status in found.values()}
    return {
        name: [members[name]]
        for name, status in found.items()
        if members[name].settling is None and live.intersection(status.disconnected_partners)
    }


def _has_failed(seen: Facts, member: MemberFact, host: str) -> bool:
    """On a busy host, a member may be late with the log for a moment."""
    status = seen.get_or_none(member, host)
    return status is None or bool(status.log_failure)


def _queries_to_retry(
    seen: Facts, host: str, facts: Sequence[Fact[object]], *, sql: bool
) -> list[Fact[object]]:
    """Return the queries to retry on a host where Patroni responded, but an SQL session or its member did not.

    These are all queries of that login, and Patroni's status. A lost connection, for example during a restart, fails
    all later queries too, so only each login's last query is checked.
    """
    nodes = [fact for fact in facts if isinstance(fact, NodeFact)]
    if not any((node := seen.get_or_none(fact, host)) and node.is_running for fact in nodes):
        return []
    logins: dict[Login, list[SqlFact[object]]] = {}
    for fact in facts:
        if sql and isinstance(fact, SqlFact) and seen.was_queried(fact, host):
            logins.setdefault(fact.login, []).append(fact)
    lost = [each for asked in logins.values() if seen.get_error(asked[-1], host) for each in asked]
    members = [fact for fact in facts if isinstance(fact, MemberFact) and _has_failed(seen, fact, host)]
    return [*nodes, *lost, *members] if lost or members else []
