"""Keep waiting for queries that have missed their deadline, to tell a slow host from a hung one."""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from kbpg.common.wait import Poll
from kbpg.engine.facts import Fact, Facts, FactsByHost, FactStore, NoAnswer, NotChecked, ShellFact, SqlFact
from kbpg.engine.model import CLUSTER
from kbpg.engine.transport.host import Reader
from kbpg.health.query_threads import QueryBatch, result_or_error
from kbpg.health.slowness import (
    ResponseTimeouts,
    Slowness,
    SlownessFact,
    describe_queries,
    expected_script_seconds,
)
from kbpg.services.path_mtu import PathMtuFact, has_narrow_path

POLL_INTERVAL = 0.25
"""Seconds between checks for answers."""


@dataclass
class LateAnswers:
    """Replaces the timeouts in `knowledge` by the late answers of the batch `first`, which began at `started`.

    A query that is still running is left to finish. One that has hit a timeout of its own is repeated once, with a
    longer one. A hung query keeps its timeout.
    """

    readers: Mapping[str, Reader]
    first: QueryBatch
    started: float
    knowledge: FactStore
    timeouts: ResponseTimeouts

    def __post_init__(self) -> None:
        self._second = QueryBatch()
        self._facts = Facts(self.knowledge, CLUSTER)
        self._repeated: set[tuple[str, str]] = set()

    def wait_for(self, overdue: FactsByHost) -> None:
        """Store the answers, and a `SlownessFact` for each slow host."""
        limit = self.timeouts.limit
        pending = self._still_expected(overdue)
        for _ in Poll(self.started + limit - time.monotonic(), POLL_INTERVAL):
            self._store_answers(pending)
            pending = self._still_expected(overdue)
            if self._is_network_at_fault(pending):
                self._give_up(pending, "the network drops full-size packets")
                return
            if not pending:
                break
        self._give_up(pending, f"the slow host did not respond to this within {limit:g} s")
        for name in self.readers:
            self._record_slowness(name, overdue.get(name, ()), pending.get(name, ()))

    def _is_network_at_fault(self, pending: FactsByHost) -> bool:
        """Then a missing answer says nothing about its host. Every probe is awaited, because the remedy needs all."""
        if any(isinstance(fact, PathMtuFact) for facts in pending.values() for fact in facts):
            return False
        return has_narrow_path(self._facts, {name: self.first.queries_of(name) for name in self.readers})

    def _give_up(self, pending: FactsByHost, reason: str) -> None:
        for name, facts in pending.items():
            self.knowledge.put(name, {fact.key: NotChecked(f"not checked: {reason}") for fact in facts})

    def _still_expected(self, overdue: FactsByHost) -> FactsByHost:
        """Return the unanswered queries, except those of hosts that have been silent for too long."""
        expected = {}
        for name, facts in overdue.items():
            silence = time.monotonic() - self._last_answer_time(name)
            unanswered = timed_out_queries(self._facts, name, facts)
            if unanswered and silence < self.timeouts.silence:
                expected[name] = unanswered
        return expected

    def _last_answer_time(self, host: str) -> float:
        return max([self.started, *self.first.answer_times(host), *self._second.answer_times(host)])

    def _store_answers(self, pending: FactsByHost) -> None:
        """Store the answers that have arrived, and repeat the queries that have given up."""
        finished = {
            name: [fact for fact in facts if not self.first.is_running(name, fact)]
            for name, facts in pending.items()
        }
        first = Facts(self.first.current_results(), CLUSTER)
        for name in finished:
            self._repeat_once(name, timed_out_queries(first, name, finished[name]))
        second = Facts(self._second.current_results(), CLUSTER)
        latest = first.merged_with(second)
        for name, facts in pending.items():
            for fact in facts:
                self._store_answer(latest.for_place(name), fact)

    def _repeat_once(self, host: str, facts: Sequence[Fact[object]]) -> None:
        due = [fact for fact in facts if (host, fact.key) not in self._repeated]
        self._repeated |= {(host, fact.key) for fact in due}
        reader = self.readers[host].with_min_timeout(self.timeouts.limit)
        self._second.start_queries({host: reader}, {host: due})

    def _store_answer(self, results: Facts, fact: Fact[object]) -> None:
        host = results.here
        if not results.was_queried(fact, host):  # its condition was ruled out
            self.knowledge.invalidate_keys(host, {fact.key})
        elif not isinstance(result := result_or_error(results, fact), NoAnswer):
            self.knowledge.put(host, {fact.key: result})

    def _record_slowness(
        self, host: str, overdue: Sequence[Fact[object]], unchecked: Sequence[Fact[object]]
    ) -> None:
        answered = [fact for fact in overdue if not self._facts.get_error(fact, host)]
        late = describe_queries(answered)
        seconds = self._last_answer_time(host) - self.started
        if login_seconds := self.readers[host].late_login_seconds:
            late = ("the SSH login", *late)
            seconds += login_seconds
        if late or unchecked:
            # Docker's queries are a script of their own. If only that is late, the others do not explain it
            only_docker = all(isinstance(fact, ShellFact) and fact.asks_docker for fact in answered)
            queries = answered if only_docker else self.first.queries_of(host)
            is_expected = (
                not (login_seconds or unchecked)
                and all(isinstance(fact, ShellFact | SqlFact) for fact in answered)
                and seconds <= expected_script_seconds(queries) + self.timeouts.allowance
            )
            slowness = Slowness(seconds, late, describe_queries(unchecked), is_expected)
            self.knowledge.put(host, {SlownessFact().key: slowness})


def timed_out_queries(results: Facts, host: str, facts: Sequence[Fact[object]]) -> list[Fact[object]]:
    return [fact for fact in facts if isinstance(results.get_error(fact, host), NoAnswer)]
