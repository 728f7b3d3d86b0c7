"""The soak test's clients: the mixed workload, with about 20 commits per second in all."""

from kbpg.common.errors import NotConverged
from kbpg.common.wait import Poll
from kbpg.drills.soak.ledger import Commit, commits_of
from kbpg.drills.workload import AccessPath, Attempt, AttemptOutcome, Client
from kbpg.drills.workloads import mixed
from kbpg.drills.workloads.impact import ClientKind


class Clients(mixed.MixedWorkload):
    def commits(self) -> list[Commit]:
        """Return all commits so far, except those in flight."""
        return [commit for client in self.clients for commit in commits_of(list(client.attempts))]

    def acknowledged_since(self, since: float) -> list[Attempt]:
        """Return the acknowledged writes that began after this time on `clock`."""
        writes = self.attempts(AccessPath.POOLED, AccessPath.DIRECT)
        return [
            each
            for each in writes
            if each.rows and each.begun > since and each.outcome is AttemptOutcome.ACKNOWLEDGED
        ]

    def await_commits(self) -> Attempt:
        """Wait until every writer has begun and committed a new transaction, and return the newest.

        Its `at` and `timeline` are the server's current time and timeline. Raises `NotConverged`.
        For a worker it is enough to be asleep, because it then has no commit in flight.
        """
        since = self.clock()
        writers = self._of_kind(ClientKind.REQUEST, ClientKind.DIRECT_WRITER)
        workers = self._of_kind(ClientKind.WORKER)
        done = dict[Client, Attempt]()
        for _ in Poll(mixed.RECOVERY_TIMEOUT, mixed.PAUSE / 4):
            for client in writers:
                if attempt := client.success_begun_after(since):
                    done[client] = attempt
            workers = [each for each in workers if not each.is_holding and each.last_success <= since]
            stuck = [*(each for each in writers if each not in done), *workers]
            if not stuck:
                return max(done.values(), key=lambda attempt: attempt.at)
        raise NotConverged(
            f"timed out after {mixed.RECOVERY_TIMEOUT:g} s waiting for clients to commit",
            detail=[f"{each.name}: {each.last_error}" for each in stuck],
        )

    def _of_kind(self, *kinds: ClientKind) -> list[Client]:
        return [client for client, kind in self.kinds.items() if kind in kinds]
