"""The one rule for the sessions that are in the way when kbpg stops PostgreSQL, HAProxy or PgBouncer.

A transaction on the primary that came through a proxy, and any in a PgBouncer that must be paused, is *blocking*.
It is waited for. If it outlasts `pgbouncer.transaction_wait`, the command is refused, unless the user has agreed to
cut it. Any other transaction, and a direct session's advisory lock, gets a bounded time, and is then reported and
cut. Idle sessions are only counted.

`client_pause.py` and `replica_drain.py` keep new work away meanwhile. See docs/adr/0010-pause-guard.md.
"""

import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

from kbpg.common.errors import LongTransactions
from kbpg.common.wait import Poll
from kbpg.engine.model import STOPS_PRIMARY, Interruption, Runtime
from kbpg.services.client_sessions import ClientSession, SessionReader, terminate_transactions
from kbpg.services.patroni import read_nodes

QUIET_SECONDS = 1.0
"""A transaction that is no older does not prolong a pause noticeably."""
POLL_INTERVAL = 0.5
MAX_LISTED = 10


def is_blocking(session: ClientSession, interruption: Interruption) -> bool:
    if not session.in_transaction or session.haproxy is None:
        return False
    loses_route = interruption.primary or session.haproxy in interruption.haproxies
    if session.pgbouncer:
        return loses_route or session.pgbouncer in interruption.haproxies | interruption.pgbouncers
    return loses_route and session.row.is_on_primary


def is_disconnected(session: ClientSession, interruption: Interruption) -> bool:
    """An idle server connection of PgBouncer has no client that would notice."""
    if session.pgbouncer and not session.in_transaction:
        return False
    return (
        (interruption.primary and session.row.is_on_primary)
        or session.node in interruption.replicas
        or session.haproxy in interruption.haproxies
        or session.pgbouncer in interruption.pgbouncers
    )


def require_short_transactions(
    runtime: Runtime, interruption: Interruption, without: Collection[str] = ()
) -> None:
    """Call this before a command's first change. Raises `LongTransactions` if its pause would be refused.

    `without` are the proxies that will not be paused.
    """
    if interruption.primary and _is_standby_site(runtime):
        interruption = replace(interruption, primary=False)
    if interruption and not runtime.context.transactions.may_cut:
        SessionRule(runtime, interruption, without).await_open_transactions()


def await_or_cut_transactions(runtime: Runtime) -> None:
    """For work that cannot begin until the open transactions have ended. Raises `LongTransactions`."""
    rule = SessionRule(runtime, STOPS_PRIMARY)
    rule.await_open_transactions()
    rule.cut_long_transactions()


def _is_standby_site(runtime: Runtime) -> bool:
    """Its clients write to the other site, and are not paused for its leader."""
    if not runtime.context.inventory.site:
        return False
    nodes = read_nodes(runtime, runtime.context.db_names).values()
    return all(node.is_standby_leader for node in nodes if node.is_primary)


class SessionRule:
    """The rule, applied to one interruption. `limit` is the age in seconds from which a transaction is long."""

    def __init__(self, runtime: Runtime, interruption: Interruption, without: Collection[str] = ()) -> None:
        context = runtime.context
        self._runtime = runtime
        self._interruption = interruption
        self._policy = context.transactions
        proxies = [name for name in context.proxy_names if name not in without]
        self._reader = SessionReader(runtime, context.db_names, proxies)
        self.limit = context.inventory.pgbouncer.transaction_wait_seconds
        self.max_wait = 2 * self.limit
        """Seconds to wait for a transaction while no client is paused."""
        self.sessions: Sequence[ClientSession] = ()
        """As they were read last."""

    def read_sessions(self) -> None:
        self.sessions = self._reader.read()

    @property
    def blocking(self) -> list[ClientSession]:
        return [each for each in self.sessions if is_blocking(each, self._interruption)]

    @property
    def _disconnected(self) -> list[ClientSession]:
        return [each for each in self.sessions if is_disconnected(each, self._interruption)]

    def older_than(self, seconds: float) -> list[ClientSession]:
        return [each for each in self.blocking if each.seconds > seconds]

    def await_open_transactions(self) -> None:
        """Wait until the blocking transactions that are open now have ended. Raises `LongTransactions`."""
        self._await(lambda waited: self._to_wait_for(min(waited, self.limit)))
        if self._reader.may_have_missed_primary:
            self._runtime.report("warning: could not check the primary for long transactions")

    def await_advisory_locks(self) -> float:
        """Wait up to `max_wait` for the locks that are held now, and return the seconds waited.

        Call this before `await_quiet_instant`, so that it does not use up the time for finding one.
        """
        began = time.monotonic()
        self.read_sessions()
        locks = {lock for each in self._disconnected for lock in each.advisory_locks}
        if not locks:
            return 0.0
        has_reported = False
        for _ in Poll(self.max_wait, POLL_INTERVAL):
            self.read_sessions()
            holders = [each for each in self.sessions if each.advisory_locks & locks]
            if not holders:
                break
            if not has_reported and time.monotonic() - began > QUIET_SECONDS:
                self._runtime.report(
                    f"waiting for up to {self.max_wait:g} s for advisory locks, such as that of {holders[0]}"
                )
                has_reported = True
        return time.monotonic() - began

    def await_quiet_instant(self) -> None:
        """Wait for `limit` for an instant without an old transaction, and then only for one without a long one.

        The transactions that are not blocking get their time meanwhile. Raises `LongTransactions`.
        """

        def unfinished(waited: float) -> list[ClientSession]:
            blocking = self._to_wait_for(QUIET_SECONDS if waited < self.limit else self.limit)
            others = [each for each in self._disconnected if self._gets_time_to_finish(each)]
            return [*blocking, *(each for each in others if each.seconds > waited)]

        self._await(unfinished)

    def _gets_time_to_finish(self, session: ClientSession) -> bool:
        """A transaction on a replica that stops has had its time while that replica was drained."""
        has_outlasted_drain = session.node in self._interruption.replicas and session.seconds >= self.max_wait
        return not (is_blocking(session, self._interruption) or has_outlasted_drain)

    def _to_wait_for(self, age: float) -> list[ClientSession]:
        """Leave out the long transactions if they will be cut."""
        return [
            each for each in self.older_than(age) if each.seconds <= self.limit or not self._policy.may_cut
        ]

    def _await(self, unfinished_after: Callable[[float], Sequence[ClientSession]]) -> None:
        began = time.monotonic()
        has_reported = False
        for _ in Poll(self.max_wait, POLL_INTERVAL):
            waited = time.monotonic() - began
            self.read_sessions()
            unfinished = unfinished_after(waited)
            if not unfinished:
                return
            if not has_reported and unfinished[0].seconds > QUIET_SECONDS:
                self._runtime.report(f"waiting for open transactions to finish, such as {unfinished[0]}")
                has_reported = True
        if long := self._to_wait_for(self.limit):
            raise self._refusal(long)

    def cut_long_transactions(self) -> None:
        if self._policy.may_cut:
            self.cut_or_refuse(self.older_than(self.limit))

    def cut_or_refuse(self, sessions: Sequence[ClientSession]) -> None:
        """Terminate these blocking transactions, or raise `LongTransactions`, even if none could be listed."""
        if not self._policy.may_cut:
            raise self._refusal(sessions)
        self._report_list("terminating these transactions:", sessions)
        terminate_transactions(self._runtime, sessions)

    def _refusal(self, sessions: Sequence[ClientSession]) -> LongTransactions:
        subject = f"{len(sessions)} transactions" if len(sessions) > 1 else "a transaction"
        return LongTransactions(
            f"cannot continue: {subject} did not finish within {self.limit:g} s (pgbouncer.transaction_wait)",
            detail=_listing(sessions) or ["PgBouncer has one open, but its node could not be queried"],
            command=self._policy.cut_command,
        )

    def report_disconnects(self, paused: Collection[str] = ()) -> None:
        """Report the sessions that the interruption will close. The PgBouncers in `paused` have released theirs."""
        sessions = [each for each in self._disconnected if each.pgbouncer not in paused]
        transactions = [each for each in sessions if each.in_transaction]
        self._report_list("warning: these transactions may be cut:", transactions)
        lock_holders = [each for each in sessions if each.advisory_locks]
        self._report_list("warning: these sessions may lose their advisory locks:", lock_holders)
        if idle := sum(not (each.in_transaction or each.advisory_locks) for each in sessions):
            self._runtime.report(f"idle sessions that may be disconnected: {idle}")
        if unreadable := self._reader.unreadable_nodes:
            self._runtime.report(f"could not list the sessions on {', '.join(unreadable)}")

    def _report_list(self, heading: str, sessions: Sequence[ClientSession]) -> None:
        if sessions:
            self._runtime.report(heading)
        for line in _listing(sessions):
            self._runtime.report(f"  {line}")


def _listing(sessions: Sequence[ClientSession]) -> list[str]:
    lines = [str(each) for each in sessions[:MAX_LISTED]]
    if len(sessions) > MAX_LISTED:
        lines.append(f"and {len(sessions) - MAX_LISTED} more")
    return lines
