"""Small writers that commit throughout the drill, and whose acknowledged rows are verified."""

from collections.abc import Callable
from math import inf

from kbpg.common.errors import NotConverged
from kbpg.drills.workload import AccessPath, Attempt, AttemptOutcome, ClientMix, Connect, Workload
from kbpg.drills.workloads.outcomes import Outcome, Tally
from kbpg.drills.workloads.routes import Route, Routes
from kbpg.engine.context import Context
from kbpg.services.connection_strings import UriKind

PAUSE = 0.1
"""Seconds between two commits of one writer."""
WRITERS_PER_ROUTE = 2
COMMIT_TIMEOUT = 60.0
_KINDS = {AccessPath.POOLED: UriKind.POOLED, AccessPath.DIRECT: UriKind.DIRECT}


class Writers(Workload):
    def __init__(self, context: Context, routes: Routes, clock: Callable[[], float]) -> None:
        super().__init__(context, ClientMix(pooled=0, direct=0, reads=0), clock)
        self._stopped_at = inf
        for access, kind in _KINDS.items():
            for _ in range(WRITERS_PER_ROUTE):
                self._add_client(access, _connect_to(routes[kind]), PAUSE)

    def await_commits(self) -> str | None:
        """Return a problem unless every writer commits again, so that one that hangs is noticed."""
        now = self.clock()
        try:
            self.wait_for_clients_to_succeed(now, now + COMMIT_TIMEOUT)
        except NotConverged as error:
            return error.message
        return None

    def stop(self) -> None:
        self._stopped_at = self.clock()
        super().stop()

    def tallies(self) -> list[Tally]:
        """Count each transaction as a run, except those that `stop` may have disconnected."""
        tallies = []
        for access, kind in _KINDS.items():
            tally = Tally("writers", kind)
            for attempt in sorted(self.attempts(access), key=lambda attempt: attempt.ended):
                if attempt.ended < self._stopped_at:
                    text = attempt.error or "the commit did not wait for a replica"
                    tally.add(_outcome(attempt), attempt.begun, attempt.ended, text)
            tallies.append(tally)
        return tallies


def _connect_to(route: Route) -> Connect:
    return lambda failures: route.connect()


def _outcome(attempt: Attempt) -> Outcome:
    if attempt.outcome is AttemptOutcome.ACKNOWLEDGED:
        return Outcome.COMPLETED
    if attempt.outcome is AttemptOutcome.UNKNOWN and attempt.error:
        return Outcome.DISCONNECTION
    return Outcome.ERROR
