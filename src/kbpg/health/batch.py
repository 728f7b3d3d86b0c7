"""Query all hosts in parallel with a timeout. A query that hangs is abandoned, and its result is unknown."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext

from kbpg.engine.facts import Fact, Facts, FactsByHost, FactStore, FactTimeout, NotKnown, ShellFact, SqlFact
from kbpg.engine.gather import gather
from kbpg.engine.model import CLUSTER, CONTROLLER
from kbpg.hosts.host import Reader
from kbpg.hosts.sql import Login
from kbpg.services.haproxy import HaproxyFact
from kbpg.services.patroni import NodeFact
from kbpg.services.quorum import ConsensusMember, MemberFact
from kbpg.wait import Poll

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

MAX_DATABASE_LOGINS = 8
"""Additional databases that are read at a time. All at once could make the host's other queries time out."""


class QueryBatch:
    """Queries in progress."""

    def __init__(self) -> None:
        self._jobs: list[_QueryThread] = []
        self._logins = threading.Semaphore(MAX_DATABASE_LOGINS)

    def start_queries(self, readers: Mapping[str, Reader], wanted: FactsByHost) -> None:
        """Start the queries, without waiting for results."""
        for name, facts in wanted.items():
            groups = _group_queries(name, facts)
            for group in sorted(groups, key=lambda group: bool(_deciding_keys(group))):
                keys = _deciding_keys(group)
                deciding = [job for job in self._jobs if job.host == name and keys & job.fact_keys]
                job = _QueryThread(
                    readers, name, group, deciding, self._logins if deciding else nullcontext()
                )
                job.start()
                self._jobs.append(job)

    def collect_results(
        self, ends: float, deadline: float, only: Mapping[str, Fact[object]] | None = None
    ) -> FactStore:
        """Wait for results until `ends` (`time.monotonic`); mark the rest as timed out after `deadline` seconds.

        If `only` is given (one query per host), wait for those queries alone. Raises like `query_hosts`.
        """
        knowledge = FactStore()
        for job in self._jobs:
            if only is None or (job.host in only and only[job.host].key in job.fact_keys):
                job.join(max(0.0, ends - time.monotonic()))
                knowledge.put(job.host, job.get_results(deadline))
        return knowledge


def query_hosts(
    readers: Mapping[str, Reader],
    wanted: FactsByHost,
    *,
    deadline: float = QUERY_TIMEOUT,
    patient: bool = True,
) -> Facts:
    """Run the queries in parallel, and wait up to `deadline` seconds for results.

    Within that time, the members are polled again if an election is in progress. Afterwards, where Patroni
    responded, PostgreSQL and the member are retried, as is a member that is disconnected from a live one. That adds
    up to `RETRY_DELAY` + `RETRY_TIMEOUT` seconds. Only if `patient` is PostgreSQL retried, and an HAProxy that is
    about to route to a new primary.
    Hung queries stay in threads that exit when the connections close; their late results are ignored. Errors that do
    not come from a host, such as the `KbpgError` for an unwritable journal, are raised.
    """
    going = QueryBatch()
    going.start_queries(readers, wanted)
    ends = time.monotonic() + deadline
    members = {name: fact for name, facts in wanted.items() for fact in facts if isinstance(fact, MemberFact)}
    elected = _wait_for_election(readers, members, going, ends, deadline)
    knowledge = going.collect_results(ends, deadline)
    for name, status in elected.items():
        knowledge.put(name, {members[name].key: status})
    seen = Facts(knowledge, CLUSTER)
    cut_off = _members_missing_a_live_partner(seen, members)
    retries = {
        name: found
        for name, facts in wanted.items()
        if (found := [*_queries_to_retry(seen, name, facts, sql=patient), *cut_off.get(name, ())])
    }
    for name, facts in wanted.items() if patient else ():
        for fact in facts:
            if isinstance(fact, HaproxyFact) and any(
                each.proxy == "primary" and each.is_coming_up for each in seen.get_or_none(fact, name) or ()
            ):
                retries.setdefault(name, []).append(fact)
    if retries:
        time.sleep(RETRY_DELAY)
        again = QueryBatch()
        again.start_queries(readers, retries)
        newer = again.collect_results(time.monotonic() + RETRY_TIMEOUT, RETRY_TIMEOUT)
        for name, facts in retries.items():
            # The retry was not meant for Patroni, so keep its earlier response
            nodes = [fact for fact in facts if isinstance(fact, NodeFact)]
            newer.invalidate_keys(
                name, {f.key for f in nodes if not _has_result(Facts(newer, name), f, name)}
            )
        knowledge.update_from(newer)
    return seen


def _wait_for_election(
    readers: Mapping[str, Reader],
    members: Mapping[str, MemberFact],
    going: QueryBatch,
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

    found = collect_member_status(going, ends - min(ELECTION_TIMEOUT, deadline / 2))
    if not _is_electing(found):
        found = collect_member_status(going, ends)
        if not _is_electing(found):
            return {}
        ends = max(ends, time.monotonic() + ELECTION_TIMEOUT)
    until = min(ends - ELECTION_POLL_INTERVAL, time.monotonic() + ELECTION_TIMEOUT)
    for _ in Poll(until - time.monotonic(), ELECTION_POLL_INTERVAL):
        again = QueryBatch()
        again.start_queries(readers, {name: [members[name]] for name in found})
        found |= collect_member_status(again, ends)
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
    lost = [each for asked in logins.values() if not _has_result(seen, asked[-1], host) for each in asked]
    members = [fact for fact in facts if isinstance(fact, MemberFact) and not _has_result(seen, fact, host)]
    return [*nodes, *lost, *members] if lost or members else []


def _has_result(seen: Facts, fact: Fact[object], host: str) -> bool:
    return not isinstance(_result_or_error(seen.for_place(host), fact), NotKnown)


class _QueryThread(threading.Thread):
    """A thread that runs a group of queries on one host. Its results are private until it finishes.

    It waits for the `deciding` threads, whose results may make its queries unnecessary, and then for `slot`.
    """

    def __init__(
        self,
        readers: Mapping[str, Reader],
        host: str,
        facts: Sequence[Fact[object]],
        deciding: Sequence[_QueryThread],
        slot: AbstractContextManager[object],
    ) -> None:
        super().__init__(daemon=True)
        self.host, self._slot = host, slot
        self._readers = {name: reader for name, reader in readers.items() if name == host}
        self._facts, self._knowledge, self._done = facts, FactStore(), False
        self.fact_keys, self._deciding = {fact.key for fact in facts}, deciding
        self._error: BaseException | None = None

    def run(self) -> None:
        try:
            for other in self._deciding:
                other.join(QUERY_TIMEOUT)
                self._knowledge.put(self.host, other.get_results(QUERY_TIMEOUT))
            with self._slot:
                gather(self._readers, self._knowledge, {self.host: self._facts})
            self._done = True
        except BaseException as error:  # noqa: BLE001 - re-raised when the results are collected
            self._error = error

    def get_results(self, deadline: float) -> dict[str, object]:
        """Return the results, or `FactTimeout` for each if the job is unfinished. Re-raises the job's exception."""
        if self._error:
            raise self._error
        if not self._done:
            return {fact.key: FactTimeout(f"no response within {deadline:g} s") for fact in self._facts}
        seen = Facts(self._knowledge, self.host)
        return {
            fact.key: _result_or_error(seen, fact)
            for fact in self._facts
            if seen.was_queried(fact, self.host)
        }


def _result_or_error(seen: Facts, fact: Fact[object]) -> object:
    try:
        return seen.get(fact)
    except NotKnown as reason:
        return reason


def _deciding_keys(facts: Iterable[Fact[object]]) -> set[str]:
    return {fact.only_if.fact.key for fact in facts if isinstance(fact, SqlFact) and fact.only_if}


def _group_queries(name: str, facts: Iterable[Fact[object]]) -> list[list[Fact[object]]]:
    """Group a host's queries by what can hang together: Docker, other shell commands, each login, the rest singly."""
    groups: dict[object, list[Fact[object]]] = {}
    for fact in facts:
        kind: object = fact.key
        if name == CONTROLLER:
            kind = CONTROLLER
        elif isinstance(fact, ShellFact):
            # A hung Docker must not block the other shell queries
            kind = "docker" if fact.asks_docker else "shell"
        elif isinstance(fact, SqlFact):
            kind = (fact.login, fact.pooled)
        groups.setdefault(kind, []).append(fact)
    return list(groups.values())
