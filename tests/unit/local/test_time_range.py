"""The values of --since and --until."""

from datetime import UTC, datetime, timedelta

import pytest

from kbpg.common.errors import UsageError
from kbpg.common.time_range import parse_time_range

NOW = datetime(2026, 11, 23, 9, 0, tzinfo=UTC)
HOUR = timedelta(hours=1)


@pytest.mark.parametrize(
    ("since", "until", "expected"),
    [
        (None, None, "2026-11-23 08:00:00 to 09:00:00 UTC"),
        (None, "2h ago", "2026-11-23 06:00:00 to 07:00:00 UTC"),
        ("1h30m", "90s", "2026-11-23 07:30:00 to 08:58:30 UTC"),
        ("22:00", "06:00", "2026-11-22 22:00:00 to 2026-11-23 06:00:00 UTC"),
        ("22:00", "10:00", "2026-11-22 22:00:00 to 2026-11-23 09:00:00 UTC"),
        ("08:30", "17:00", "2026-11-23 08:30:00 to 09:00:00 UTC"),
        ("10:00+02:00", None, "2026-11-23 08:00:00 to 09:00:00 UTC"),
        ("2026-11-23", "2026-11-24", "2026-11-23 00:00:00 to 09:00:00 UTC"),
        ("2026-11-23T03:00+01:00", "2026-11-23 04:00:00 UTC", "2026-11-23 02:00:00 to 04:00:00 UTC"),
        ("99999d", None, "1970-01-01 00:00:00 to 2026-11-23 09:00:00 UTC"),
    ],
)
def test_range(since, until, expected):
    assert str(parse_time_range(since, until, NOW, HOUR)) == expected


@pytest.mark.parametrize(
    ("since", "until", "message"),
    [
        ("", None, "--since: not a duration or time"),
        ("1h", "25:00", "--until: not a duration or time"),
        ("9999999999999d", None, "not a duration or time"),
        ("1h", "2h", "must be before --until"),
        ("2027-01-01", None, "must be before the current time"),
    ],
)
def test_invalid_range(since, until, message):
    with pytest.raises(UsageError, match=message):
        parse_time_range(since, until, NOW, HOUR)
