"""Pause PgBouncer clients once, and let the open transactions finish as `session_rule.py` requires."""

import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from kbpg.cluster.pooler_pause import PoolerPause, proxies_with_running_pgbouncer
from kbpg.cluster.session_rule import QUIET_SECONDS, SessionRule
from kbpg.cluster.shutdown import try_checkpoint
from kbpg.common.wait import Poll
from kbpg.engine.model import POLL_INTERVAL, Interruption, Runtime


@dataclass(frozen=True)
class PauseOptions:
    """`lenient`: report and skip a PgBouncer that cannot be paused. `without`: proxies to skip."""

    lenient: bool = False
    without: Sequence[str] = ()


LENIENT_PAUSE = PauseOptions(lenient=True)
"""The options for a rollout, which may be what repairs a broken PgBouncer."""


@contextmanager
def pause_clients(
    runtime: Runtime,
    primary: str,
    doing: str,
    pause_options: PauseOptions,
    *,
    stays: bool = False,
    replicas: Collection[str] = (),
) -> Iterator[PoolerPause]:
    """Keep all PgBouncers paused while the primary is stopped in the context, and resume them whatever happens in it.

    `stays` is whether it remains the primary. The `replicas` may lose their sessions too, as a promoted one does.
    `doing` is logged on each proxy. Raises `LongTransactions` or `HostError`; no client is left paused then.
    """
    proxies = proxies_with_running_pgbouncer(runtime, pause_options.without)
    interruption = Interruption(primary=True, replicas=frozenset(replicas))
    rule = SessionRule(runtime, interruption, pause_options.without)
    if rule.await_advisory_locks() > QUIET_SECONDS:
        try_checkpoint(runtime, primary)  # what was written meanwhile would prolong the pause
    rule.await_quiet_instant()
    if rule.older_than(
        QUIET_SECONDS
    ):  # there is no quiet instant to miss, and the last checkpoint is a while ago
        try_checkpoint(runtime, primary)
    leaving = "" if stays else primary
    with PoolerPause(runtime, proxies, doing, leaving, lenient=pause_options.lenient) as clients:
        _drain(runtime, rule, clients)
        clients.hold_direct_logins()
        yield clients


@contextmanager
def pause_proxy_clients(
    runtime: Runtime, interruption: Interruption, doing: str, dependents: Collection[str] = ()
) -> Iterator[PoolerPause]:
    """Like `pause_clients`, for the services on the host `runtime.place`. The `dependents` use its HAProxy too."""
    affected = runtime.context.proxy_names if interruption.primary else [runtime.place, *dependents]
    proxies = [name for name in proxies_with_running_pgbouncer(runtime) if name in affected]
    rule = SessionRule(runtime, interruption)
    rule.await_advisory_locks()
    rule.await_quiet_instant()
    with PoolerPause(runtime, proxies, doing, lenient=True) as clients:
        _drain(runtime, rule, clients)
        yield clients


@contextmanager
def pause_for_restore(runtime: Runtime, primary: str, doing: str) -> Iterator[PoolerPause]:
    """The state that open transactions would change is being discarded, so they are not waited for."""
    rule = SessionRule(runtime, Interruption(primary=True, replicas=frozenset(runtime.context.db_names)))
    proxies = proxies_with_running_pgbouncer(runtime)
    with PoolerPause(runtime, proxies, doing, primary, lenient=True) as clients:
        clients.pause()
        clients.wait_briefly()
        rule.read_sessions()
        rule.report_disconnects()
        clients.hold()
        clients.hold_direct_logins()
        yield clients


@contextmanager
def pause_logins(
    runtime: Runtime, proxies: Sequence[str], doing: str, *, lenient: bool = True
) -> Iterator[PoolerPause]:
    """Keep these PgBouncers from logging in to a server. Nothing stops, so open transactions simply continue."""
    with PoolerPause(runtime, proxies, doing, lenient=lenient) as clients:
        clients.pause()
        clients.wait_briefly()
        clients.hold()
        yield clients


def _drain(runtime: Runtime, rule: SessionRule, clients: PoolerPause) -> None:
    """Pause the clients, and return once no transaction from before the pause is left."""
    runtime.report(
        f"pausing PgBouncer: clients may wait for up to {rule.limit:g} s while transactions finish"
    )
    runtime.expect_downtime(rule.limit)
    clients.pause()
    rule.cut_long_transactions()
    ends = clients.since + max(rule.limit, clients.short_timeout)
    is_paused = clients.wait_until_paused(ends)
    was_quick = time.monotonic() - clients.since <= QUIET_SECONDS
    if not (is_paused and was_quick and all(each.pgbouncer for each in rule.blocking)):
        _finish_remaining_transactions(rule, clients, ends, is_paused=is_paused)
    rule.report_disconnects(paused=clients.each)
    clients.hold()


def _finish_remaining_transactions(
    rule: SessionRule, clients: PoolerPause, ends: float, *, is_paused: bool
) -> None:
    """Direct clients cannot be paused, so only the transactions that they began before the pause are waited for."""
    for _ in Poll(ends - time.monotonic(), POLL_INTERVAL):
        rule.read_sessions()
        paused_seconds = time.monotonic() - clients.since
        remaining = [
            each for each in rule.blocking if each.pgbouncer in clients.each or each.seconds > paused_seconds
        ]
        if not remaining:
            break
    if remaining or not (is_paused or clients.wait_briefly()):
        clients.require_still_paused()  # otherwise these transactions may have begun after the pause
        rule.cut_or_refuse(remaining)
        clients.wait_briefly()
        rule.read_sessions()
