import pytest

from kbpg.common.meter import Meter, StallTimer, format_estimate
from kbpg.common.wait import Poll

MB = 1 << 20


def test_wait_lasts_while_the_position_changes(clock):
    stall = StallTimer(30)
    for _ in Poll(0, 1, over=stall.expired):
        stall.observe(min(clock.now, 1000))
    assert clock.now == 1030


def test_unreadable_position_is_no_progress(clock):
    stall = StallTimer(30)
    for _ in Poll(0, 1, over=stall.expired):
        stall.observe(None if clock.now % 2 else "0/3000060")
    assert clock.now == 30


def follow(clock, megabytes):
    lines = []
    meter = Meter("replaying WAL", lines.append)
    for remaining in megabytes:
        meter.update(remaining * MB)
        clock.sleep(1)
    return lines


def test_quick_work_prints_nothing(clock):
    assert follow(clock, [30, 20, 10, 0]) == []


def test_estimate_follows_the_recent_rate(clock):
    lines = follow(clock, [*range(2000, 1000, -10), *range(1000, 899, -1)])
    assert lines[0] == "replaying WAL: 1.9 GB remaining, about 3 min"
    assert lines[-1] == "replaying WAL: 900.0 MB remaining, about 15 min"


def test_growing_remainder_has_no_estimate(clock):
    assert follow(clock, range(6)) == ["replaying WAL: 5.0 MB remaining"]


@pytest.mark.parametrize(("seconds", "text"), [(0.1, "1 s"), (119, "119 s"), (120, "2 min"), (9000, "2.5 h")])
def test_format_estimate(seconds, text):
    assert format_estimate(seconds) == text
