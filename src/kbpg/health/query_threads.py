"""Run each group of queries in a thread of its own, so that one that hangs can be abandoned."""

import threading
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext

from kbpg.common.parallel import join_tasks, run_in_background
from kbpg.engine.facts import (
    Fact,
    Facts,
    FactsByHost,
    FactStore,
    FactTimeout,
    NoAnswer,
    NotKnown,
    ShellFact,
    SqlFact,
)
from kbpg.engine.gather import gather
from kbpg.engine.model import CONTROLLER
from kbpg.engine.transport.host import Reader

DECISION_TIMEOUT = 5.0
"""Seconds that a conditional query waits for the one that decides whether it is needed."""

MAX_DATABASE_LOGINS = 8
"""Additional databases that are read at a time. All at once could make the host's other queries time out."""


class QueryBatch:
    def __init__(self) -> None:
        self._jobs: list[_QueryJob] = []
        self._logins = threading.Semaphore(MAX_DATABASE_LOGINS)

    def start_queries(self, readers: Mapping[str, Reader], queries: FactsByHost) -> None:
        """Start the queries, without waiting for results."""
        for name, facts in queries.items():
            groups = _group_queries(name, facts)
            for group in sorted(groups, key=lambda group: bool(_deciding_keys(group))):
                keys = _deciding_keys(group)
                deciding = [job for job in self._jobs if job.host == name and keys & job.fact_keys]
                job = _QueryJob(readers, name, group, deciding, self._logins if keys else nullcontext())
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
                join_tasks([job.task], ends - time.monotonic())
                knowledge.put(job.host, job.get_results(deadline))
        return knowledge

    def collect_hosts(self, hosts: Collection[str], deadline: float) -> FactStore:
        """Wait up to `deadline` seconds for the results of only these hosts."""
        jobs = [job for job in self._jobs if job.host in hosts]
        join_tasks([job.task for job in jobs], deadline)
        knowledge = FactStore()
        for job in jobs:
            knowledge.put(job.host, job.get_results(deadline))
        return knowledge

    def current_results(self) -> FactStore:
        """Return the results without waiting; unfinished queries count as timed out."""
        return self.collect_results(time.monotonic(), 0.0)

    def queries_of(self, host: str) -> list[Fact[object]]:
        return [fact for job in self._jobs if job.host == host for fact in job.facts]

    def is_running(self, host: str, fact: Fact[object]) -> bool:
        return any(
            job.host == host and fact.key in job.fact_keys and not job.task.done() for job in self._jobs
        )

    def answer_times(self, host: str) -> list[float]:
        """Return when each group last answered (`time.monotonic`). A script answers one query after the other."""
        return [job.answered_at for job in self._jobs if job.host == host and job.answered_at is not None]


class _QueryJob:
    """A group of queries that runs on one host. Its results are private until it finishes.

    It waits for the `deciding` jobs, whose results may make its queries unnecessary, and then for `slot`.
    """

    def __init__(
        self,
        readers: Mapping[str, Reader],
        host: str,
        facts: Sequence[Fact[object]],
        deciding: Sequence[_QueryJob],
        slot: AbstractContextManager[object],
    ) -> None:
        self.host = host
        self.facts = facts
        self.fact_keys = {fact.key for fact in facts}
        self.answered_at: float | None = None
        self._readers = {
            name: reader.with_output_listener(self._record_answer)
            for name, reader in readers.items()
            if name == host
        }
        self.task = run_in_background(self._query, deciding, slot)

    def _query(self, deciding: Sequence[_QueryJob], slot: AbstractContextManager[object]) -> Facts:
        knowledge = FactStore()
        for other in deciding:
            join_tasks([other.task], DECISION_TIMEOUT)
            knowledge.put(self.host, other.get_results(DECISION_TIMEOUT))
        with slot:
            gather(self._readers, knowledge, {self.host: self.facts})
        results = Facts(knowledge, self.host)
        if not all(isinstance(results.get_error(fact, self.host), NoAnswer) for fact in self.facts):
            self._record_answer()
        return results

    def _record_answer(self) -> None:
        self.answered_at = time.monotonic()

    def get_results(self, deadline: float) -> dict[str, object]:
        """Return the results, or `FactTimeout` for each if the job is unfinished. Re-raises the job's exception."""
        if not self.task.done():
            return {fact.key: FactTimeout(f"no response within {deadline:g} s") for fact in self.facts}
        seen = self.task.result()
        return {
            fact.key: result_or_error(seen, fact) for fact in self.facts if seen.was_queried(fact, self.host)
        }


def result_or_error(seen: Facts, fact: Fact[object]) -> object:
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
