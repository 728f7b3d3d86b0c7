"""Summarize what sessions waited for, and who blocked them. All seconds are summed over sessions."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from kbpg.on_host.history.model import CPU, Blocker, Blocking, Statement, TimeRange, WaitTotal
from kbpg.on_host.history.variants import group_variants


@dataclass(frozen=True)
class StatementWaits:
    statement: Statement
    seconds_by_event: Counter[str]


@dataclass(frozen=True)
class LockQueue:
    node: str
    blocker: Blocker
    range: TimeRange
    seconds_by_statement: Counter[Statement]


def event_name(wait_type: str, wait_event: str) -> str:
    return CPU if wait_type == CPU else f"{wait_type}:{wait_event}"


def sum_by_event(waits: Iterable[WaitTotal]) -> Counter[str]:
    seconds = Counter[str]()
    for wait in waits:
        seconds[event_name(wait.wait_type, wait.wait_event)] += wait.seconds
    return seconds


def sum_by_statement(waits: Sequence[WaitTotal]) -> list[StatementWaits]:
    """Return the statements by descending time."""
    variants = group_variants(wait.statement for wait in waits)
    groups = defaultdict(list)
    for wait in waits:
        groups[variants[wait.statement.key].statement].append(wait)
    totals = [StatementWaits(statement, sum_by_event(group)) for statement, group in groups.items()]
    return sorted(totals, key=lambda total: -total.seconds_by_event.total())


def sum_by_blocker(blockings: Sequence[Blocking]) -> list[LockQueue]:
    """Return the queues by descending time."""
    variants = group_variants(
        statement for blocking in blockings for statement in (blocking.waiting, blocking.blocker.statement)
    )
    groups = defaultdict(list)
    for blocking in blockings:
        blocker = replace(blocking.blocker, statement=variants[blocking.blocker.statement.key].statement)
        groups[blocking.node, blocker].append(blocking)
    queues = []
    for (node, blocker), group in groups.items():
        start = min(blocking.range.start for blocking in group)
        end = max(blocking.range.end for blocking in group)
        seconds = Counter[Statement]()
        for blocking in group:
            seconds[variants[blocking.waiting.key].statement] += blocking.seconds
        queues.append(LockQueue(node, blocker, TimeRange(start, end), seconds))
    return sorted(queues, key=lambda queue: -queue.seconds_by_statement.total())


def describe_blocker(node: str, blocker: Blocker) -> str:
    if blocker.pid == 0:
        return f"a prepared transaction on {node}"
    details = filter(None, (blocker.statement.role, blocker.application, blocker.state))
    return f"pid {blocker.pid} on {node} ({', '.join(details)})"
