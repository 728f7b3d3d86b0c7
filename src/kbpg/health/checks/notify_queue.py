"""The health check for listeners that hold back the queue of NOTIFY."""

from collections.abc import Iterable, Iterator
from dataclasses import replace

from kbpg.common.meter import format_bytes
from kbpg.health.check import Check, Observation
from kbpg.health.checks.sessions import LISTED, sessions_on
from kbpg.health.finding import Severity
from kbpg.health.incident_queries import NotifyBacklog
from kbpg.health.snapshot import Snapshot
from kbpg.services.sessions import Backend, terminate_command

MIN_SECONDS = 30
"""A younger backlog is a burst, which the listeners may still be reading."""
CRITICAL_FRACTION = 0.75


def check_notify_queue(snapshot: Snapshot) -> Iterable[Observation]:
    for host, rows in snapshot.on_nodes(snapshot.ask.views.notify_queue).items():
        for backlog in (NotifyBacklog(*row) for row in rows):
            if backlog.seconds >= MIN_SECONDS:
                yield from _observe_backlog(host, backlog, sessions_on(snapshot, host))


def _observe_backlog(host: str, backlog: NotifyBacklog, sessions: list[Backend]) -> Iterator[Observation]:
    by_pid = {each.pid: each for each in sessions}
    not_reading = [by_pid[pid] for pid in backlog.not_reading if pid in by_pid]
    in_transaction = [by_pid[pid] for pid in backlog.in_transaction if pid in by_pid]
    queue = Observation(
        host,
        f"{format_bytes(backlog.size)} of notifications are unread ({backlog.used:.0%} of the queue)",
        severity=Severity.CRITICAL if backlog.used >= CRITICAL_FRACTION else None,
    )
    if not_reading:
        yield from (_with_cause(queue, each, "does not read them") for each in not_reading)
    elif in_transaction:
        likeliest, *others = in_transaction
        evidence = (
            "a listener gets no notifications during a transaction; terminating it rolls that back",
            *(f"if it does not listen, this one may: {each}" for each in others[:LISTED]),
        )
        yield _with_cause(replace(queue, evidence=evidence), likeliest, "probably holds them back")
    else:
        yield queue


def _with_cause(queue: Observation, session: Backend, cause: str) -> Observation:
    return replace(
        queue,
        seen=f"{queue.seen}: {session} {cause}",
        remedy=terminate_command(queue.host, session),
        subject=f"pid {session.pid}",
    )


CHECKS = (
    Check(
        "notify-queue",
        "a listener holds back notifications",
        Severity.WARNING,
        "they use disk space, and once their queue is full, every transaction with NOTIFY fails",
        "{kbpg} top",
        check_notify_queue,
    ),
)
