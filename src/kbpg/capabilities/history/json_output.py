"""The JSON output of `kbpg queries`. The keys are stable, and documented in docs/json.md."""

from datetime import UTC, datetime

from kbpg.capabilities.history.comparison import Change
from kbpg.capabilities.history.events import Event
from kbpg.capabilities.history.excerpt import Excerpt
from kbpg.capabilities.history.statements import StatementCost
from kbpg.capabilities.history.timeline import LoadInterval, UsageInterval
from kbpg.capabilities.history.waits import LockQueue, StatementWaits
from kbpg.on_host.history.model import Statement, TimeRange, Usage

Document = dict[str, object]


def excerpt(value: Excerpt) -> Document:
    return {
        **_range(value.range),
        "recorded_seconds": value.recorded_seconds,
        "gaps": [{**_range(gap), "hosts": nodes} for gap, nodes in value.gaps.items()],
        "unavailable": value.history.unavailable,
        "evictions": value.evictions,
    }


def cost(value: StatementCost) -> Document:
    return {
        **_statement(value.statement),
        **_usage(value.usage),
        "hosts": value.hosts,
        "queryids": [str(queryid) for queryid in value.queryids],
    }


def change(value: Change) -> Document:
    return {
        "change": value.kind,
        "added_seconds": value.added_seconds,
        "began": _time(value.episode.range.start) if value.episode else None,
        "ended": _time(value.episode.range.end) if value.episode and value.has_ended else None,
        **cost(value.cost),
        "baseline": _usage(value.baseline.usage),
    }


def event(value: Event) -> Document:
    return {"since": _time(value.start), "until": _time(value.end), "kind": value.kind, "text": value.text}


def load(interval: LoadInterval) -> Document:
    return {**_range(interval.range), "sessions": interval.sessions}


def usage_interval(interval: UsageInterval) -> Document:
    return {**_range(interval.range), **_usage(interval.usage)}


def statement_waits(value: StatementWaits) -> Document:
    return {**_statement(value.statement), "waits": dict(value.seconds_by_event.most_common())}


def lock_queue(queue: LockQueue) -> Document:
    blocked = queue.seconds_by_statement.most_common()
    return {
        **_range(queue.range),
        "host": queue.node,
        "pid": queue.blocker.pid,
        "application": queue.blocker.application,
        "state": queue.blocker.state,
        **_statement(queue.blocker.statement),
        "blocked": [{**_statement(statement), "seconds": seconds} for statement, seconds in blocked],
    }


def _statement(statement: Statement) -> Document:
    """The queryid is a string, because JavaScript and jq would round the number."""
    return {
        "queryid": None if statement.queryid is None else str(statement.queryid),
        "role": statement.role,
        "database": statement.database,
        "text": statement.text,
    }


def _usage(usage: Usage) -> Document:
    return {
        "calls": usage.calls,
        "total_seconds": usage.total_seconds,
        "mean_seconds": usage.mean_seconds,
        "rows": usage.rows,
        "blocks_hit": usage.blocks_hit,
        "blocks_read": usage.blocks_read,
        "temporary_bytes": usage.temporary_bytes,
    }


def _range(time_range: TimeRange) -> Document:
    return {"since": _time(time_range.start), "until": _time(time_range.end)}


def _time(at: int) -> str:
    return datetime.fromtimestamp(at, UTC).isoformat()
