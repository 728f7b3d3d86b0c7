"""Which differences between two ranges count as changes."""

import pytest

from kbpg.capabilities.history.comparison import Workload, find_changes
from kbpg.capabilities.history.timeline import load_over_time
from kbpg.common.units import HOUR
from kbpg.on_host.history.model import LoadPoint, Statement, StatementTotal, TimeRange, Usage


def hour(calls, seconds, queryid=1, text="SELECT a"):
    return Workload(
        [StatementTotal("db-1", Statement("app", "shop", queryid, text), Usage(calls, seconds))], HOUR
    )


@pytest.mark.parametrize(
    ("current", "expected"),
    [
        pytest.param(hour(150, 200), [], id="slightly more and slower"),
        pytest.param(hour(1, 3), [], id="slower, but negligible"),
        pytest.param(hour(100, 100, queryid=2), [], id="its table was recreated"),
        pytest.param(hour(1000, 50), [], id="more calls, but less time"),
        pytest.param(hour(10, 100), [("slower", 90)], id="clients are saturated"),
        pytest.param(hour(1000, 1000), [("more calls", 900)], id="more calls"),
        pytest.param(hour(300, 3000), [("slower", 2900)], id="both"),
        pytest.param(hour(1, 50, 2, "SELECT b"), [("new", 50)], id="new"),
    ],
)
def test_change(current, expected):
    assert [(each.kind, each.added_seconds) for each in find_changes(hour(100, 100), current)] == expected


def test_clients_that_moved_are_counted_once_in_periods_of_different_lengths():
    points = [
        LoadPoint("db-1", TimeRange(60, 120), 60, {"CPU": 120}),
        LoadPoint("db-2", TimeRange(0, 600), 600, {"CPU": 1080}),
    ]
    assert [each.sessions for each in load_over_time(points)] == [{"CPU": 2}]
