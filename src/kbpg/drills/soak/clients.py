"""The soak test's clients: about 20 commits per second in all, through PgBouncer and HAProxy."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any

import psycopg

from kbpg.common.errors import NotConverged
from kbpg.common.wait import Poll
from kbpg.drills.soak.ledger import Commit, commits_of
from kbpg.drills.workload import (
    AccessPath,
    Attempt,
    AttemptOutcome,
    Client,
    ClientMix,
    Workload,
    connect_through_proxies,
)
from kbpg.engine.context import Context

PAUSE = 0.2
"""Seconds between two commits of one client."""
WRITE_TIMEOUT = 180.0
"""Seconds for every client to commit again after a fault."""


class Clients(Workload):
    """Four writers. They call `context` for each connection, and so follow password rotations."""

    def __init__(self, context: Callable[[], Context]) -> None:
        super().__init__(context(), ClientMix(pooled=0, direct=0, reads=0), time.monotonic)

        def connect(port: int, proxy: int, failed: int) -> psycopg.Connection[Any]:
            return connect_through_proxies(context(), port, proxy, failed)

        ports = context().inventory.ports
        for access, port in ((AccessPath.POOLED, ports.pgbouncer), (AccessPath.DIRECT, ports.primary)):
            for proxy in range(2):
                self._add_client(access, partial(connect, port, proxy), PAUSE)

    def commits(self) -> list[Commit]:
        """Return all commits so far, except those in flight."""
        return [commit for client in self.clients for commit in commits_of(list(client.attempts))]

    def await_commits(self) -> Attempt:
        """Wait until every client has begun and committed a new transaction, and return the newest.

        Its `at` and `timeline` are the server's current time and timeline. Raises `NotConverged`.
        """
        since = time.monotonic()
        done = dict[Client, Attempt]()
        for _ in Poll(WRITE_TIMEOUT, PAUSE / 4):
            last = {client: client.attempts[-1] for client in self.clients if client.attempts}
            for client, attempt in last.items():
                if attempt.begun > since and attempt.outcome is AttemptOutcome.ACKNOWLEDGED:
                    done[client] = attempt
            if len(done) == len(self.clients):
                return max(done.values(), key=lambda attempt: attempt.at)
        raise NotConverged(
            f"timed out after {WRITE_TIMEOUT:g} s waiting for clients to commit",
            detail=[f"{each.name}: {last[each].error or 'no response'}" for each in last if each not in done],
        )
