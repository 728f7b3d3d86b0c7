"""The data of the status page's load chart, which templates/report/load.js draws.

The page contains every range with its main statements, so it works as a file too, and a click queries no host.
"""

import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from itertools import zip_longest

from kbpg.capabilities.history.events import read_events
from kbpg.capabilities.history.reader import open_history
from kbpg.capabilities.history.statements import role_and_database
from kbpg.capabilities.history.waits import describe_blocker, event_name
from kbpg.cli.report.page_sections import PageHooks
from kbpg.common.secret import mask_sql_passwords
from kbpg.common.text import escape_unprintable
from kbpg.common.units import DAY, HOUR, MINUTE
from kbpg.engine.context import Context
from kbpg.engine.transport.host import Writer
from kbpg.on_host.history.model import Blocker, Breakdown, Statement, TimeRange

STORING_SECONDS = 5
"""The chart includes a minute this long after its end. Any earlier, it could appear as a gap."""


@dataclass(frozen=True)
class Window:
    """A range that the user can choose. Each bar covers `step` seconds."""

    name: str
    seconds: int
    step: int

    def ending_at(self, end: int) -> TimeRange:
        end_of_bar = end + -end % self.step
        return TimeRange(end_of_bar - self.seconds, end_of_bar)


WINDOWS = (
    Window("15m", 15 * MINUTE, MINUTE),
    Window("1h", HOUR, MINUTE),
    Window("3h", 3 * HOUR, MINUTE),
    Window("24h", DAY, 10 * MINUTE),
    Window("7d", 7 * DAY, HOUR),
    Window("30d", 30 * DAY, DAY),
)


def read_load_chart(context: Context, hosts: Mapping[str, Writer]) -> dict[str, object]:
    """Raises `HistoryUnavailable`, `HostError`."""
    end = (int(time.time()) - STORING_SECONDS) // MINUTE * MINUTE
    history = open_history(context, hosts)
    labels = _Labels()
    windows = []
    for window in WINDOWS:
        time_range = window.ending_at(end)
        breakdowns = history.breakdowns(time_range, window.step)
        periods = [period for breakdown in breakdowns for period in _periods(breakdown, labels)]
        windows.append({"name": window.name, "step": window.step, **asdict(time_range), "periods": periods})
    events = read_events(context, hosts, history, WINDOWS[-1].ending_at(end))
    return {
        "read_at": end,
        "nodes": [host.name for host in context.inventory.db],
        "unavailable": history.unavailable,
        "windows": windows,
        "statements": labels.statements,
        "blockers": labels.blockers,
        "events": [asdict(event) for event in events],
    }


class _Labels:
    """Each statement and blocker is in the page once. Periods refer to its position in these lists."""

    def __init__(self) -> None:
        self.statements: list[dict[str, str | None]] = []
        self.blockers: list[dict[str, str | None]] = []
        self._statement_positions: dict[Statement, int] = {}
        self._blocker_positions: dict[tuple[str, Blocker], int] = {}

    def add_statement(self, statement: Statement, shape_id: int | None) -> int:
        key = replace(statement, queryid=shape_id or statement.queryid).key
        if key not in self._statement_positions:
            self._statement_positions[key] = len(self.statements)
            queryid = (
                str(statement.queryid) if statement.queryid else None
            )  # JavaScript would round the number
            origin = _displayed(role_and_database(statement))
            self.statements.append({"queryid": queryid, "origin": origin, "text": _displayed(statement.text)})
        return self._statement_positions[key]

    def add_blocker(self, node: str, blocker: Blocker) -> int:
        if (node, blocker) not in self._blocker_positions:
            self._blocker_positions[node, blocker] = len(self.blockers)
            session = _displayed(describe_blocker(node, blocker))
            self.blockers.append({"session": session, "text": _displayed(blocker.statement.text)})
        return self._blocker_positions[node, blocker]


def _periods(breakdown: Breakdown, labels: _Labels) -> Iterator[dict[str, object]]:
    positions = [
        labels.add_statement(statement, shape_id)
        for statement, shape_id in zip_longest(breakdown.statements, breakdown.shape_ids)
    ]
    for period in breakdown.periods:
        load = period.load
        blockers = []
        for share in period.blockers:
            blocker = Blocker(
                share.pid, share.application, share.state, breakdown.statements[share.statement]
            )
            blockers.append([labels.add_blocker(load.node, blocker), share.seconds])
        yield {
            "node": load.node,
            **asdict(load.range),
            "recorded": load.recorded_seconds,
            "seconds": load.seconds,
            "waits": [
                [positions[wait.statement], event_name(wait.wait_type, wait.wait_event), wait.seconds]
                for wait in period.waits
            ],
            "blockers": blockers,
        }


def _displayed(text: str | None) -> str | None:
    """The finished page is masked too. There, what looks like an unterminated password would hide all the rest."""
    if text is None:
        return None
    return mask_sql_passwords(escape_unprintable(" ".join(text.split())))


PAGE = PageHooks(
    name="load",
    title="Database load",
    is_enabled=lambda context: context.inventory.query_history is not None,
    read=read_load_chart,
)
