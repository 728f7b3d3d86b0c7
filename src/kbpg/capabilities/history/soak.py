"""The soak test's check that the collectors have come through its events."""

from collections.abc import Iterable

from kbpg.capabilities.history.reader import History, open_history
from kbpg.common.errors import KbpgError
from kbpg.common.units import DAY, MINUTE
from kbpg.common.wait import Poll
from kbpg.drills.hooks import DrillHooks
from kbpg.drills.soak.state import Soak
from kbpg.on_host.history.model import TimeRange

RECORD_TIMEOUT = 180.0
"""Seconds for a collector to reconnect, and to finish a minute."""
READ_INTERVAL = 5.0


def check_history_is_recorded(soak: Soak) -> None:
    context = soak.drill_cluster.context
    if context.inventory.query_history is None:
        return
    now = int(soak.server_time_after_commits())
    # The current minute may have been stored in part before the last event
    start = now - now % MINUTE + MINUTE
    for _ in Poll(RECORD_TIMEOUT, READ_INTERVAL):
        history = open_history(context, soak.drill_cluster.runtime.hosts)
        if not (problems := _problems(history, context.topology.current, TimeRange(start, start + DAY))):
            return
    raise KbpgError("the query history is no longer recorded", detail=problems)


def _problems(history: History, nodes: Iterable[str], time_range: TimeRange) -> list[str]:
    """Every node runs statements, if only Patroni's."""
    recorded = {total.node for total in history.statements(time_range)}
    return [
        *(f"{host}: {reason}" for host, reason in history.unavailable.items()),
        *(f"{node}: no statements since the last event" for node in nodes if node not in recorded),
    ]


HOOKS = DrillHooks(after_soak=check_history_is_recorded)
